//! Redaction of `pg_dump --schema-only` output.

use super::{MASK, scan};

/// Statements whose options hold credentials for other servers.
const STATEMENTS: [&str; 4] = [
    "CREATE USER MAPPING ",
    "CREATE SERVER ",
    "CREATE SUBSCRIPTION ",
    "CREATE FOREIGN ",
];

/// Hides the secret options of foreign objects and the connection strings of subscriptions. The result is valid SQL.
/// Defaults, views and functions remain exact, because the plans of schema changes copy them.
#[must_use]
pub fn schema_dump(dump: &str) -> String {
    let mut output = String::with_capacity(dump.len());
    // `foreign` is set within one of `STATEMENTS`, and `hiding` from its `OPTIONS` or `CONNECTION` keyword onward.
    // `option` is the previous token, which names the option that a string belongs to.
    let (mut rest, mut foreign, mut hiding) = (dump, false, false);
    let mut option = "";
    while !rest.is_empty() {
        foreign |= STATEMENTS.iter().any(|start| rest.starts_with(start));
        let (token, after) = rest.split_at(token_len(rest).unwrap_or(rest.len()));
        match token {
            ";" => (foreign, hiding) = (false, false),
            "OPTIONS" | "CONNECTION" => hiding = foreign,
            _ => {}
        }
        if hiding && token.starts_with('\'') && is_secret(option, token.trim_matches('\'')) {
            output.extend(["'", MASK, "'"]);
        } else {
            output.push_str(token);
        }
        if !token.trim().is_empty() {
            option = token.trim_matches('"');
        }
        rest = after;
    }
    output
}

fn is_secret(option: &str, value: &str) -> bool {
    match option {
        "CONNECTION" => true,
        "program" => scan::command(option, value) < value.len(),
        _ => !scan::setting(option, value).is_empty(),
    }
}

/// Returns the length of the token at the start of `rest`, or `None` if it is unterminated. `pg_dump` doubles quotes
/// and never escapes them with a backslash.
fn token_len(rest: &str) -> Option<usize> {
    let enclosed = |mark: &str| rest[mark.len()..].find(mark).map(|inner| inner + 2 * mark.len());
    let ends_word = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    match rest.chars().next()? {
        '"' => enclosed("\""),
        '\'' => {
            let mut end = 0;
            while rest[end..].starts_with('\'') {
                end += rest[end + 1..].find('\'')? + 2;
            }
            Some(end)
        }
        '-' if rest.starts_with("--") => rest.find('\n'),
        // A dollar-quoted string, or a parameter such as `$1`.
        '$' => {
            let end = 1 + rest[1..].find(ends_word)?;
            match rest[end..].starts_with('$') {
                true => enclosed(&rest[..=end]),
                false => Some(end),
            }
        }
        c if ends_word(c) => Some(c.len_utf8()),
        _ => rest.find(ends_word),
    }
}
