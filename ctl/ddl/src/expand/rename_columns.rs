//! Renames columns in an expression that the server printed (deparsed), such as an index or constraint definition.

use crate::model::{identifier, quote};

/// Replaces each column name in `sql` for which `new_name` returns a new name. Strings, function names, types after
/// `::`, collations and qualified names are unchanged. Syntax that the server never emits is not handled.
pub fn rename_columns(sql: &str, mut new_name: impl FnMut(&str) -> Option<String>) -> String {
    let mut output = String::with_capacity(sql.len());
    let mut rest = sql;
    let mut preceding = String::new();
    while let Some(first) = rest.chars().next() {
        // Determine the length of the next token.
        let length = match first {
            '\'' => string_len(rest),
            '"' => quoted_identifier_len(rest),
            c if identifier::is_start(c) => {
                let word = identifier_len(rest);
                // A lone `E` before a quote starts an escape string.
                if word == 1 && matches!(first, 'e' | 'E') && rest[1..].starts_with('\'') {
                    1 + escape_string_len(&rest[1..])
                } else {
                    word
                }
            }
            c if c.is_ascii_digit() => number_len(rest),
            c => c.len_utf8(),
        };
        let (word, after) = rest.split_at(length);
        // If the token is an identifier, get the name that it stands for: unquoted, or folded to lowercase.
        let folded = match first {
            '"' if length > 1 && word.ends_with('"') => Some(identifier::fold(word)),
            c if identifier::is_start(c) && !word.ends_with('\'') => Some(identifier::fold(word)),
            _ => None,
        };
        // Exclude qualified names, types, collations and function calls.
        let may_be_column = !preceding.ends_with('.')
            && !preceding.ends_with("::")
            && !preceding.to_ascii_lowercase().ends_with("collate ")
            && !after.trim_start().starts_with('(')
            && !after.starts_with('.');
        match folded
            .filter(|_| may_be_column)
            .and_then(|folded| new_name(&folded))
        {
            Some(replacement) => output.push_str(&quote(&replacement)),
            None => output.push_str(word),
        }
        preceding.push_str(word);
        // Only the end of the preceding text is ever examined, so keep about 32 bytes of it.
        if preceding.len() > 64 {
            let keep = preceding.len() - 32;
            let at = (keep..preceding.len())
                .find(|at| preceding.is_char_boundary(*at))
                .unwrap_or(keep);
            preceding.drain(..at);
        }
        rest = after;
    }
    output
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
