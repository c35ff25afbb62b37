//! Takes apart the tokens of a partition bound or of a CHECK condition.

use crate::parse::SqlToken;

pub(super) fn is_keyword(tokens: &[SqlToken<'_>], keyword: &str) -> bool {
    matches!(tokens, [token] if token.is(keyword))
}

/// Returns the tokens inside a pair of parentheses that encloses all of `tokens`.
pub(super) fn unparenthesized<'w, 'a>(tokens: &'w [SqlToken<'a>]) -> Option<&'w [SqlToken<'a>]> {
    let [open, inner @ .., close] = tokens else {
        return None;
    };
    // In `(a) AND (b)`, the first parenthesis closes before the last token.
    let mut depth = 1_u32;
    for token in inner {
        if token.is("(") {
            depth += 1;
        } else if token.is(")") {
            depth -= 1;
        }
        if depth == 0 {
            return None;
        }
    }
    (open.is("(") && close.is(")") && depth == 1).then_some(inner)
}

/// Splits at each `by` outside parentheses, except the AND of a BETWEEN.
pub(super) fn split<'w, 'a>(tokens: &'w [SqlToken<'a>], by: &str) -> Vec<&'w [SqlToken<'a>]> {
    let (mut depth, mut open_betweens) = (0_i32, 0_u32);
    let is_separator = |token: &SqlToken<'_>| {
        if token.is("(") {
            depth += 1;
        } else if token.is(")") {
            depth -= 1;
        }
        if depth == 0 && token.is("between") {
            open_betweens += 1;
        }
        let separates = depth == 0 && token.is(by);
        if separates && by == "and" && open_betweens > 0 {
            open_betweens -= 1;
            return false;
        }
        separates
    };
    tokens.split(is_separator).collect()
}

/// Returns the rest of `tokens` if they begin with the keywords `first`.
pub(super) fn strip_keywords<'w, 'a>(
    tokens: &'w [SqlToken<'a>],
    first: &[&str],
) -> Option<&'w [SqlToken<'a>]> {
    let (head, rest) = tokens.split_at_checked(first.len())?;
    head.iter()
        .zip(first)
        .all(|(token, first)| token.is(first))
        .then_some(rest)
}
