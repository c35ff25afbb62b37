//! Compares a table's CHECK constraints with a partition bound.
//!
//! If the constraints imply the bound, the server attaches the table without scanning it. If they exclude the bound,
//! the server skips the scan of a default partition.
//!
//! Only simple cases are handled: one key column, and AND-ed comparisons with constants of the column's type. The
//! server may find a proof that this module misses, but never the reverse.
//!
//! `Bound` does the comparison, by reducing the constraints to a `ValueRange`. `BoundConditions` goes the other way,
//! and writes a bound as SQL conditions for suggested constraints. Both work on tokens: `with_tokens(prefix, sql, f)`
//! passes the tokens of `sql` to `f`, where `prefix` only makes it a complete statement.

mod tokens;
mod value;
mod value_range;

use crate::model::{Expr, TypeName, quote};
use crate::parse::{SqlToken, with_tokens};
use std::cmp::Ordering;
use tokens::{is_keyword, split, strip_keywords, unparenthesized};
use value::{Value, parse_constant};
use value_range::ValueRange;

/// Makes a bound a complete statement for the tokenizer. Token offsets include its length.
const BOUND_PREFIX: &str = "ALTER TABLE t ATTACH PARTITION p ";

/// A partition's bound on its one key column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Bound {
    /// `from` is inclusive and `to` is exclusive. `None` is unbounded.
    Range {
        from: Option<Value>,
        to: Option<Value>,
    },
    List(Vec<Value>),
}

/// The unparsed constants of `FOR VALUES ...`.
enum BoundTokens<'w, 'a> {
    /// `None` stands for MINVALUE or MAXVALUE.
    Range {
        from: Option<&'w [SqlToken<'a>]>,
        to: Option<&'w [SqlToken<'a>]>,
    },
    List(Vec<&'w [SqlToken<'a>]>),
}

impl<'w, 'a> BoundTokens<'w, 'a> {
    /// Returns `None` for DEFAULT and hash bounds.
    fn parse(tokens: &'w [SqlToken<'a>]) -> Option<Self> {
        let tokens = strip_keywords(tokens, &["for", "values"])?;
        if let Some(list) = strip_keywords(tokens, &["in"]) {
            return Some(BoundTokens::List(split(unparenthesized(list)?, ",")));
        }
        let range = strip_keywords(tokens, &["from"])?;
        let to_keyword_index = range.iter().position(|token| token.is("to"))?;
        let from = unparenthesized(&range[..to_keyword_index])?;
        let to = unparenthesized(&range[to_keyword_index + 1..])?;
        Some(BoundTokens::Range {
            from: (!is_keyword(from, "minvalue")).then_some(from),
            to: (!is_keyword(to, "maxvalue")).then_some(to),
        })
    }
}

impl Bound {
    /// Parses `FOR VALUES ...`. Returns `None` for DEFAULT, hash and multicolumn bounds.
    pub(super) fn parse(bound: &str) -> Option<Bound> {
        with_tokens(BOUND_PREFIX, bound, Bound::from_tokens)?
    }

