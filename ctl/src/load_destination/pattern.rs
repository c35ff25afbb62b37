//! Translates the arguments of `--table` and `--schema` into regular expressions for the destination's catalog.

use pg_quote::literal;

/// Matches at least the relations that an argument selects in the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern {
    text: String,
    /// `None` matches every schema, because the source's `search_path` is not known yet.
    schema: Option<String>,
    name: String,
    /// Whether it can match only one relation.
    is_exact: bool,
}

impl Pattern {
    /// Parses a pattern of `pg_dump --table`.
    pub fn parse(text: &str) -> Pattern {
        let (mut schema, mut name, mut has_wildcard, mut is_quoted) = (None, String::new(), false, false);
        let mut characters = text.chars().peekable();
        while let Some(character) = characters.next() {
            match character {
                '"' if is_quoted && characters.next_if_eq(&'"').is_some() => name.push('"'),
                '"' => is_quoted = !is_quoted,
                _ if is_quoted || character == '$' => name.push_str(&escaped(&character.to_string())),
                '.' => schema = Some(std::mem::take(&mut name)),
                _ => {
                    has_wildcard |= character.is_ascii_punctuation() && character != '_';
                    match character {
                        '*' => name.push_str(".*"),
                        '?' => name.push('.'),
                        _ => name.push(character.to_ascii_lowercase()),
                    }
                }
            }
        }
        Pattern {
            text: text.to_owned(),
            is_exact: schema.is_some() && !has_wildcard,
            schema,
            name,
        }
    }

    /// Matches the relation with exactly this name, or all of them, in one schema or in any.
    pub fn of_names(schema: Option<&str>, name: Option<&str>) -> Pattern {
        Pattern {
            text: format!(
                "{}{}",
                schema.map(|it| format!("{it}.")).unwrap_or_default(),
                name.unwrap_or("*")
            ),
            schema: schema.map(escaped),
            name: name.map_or_else(|| ".*".to_owned(), escaped),
            is_exact: schema.is_some() && name.is_some(),
        }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Returns a row for `VALUES`, with the expressions for the schema and the name, and whether the pattern is exact.
    pub(super) fn row(&self) -> String {
        let anchored = |expression: &str| literal(&format!("^({expression})$"));
        let schema = anchored(self.schema.as_deref().unwrap_or(".*"));
        format!("({schema}, {}, {})", anchored(&self.name), self.is_exact)
    }
}

fn escaped(name: &str) -> String {
    let with_backslash = |it: char| it.is_ascii_punctuation().then_some('\\').into_iter().chain([it]);
    name.chars().flat_map(with_backslash).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_pattern_rules_of_psql() {
        for (text, schema, name, is_exact) in [
            ("Public.order_items", Some("public"), "order_items", true),
            (r#""My.Schema"."a""b*""#, Some(r"My\.Schema"), r#"a"b\*"#, true),
            ("orders", None, "orders", false),
            ("s.order?_*", Some("s"), "order._.*", false),
            ("s.(a|b)", Some("s"), "(a|b)", false),
            ("s.a$", Some("s"), r"a\$", true),
        ] {
            let found = Pattern::parse(text);
            assert_eq!(
                (found.schema.as_deref(), found.name.as_str(), found.is_exact),
                (schema, name, is_exact),
                "{text}"
            );
        }
    }
}
