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
    /// Parses a pattern of `pg_dump --table`, by the rules of `psql`. Text in double quotes is literal. Outside them, a
    /// dot ends the schema, letters become lowercase, and punctuation acts as in a regular expression, except for
    /// the wildcards `*` and `?`.
    pub fn parse(text: &str) -> Pattern {
        let mut schema = None;
        let mut name = String::new();
        let mut has_wildcard = false;
        let mut is_quoted = false;
        let mut characters = text.chars().peekable();
        while let Some(character) = characters.next() {
            match character {
                // Within quotes, a doubled quote stands for one.
                '"' if is_quoted && characters.next_if_eq(&'"').is_some() => name.push('"'),
                '"' => is_quoted = !is_quoted,
                _ if is_quoted => push_literal(&mut name, character),
                // An identifier can contain a dollar sign.
                '$' => push_literal(&mut name, character),
                '.' => schema = Some(std::mem::take(&mut name)),
                _ => {
                    has_wildcard |= character.is_ascii_punctuation() && character != '_';
                    push_unquoted(&mut name, character);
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

/// Returns a regular expression that matches only `name`.
fn escaped(name: &str) -> String {
    let mut expression = String::new();
    for character in name.chars() {
        push_literal(&mut expression, character);
    }
    expression
}

fn push_literal(expression: &mut String, character: char) {
    if character.is_ascii_punctuation() {
        expression.push('\\');
    }
    expression.push(character);
}

fn push_unquoted(expression: &mut String, character: char) {
    match character {
        '*' => expression.push_str(".*"),
        '?' => expression.push('.'),
        _ => expression.push(character.to_ascii_lowercase()),
    }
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