    fn from_tokens(tokens: &[SqlToken<'_>]) -> Option<Bound> {
        let constant_of_any_type = |tokens: &[SqlToken<'_>]| parse_constant(tokens, None);
        match BoundTokens::parse(tokens)? {
            BoundTokens::List(values) => {
                let values: Option<Vec<Value>> = values.into_iter().map(constant_of_any_type).collect();
                values.map(Bound::List)
            }
            BoundTokens::Range { from, to } => Some(Bound::Range {
                from: match from {
                    Some(from) => Some(constant_of_any_type(from)?),
                    None => None,
                },
                to: match to {
                    Some(to) => Some(constant_of_any_type(to)?),
                    None => None,
                },
            }),
        }
    }

    /// Returns whether every row that satisfies `checks` is within the bound. `not_null` is whether the key column is
    /// declared NOT NULL.
    pub(super) fn is_implied(
        &self,
        key: &str,
        key_type: Option<&TypeName>,
        not_null: bool,
        checks: &[&Expr],
    ) -> bool {
        let allowed = ValueRange::from_checks(key, key_type, checks);
        if !(not_null || allowed.not_null) {
            return false;
        }
        match self {
            Bound::Range { from, to } => {
                from.as_ref().is_none_or(|from| allowed.all_at_least(from))
                    && to.as_ref().is_none_or(|to| allowed.all_below(to))
            }
            Bound::List(list) => allowed.lists_only(|value| {
                list.iter()
                    .any(|element| element.compares(Ordering::is_eq, value))
            }),
        }
    }

    /// Returns whether every row that satisfies `checks` is outside the bound.
    pub(super) fn is_excluded(&self, key: &str, key_type: Option<&TypeName>, checks: &[&Expr]) -> bool {
        let allowed = ValueRange::from_checks(key, key_type, checks);
        match self {
            Bound::Range { from, to } => {
                from.as_ref().is_some_and(|from| allowed.ends_below(from))
                    || to.as_ref().is_some_and(|to| allowed.starts_at_or_above(to))
            }
            Bound::List(list) => allowed.lists_only(|value| {
                list.iter()
                    .all(|element| element.compares(Ordering::is_ne, value))
            }),
        }
    }
}

/// SQL conditions for a single-column partition bound, in a form that the server accepts as proof.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BoundConditions {
    /// The condition for rows inside the bound.
    pub within: String,
    /// The condition for rows outside the bound, which belong in the default partition.
    pub outside: String,
}

impl BoundConditions {
    /// Returns `None` for DEFAULT, hash and multicolumn bounds.
    pub(super) fn from_bound(bound: &str, key: &str) -> Option<BoundConditions> {
        let key = quote(key);
        with_tokens(BOUND_PREFIX, bound, |tokens| match BoundTokens::parse(tokens)? {
            BoundTokens::List(elements) => {
                let includes_null = elements.iter().any(|element| is_keyword(element, "null"));
                let values: Option<Vec<&str>> = elements
                    .iter()
                    .filter(|element| !is_keyword(element, "null"))
                    .map(|element| constant_sql(bound, element))
                    .collect();
                Some(BoundConditions::from_list(
                    &key,
                    &values?.join(", "),
                    includes_null,
                ))
            }
            BoundTokens::Range { from, to } => {
                let mut conditions = BoundConditions {
                    within: format!("{key} IS NOT NULL"),
                    outside: format!("{key} IS NULL"),
                };
                if let Some(from) = from {
                    let from = range_limit_sql(bound, from)?;
                    conditions.within.push_str(&format!(" AND {key} >= {from}"));
                    conditions.outside.push_str(&format!(" OR {key} < {from}"));
                }
                if let Some(to) = to {
                    let to = range_limit_sql(bound, to)?;
                    conditions.within.push_str(&format!(" AND {key} < {to}"));
                    conditions.outside.push_str(&format!(" OR {key} >= {to}"));
                }
                Some(conditions)
            }
        })?
    }

    /// Builds the conditions for a list bound. `values` holds its non-null elements, separated by commas.
    fn from_list(key: &str, values: &str, includes_null: bool) -> BoundConditions {
        match (values.is_empty(), includes_null) {
            (true, _) => BoundConditions {
                within: format!("{key} IS NULL"),
                outside: format!("{key} IS NOT NULL"),
            },
            (false, true) => BoundConditions {
                within: format!("{key} IS NULL OR {key} IN ({values})"),
                outside: format!("{key} IS NOT NULL AND {key} NOT IN ({values})"),
            },
            (false, false) => BoundConditions {
                within: format!("{key} IS NOT NULL AND {key} IN ({values})"),
                outside: format!("{key} IS NULL OR {key} NOT IN ({values})"),
            },
        }
    }
}

/// Returns the text of one end of a range bound, or `None` if it has several columns.
fn range_limit_sql<'b>(bound: &'b str, limit: &[SqlToken<'_>]) -> Option<&'b str> {
    if split(limit, ",").len() != 1 {
        return None;
    }
    constant_sql(bound, limit)
}

/// Returns the part of `bound` that `tokens` were read from.
fn constant_sql<'b>(bound: &'b str, tokens: &[SqlToken<'_>]) -> Option<&'b str> {
    let (first, last) = (tokens.first()?, tokens.last()?);
    bound.get(first.start - BOUND_PREFIX.len()..last.end() - BOUND_PREFIX.len())
}

/// Returns whether two conditions are equal, ignoring parentheses and casts. This is valid only for the conditions of
/// [`BoundConditions`], which do not mix AND and OR.
pub(super) fn same_condition(one: &str, other: &str) -> bool {
    let significant = |sql: &str| with_tokens("SELECT ", sql, without_parentheses_and_casts);
    significant(one).is_some_and(|one| significant(other) == Some(one))
}

/// Returns the case-folded tokens, without parentheses and `::type` casts.
fn without_parentheses_and_casts(tokens: &[SqlToken<'_>]) -> Vec<String> {
    let mut kept = Vec::new();
    let mut is_in_cast = false;
    for token in tokens {
        if token.text.starts_with(':') {
            is_in_cast = true;
        } else if is_in_cast {
            // This token is the type's name, which ends the cast.
            is_in_cast = false;
        } else if !matches!(token.text, "(" | ")") {
            kept.push(token.folded.clone());
        }
    }
    kept
}

#[cfg(test)]
mod tests;
