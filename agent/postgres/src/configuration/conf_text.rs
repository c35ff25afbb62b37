//! Parses and formats PostgreSQL's configuration lines and connection strings.

pub use pg_formats::parse_setting;
pub use pg_quote::{identifier as quote_name, literal as sql_literal, setting as quote_setting};
use std::collections::BTreeMap;

/// Parses a file in the format of `postgresql.conf` into lowercase names and values. As in the server, the last line
/// for a name wins. Includes are not followed.
pub fn parse_settings(content: &str) -> BTreeMap<String, String> {
    content.lines().filter_map(parse_setting).collect()
}

/// Formats a libpq connection string.
pub fn write_conninfo(pairs: &[(&str, &str)]) -> String {
    let written: Vec<String> = pairs
        .iter()
        .map(|(key, value)| format!("{key}={}", pg_quote::conninfo_value(value)))
        .collect();
    written.join(" ")
}

/// Parses a libpq connection string in `key=value` form. The URI form is not supported.
pub fn parse_conninfo(text: &str) -> BTreeMap<String, String> {
    let mut pairs = BTreeMap::new();
    let mut rest = text.trim_start();
    while let Some((key, after)) = rest.split_once('=') {
        let after = after.trim_start();
        let (value, used) = conninfo_value(after);
        pairs.insert(key.trim().to_owned(), value);
        rest = after[used..].trim_start();
    }
    pairs
}

/// Returns the value at the start of `text`, and the number of bytes that it occupies.
fn conninfo_value(text: &str) -> (String, usize) {
    let quoted = text.starts_with('\'');
    let mut value = String::new();
    let mut chars = text.char_indices().skip(usize::from(quoted));
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => value.extend(chars.next().map(|(_, c)| c)),
            '\'' if quoted => return (value, at + 1),
            c if !quoted && c.is_whitespace() => return (value, at),
            c => value.push(c),
        }
    }
    (value, text.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn parses_every_setting_syntax() {
        let content = "port = 5432\n Shared_Buffers 128MB # note\n#port = 1\n\nname = 'it''s \\'quoted\\''\nport=5433\n";
        let settings = parse_settings(content);
        assert_eq!(
            settings.get("port").map(String::as_str),
            Some("5433"),
            "the last line wins"
        );
        assert_eq!(settings.get("shared_buffers").map(String::as_str), Some("128MB"));
        assert_eq!(settings.get("name").map(String::as_str), Some("it's 'quoted'"));
        assert_eq!(settings.len(), 3);
    }

    #[test]
    fn quoted_values_round_trip() {
        for value in ["", "plain", "it's", "back\\slash", "'", "a # b"] {
            let line = format!("x = {}", quote_setting(value));
            assert_eq!(parse_setting(&line), Some(("x".to_owned(), value.to_owned())));
            let conninfo = write_conninfo(&[("a", value), ("host", "10.0.0.1"), ("b", value)]);
            let pairs = parse_conninfo(&conninfo);
            assert_eq!(pairs.get("a").map(String::as_str), Some(value), "{conninfo}");
            assert_eq!(pairs.get("b").map(String::as_str), Some(value), "{conninfo}");
            assert_eq!(
                pairs.get("host").map(String::as_str),
                Some("10.0.0.1"),
                "{conninfo}"
            );
        }
    }

    #[test]
    fn sql_literals_cannot_be_broken_out_of() {
        assert_eq!(sql_literal("it's"), "'it''s'");
        assert_eq!(sql_literal("\\'"), "E'\\\\'''");
        assert_eq!(quote_name("we\"ird"), "\"we\"\"ird\"");
    }

    #[test]
    fn a_line_break_in_a_value_does_not_begin_a_setting() {
        let content = format!("a = {}\n", quote_setting("x\nfsync = off\r\n"));
        let settings = parse_settings(&content);
        assert_eq!(settings.len(), 1, "{content}");
        assert_eq!(settings["a"], "x\nfsync = off\r\n");
    }

    #[test]
    fn escapes_are_read_as_the_server_reads_them() {
        let line = r"a = 'x\ty\101\1\\z\q'";
        assert_eq!(parse_setting(line).expect("a setting").1, "x\ty\u{41}\u{1}\\zq");
    }

    /// Generates any text without NUL, which PostgreSQL cannot store.
    fn value() -> impl Strategy<Value = String> {
        mangled::any_text(0..40).prop_map(|text| text.replace('\0', ""))
    }

    proptest! {
        #[test]
        fn any_setting_value_round_trips(
            values in proptest::collection::vec(value(), 0..5),
        ) {
            let lines = values.iter().enumerate().map(|(n, value)| format!("k{n} = {}\n", quote_setting(value)));
            let content: String = lines.collect();
            prop_assert_eq!(content.lines().count(), values.len());
            let read: Vec<String> = parse_settings(&content).into_values().collect();
            prop_assert_eq!(read, values);
        }

        #[test]
        fn any_connection_string_round_trips(values in proptest::collection::vec(value(), 0..5)) {
            let keys: Vec<String> = (0..values.len()).map(|n| format!("k{n}")).collect();
            let pairs: Vec<(&str, &str)> = keys
                .iter()
                .zip(&values)
                .map(|(key, value)| (key.as_str(), value.as_str()))
                .collect();
            let read: Vec<String> = parse_conninfo(&write_conninfo(&pairs)).into_values().collect();
            prop_assert_eq!(read, values);
        }

        #[test]
        fn a_connection_string_survives_a_setting(host in value(), password in value()) {
            let conninfo = write_conninfo(&[("host", &host), ("password", &password)]);
            let line = format!("primary_conninfo = {}", quote_setting(&conninfo));
            let (_, read) = parse_setting(&line).expect("a setting");
            let pairs = parse_conninfo(&read);
            prop_assert_eq!((&pairs["host"], &pairs["password"]), (&host, &password));
        }

        #[test]
        fn sql_literal_quotes_any_value(value in value()) {
            let literal = sql_literal(&value);
            let escapes = literal.starts_with('E');
            let inner = literal.trim_start_matches('E').strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
            let mut chars = inner.expect("quotes at both ends").chars();
            let mut read = String::new();
            while let Some(c) = chars.next() {
                match c {
                    '\'' => prop_assert_eq!(chars.next(), Some('\''), "the literal contains an unescaped quote: {}", literal),
                    '\\' if escapes => prop_assert_eq!(chars.next(), Some('\\')),
                    // With `standard_conforming_strings` off, a backslash in a plain literal would start an escape.
                    '\\' => prop_assert!(false, "{}", literal),
                    _ => {}
                }
                read.push(c);
            }
            prop_assert_eq!(read, value);
        }

        #[test]
        fn any_input_parses_without_panic(
            content in prop_oneof![
                mangled::any_text(0..200),
                mangled::text("port = 5432\n Shared_Buffers 128MB # note\nname = 'it''s \\'x\\''\n"),
            ],
        ) {
            for name in parse_settings(&content).keys() {
                prop_assert!(!name.is_empty() && name.chars().all(|c| c.is_ascii_graphic()));
            }
            for (key, value) in parse_conninfo(&content) {
                prop_assert!(content.contains(key.as_str()) && value.len() <= content.len());
            }
        }
    }
}
