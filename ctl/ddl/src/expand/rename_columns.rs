//! Renames columns in an expression that the server printed (deparsed), such as an index or constraint definition.

use crate::model::{identifier, quote};

/// Replaces each column name in `sql` for which `new_name` returns a new name. Strings, function names, types after
/// `::`, collations and qualified names are unchanged. Syntax that the server never emits is not handled.
pub fn rename_columns(sql: &str, mut new_name: impl FnMut(&str) -> Option<String>) -> String {
    let mut output = String::with_capacity(sql.len());
    let mut start = 0;
    while let Some(first) = sql[start..].chars().next() {
        let (before, rest) = sql.split_at(start);
        let (token, after) = rest.split_at(token_len(rest, first));
        let replacement = if is_identifier(token) && is_column_position(before, after) {
            new_name(&identifier::fold(token))
        } else {
            None
        };
        match replacement {
            Some(name) => output.push_str(&quote(&name)),
            None => output.push_str(token),
        }
        start += token.len();
    }
    output
}

/// Returns the length of the token at the start of `text`, whose first character is `first`.
fn token_len(text: &str, first: char) -> usize {
    match first {
        '\'' => string_len(text),
        '"' => quoted_identifier_len(text),
        'e' | 'E' if text[1..].starts_with('\'') => 1 + escape_string_len(&text[1..]),
        c if identifier::is_start(c) => identifier_len(text),
        c if c.is_ascii_digit() => number_len(text),
        c => c.len_utf8(),
    }
}

fn is_identifier(token: &str) -> bool {
    match token.strip_prefix('"') {
        Some(quoted) => quoted.ends_with('"'),
        // An `E'...'` literal starts like an identifier.
        None => token.starts_with(identifier::is_start) && !token.ends_with('\''),
    }
}

/// Returns whether an identifier between these two parts of an expression can be a column.
fn is_column_position(before: &str, after: &str) -> bool {
    const COLLATE: &str = "collate ";
    let is_qualified_name = before.ends_with('.') || after.starts_with('.');
    let is_type = before.ends_with("::");
    let last_bytes = &before.as_bytes()[before.len().saturating_sub(COLLATE.len())..];
    let is_collation = last_bytes.eq_ignore_ascii_case(COLLATE.as_bytes());
    let is_function = after.trim_start().starts_with('(');
    !(is_qualified_name || is_type || is_collation || is_function)
}

/// Returns the length of a string literal up to its next quote. A doubled quote is treated as two adjacent literals,
/// which gives the same result.
fn string_len(text: &str) -> usize {
    text[1..].find('\'').map_or(text.len(), |at| at + 2)
}

/// Returns the length of the quoted part of an `E'...'` literal, in which a backslash escapes the next character.
fn escape_string_len(text: &str) -> usize {
    let mut skip = false;
    for (at, byte) in text.bytes().enumerate().skip(1) {
        match byte {
            _ if skip => skip = false,
            b'\\' => skip = true,
            b'\'' => return at + 1,
            _ => {}
        }
    }
    text.len()
}

/// Returns the length of a quoted identifier with its quotes. A doubled quote inside it does not end it.
fn quoted_identifier_len(text: &str) -> usize {
    let bytes = text.as_bytes();
    let mut at = 1;
    while at < bytes.len() {
        if bytes[at] == b'"' {
            if bytes.get(at + 1) == Some(&b'"') {
                at += 1;
            } else {
                return at + 1;
            }
        }
        at += 1;
    }
    text.len()
}

fn identifier_len(text: &str) -> usize {
    text.find(|c: char| !identifier::is_part(c)).unwrap_or(text.len())
}

fn number_len(text: &str) -> usize {
    text.find(|c: char| !(c.is_ascii_alphanumeric() || c == '.'))
        .unwrap_or(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renames_only_column_references() {
        let cases = [
            ("(a > 0)", "(n > 0)"),
            (
                "USING btree (a, lower(b)) INCLUDE (a) WHERE (a > 10)",
                "USING btree (n, lower(b)) INCLUDE (n) WHERE (n > 10)",
            ),
            ("((a)::text = 'a'::text)", "((n)::text = 'a'::text)"),
            (
                "a(a) + x.a + \"a\" + \"A\" + (1)::a",
                "a(n) + x.a + n + \"A\" + (1)::a",
            ),
            ("(E'it\\'s a' || a)", "(E'it\\'s a' || n)"),
            ("('it''s a' || a)", "('it''s a' || n)"),
            ("(b COLLATE a) || a1 || 1e5", "(b COLLATE a) || a1 || 1e5"),
            ("CHECK ((a IS NOT NULL))", "CHECK ((n IS NOT NULL))"),
        ];
        for (before, after) in cases {
            let found = rename_columns(before, |name| (name == "a").then(|| "n".to_owned()));
            assert_eq!(found, after, "{before}");
        }
        assert_eq!(rename_columns("'open", |_| Some("x".to_owned())), "'open");
        assert_eq!(rename_columns("\"open", |_| Some("x".to_owned())), "\"open");
    }
}
