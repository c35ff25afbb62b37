//! Replaces references to the start time of the transaction or statement.

use crate::parse::syntax;
use crate::parse::tokens::SqlToken;
use std::ops::Range;

/// These return `timestamptz`, and need parentheses.
const FUNCTIONS: [&str; 3] = ["now", "transaction_timestamp", "statement_timestamp"];
/// Each keyword with the cast from `timestamptz` to its result type.
const KEYWORDS: [(&str, &str); 5] = [
    ("current_timestamp", ""),
    ("localtimestamp", "::timestamp"),
    ("current_date", "::date"),
    ("current_time", "::timetz"),
    ("localtime", "::time"),
];

struct TimeReference {
    bytes: Range<usize>,
    /// The cast from `timestamptz` to the type of the reference, or empty.
    cast: String,
}

/// Replaces every reference to the current time in a fragment of an UPDATE with the expression `start_time`. For
/// example, `now()` becomes `(start_time)`, and `current_date` becomes `(start_time::date)`.
#[must_use]
pub fn pin_current_time(part: &str, start_time: &str) -> String {
    let prefix = "SELECT ";
    let sql = format!("{prefix}{part}");
    // A SET list such as `a = 1, b = 2` also parses as a select list of comparisons.
    let Ok(tokens) = syntax::tokens(&sql) else {
        return part.to_owned();
    };
    let mut out = String::new();
    let mut copied_to = prefix.len();
    for TimeReference { bytes, cast } in (0..tokens.len()).filter_map(|at| reference_at(&tokens, at)) {
        out.push_str(sql.get(copied_to..bytes.start).unwrap_or_default());
        out.push_str(&format!("({start_time}{cast})"));
        copied_to = bytes.end;
    }
    out.push_str(sql.get(copied_to..).unwrap_or_default());
    out
}

/// Returns the reference whose function name or keyword is the token `at`.
fn reference_at(tokens: &[SqlToken<'_>], at: usize) -> Option<TimeReference> {
    let (before, word, after) = (&tokens[..at], &tokens[at], &tokens[at + 1..]);
    let is_call = after.first().is_some_and(|next| next.is("("));
    let cast = if is_call && FUNCTIONS.iter().any(|name| word.is(name)) {
        ""
    } else {
        KEYWORDS.iter().find(|(name, _)| word.is(name))?.1
    };
    let start = match before {
        [.., schema, dot] if dot.is(".") && schema.is("pg_catalog") => schema.start,
        // With any other qualifier, the name means something else.
        [.., _, dot] if dot.is(".") => return None,
        _ => word.start,
    };
    let (end, cast) = match after {
        [_, close, ..] if is_call && close.is(")") => (close.end(), cast.to_owned()),
        [_, precision, close, ..] if is_call && close.is(")") => {
            let cast = if cast.is_empty() { "::timestamptz" } else { cast };
            (close.end(), format!("{cast}({})", precision.text))
        }
        _ => (word.end(), cast.to_owned()),
    };
    Some(TimeReference {
        bytes: start..end,
        cast,
    })
}
