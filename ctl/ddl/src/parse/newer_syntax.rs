//! Checks the syntax of PostgreSQL 19 statements that squawk, the third-party parser, does not know yet.
//!
//! Such a statement is rewritten into a *stand-in*: an older statement whose remaining clauses have the same grammar.
//! The stand-in is only parsed, and never run.

use super::tokens::{SqlToken, SqlTokenKind};

/// Returns a statement that the parser knows, and whose syntax is valid if that of `sql` is.
pub fn stand_in(sql: &str, tokens: &[SqlToken<'_>]) -> Option<String> {
    // Reduce each literal and quoted name to its quote, so that the patterns below can match it.
    let words: Vec<&str> = tokens
        .iter()
        .map(|token| match token.kind {
            SqlTokenKind::String => "'",
            SqlTokenKind::Quoted => "\"",
            _ => token.folded.as_str(),
        })
        .collect();
    // The text that follows the token with the index `at`.
    let after = |at: usize| &sql[tokens[at].end()..];
    Some(match words.as_slice() {
        ["alter", "publication", _, "set", "all", ..] | ["create", "publication", _, "for", "all", ..] => {
            let objects = published_objects(sql, tokens, &words);
            format!("CREATE PUBLICATION {} FOR{objects}", tokens[2].text)
        }
        ["alter", "subscription", _, "refresh", "sequences", ..] => {
            format!("ALTER SUBSCRIPTION {} ENABLE{}", tokens[2].text, after(4))
        }
        ["wait", "for", "lsn", "'", "with", "(", ..] => format!("CHECKPOINT{}", after(4)),
        ["wait", "for", "lsn", "'", ..] => format!("RESET ALL {}", after(3)),
        _ => return None,
    })
}

/// Returns the list after a publication's `FOR` or `SET`. The parser accepts `EXCEPT (...)` only at the end of the
/// list, so a following `, ALL SEQUENCES` is removed.
fn published_objects(sql: &str, tokens: &[SqlToken<'_>], words: &[&str]) -> String {
    const FOR_OR_SET: usize = 3;
    const TAIL: [&str; 4] = [")", ",", "all", "sequences"];
    let list_start = tokens[FOR_OR_SET].end();
    match words.windows(TAIL.len()).position(|window| window == TAIL) {
        Some(parenthesis) if parenthesis > FOR_OR_SET => {
            let except_end = tokens[parenthesis].end();
            let sequences_end = tokens[parenthesis + TAIL.len() - 1].end();
            [&sql[list_start..except_end], &sql[sequences_end..]].concat()
        }
        _ => sql[list_start..].to_owned(),
    }
}
