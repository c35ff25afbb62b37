//! Redacts `pg_dump --schema-only` output. The dump is copied token by token, and each string that holds credentials
//! for another server is replaced with a mask.

use super::{MASK, scan};

/// Statements whose options hold credentials for other servers.
const CREDENTIAL_STATEMENTS: [&str; 4] = [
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
    // `in_options` is set from the `OPTIONS` or `CONNECTION` keyword of one of `CREDENTIAL_STATEMENTS` to its
    // semicolon.
    // `option` is the previous token, which names the option that a string belongs to.
    let (mut rest, mut in_credential_statement, mut in_options) = (dump, false, false);
    let mut option = "";
    while !rest.is_empty() {
        in_credential_statement |= CREDENTIAL_STATEMENTS.iter().any(|start| rest.starts_with(start));
        let (token, after) = rest.split_at(token_len(rest).unwrap_or(rest.len()));
        match token {
            ";" => (in_credential_statement, in_options) = (false, false),
            "OPTIONS" | "CONNECTION" => in_options = in_credential_statement,
            _ => {}
        }
        if in_options && token.starts_with('\'') && is_secret(option, token.trim_matches('\'')) {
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
        // `scan::command` returns the length of a shell command up to its first secret.
        "program" => scan::command(option, value) < value.len(),
        // `scan::setting` returns the ranges of the value that are secret.
        _ => !scan::setting(option, value).is_empty(),
    }
}

/// Returns the length of the token at the start of `rest`, or `None` if it is unterminated. `pg_dump` doubles quotes
/// and never escapes them with a backslash.
fn token_len(rest: &str) -> Option<usize> {
    // Returns the length of a token that starts and ends with `mark`, including both marks.
    let enclosed_len = |mark: &str| rest[mark.len()..].find(mark).map(|inner| inner + 2 * mark.len());
    let ends_word = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    match rest.chars().next()? {
        '"' => enclosed_len("\""),
        '\'' => {
            // A doubled quote looks like two adjacent strings, so skip strings, each with its two quotes, until
            // no quote follows.
            let mut end = 0;
            while rest[end..].starts_with('\'') {
                end += rest[end + 1..].find('\'')? + 2;
            }
            Some(end)
        }
        '-' if rest.starts_with("--") => rest.find('\n'),
        // A dollar-quoted string, or a parameter such as `$1`.
        '$' => {
            // `end` is the offset after the `$` and the word that follows it. Another `$` there completes a tag.
            let end = 1 + rest[1..].find(ends_word)?;
            match rest[end..].starts_with('$') {
                true => enclosed_len(&rest[..=end]),
                false => Some(end),
            }
        }
        c if ends_word(c) => Some(c.len_utf8()),
        _ => rest.find(ends_word),
    }
}
