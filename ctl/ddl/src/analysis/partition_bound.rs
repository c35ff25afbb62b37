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

use crate::model::{Expr, TypeName, quote};
use crate::parse::{SqlToken, SqlTokenKind, with_tokens};
use std::cmp::Ordering;

/// Makes a bound a complete statement for the tokenizer. Token offsets include its length.
const BOUND_PREFIX: &str = "ALTER TABLE t ATTACH PARTITION p ";

/// A constant in a bound or condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    Number(i128),
    Text(String),
}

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

/// The values that a set of conditions allows in the key column.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct ValueRange {
    not_null: bool,
    /// The lower limit, inclusive or not.
    lower: Option<Value>,
    upper: Option<UpperLimit>,
    /// The only allowed values, from `=` or `IN`.
    one_of: Option<Vec<Value>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum UpperLimit {
    Inclusive(Value),
    Exclusive(Value),
}

impl Value {
    /// Returns `None` if the order depends on the type or collation.
    fn compare(&self, other: &Value) -> Option<Ordering> {
        match (self, other) {
            (Value::Number(one), Value::Number(other)) => Some(one.cmp(other)),
            (Value::Text(one), Value::Text(other)) if one == other => Some(Ordering::Equal),
            (Value::Text(one), Value::Text(other)) => {
                Some(normalize_timestamp(one)?.cmp(&normalize_timestamp(other)?))
            }
            _ => None,
        }
    }

    /// Returns whether the order relative to `other` is known and passes `test`.
    fn compares(&self, test: fn(Ordering) -> bool, other: &Value) -> bool {
        self.compare(other).is_some_and(test)
    }
}

/// Normalizes an ISO date or timestamp so that text order equals chronological order.
fn normalize_timestamp(text: &str) -> Option<String> {
    let shape: String = text
        .chars()
        .map(|c| if c.is_ascii_digit() { '0' } else { c })
        .collect();
    match shape.as_str() {
        "0000-00-00" => Some(format!("{text} 00:00:00")),
        "0000-00-00 00:00:00" => Some(text.to_owned()),
        _ => None,
    }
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
                let (mut within, mut outside) = (format!("{key} IS NOT NULL"), format!("{key} IS NULL"));
                for (limit, inside_operator, outside_operator) in [(from, ">=", "<"), (to, "<", ">=")] {
                    let Some(limit) = limit else { continue };
                    let is_multicolumn = split(limit, ",").len() != 1;
                    if is_multicolumn {
                        return None;
                    }
                    let limit = constant_sql(bound, limit)?;
                    within.push_str(&format!(" AND {key} {inside_operator} {limit}"));
                    outside.push_str(&format!(" OR {key} {outside_operator} {limit}"));
                }
                Some(BoundConditions { within, outside })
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

/// Returns the part of `bound` that `tokens` were read from.
fn constant_sql<'b>(bound: &'b str, tokens: &[SqlToken<'_>]) -> Option<&'b str> {
    let (first, last) = (tokens.first()?, tokens.last()?);
    bound.get(first.start - BOUND_PREFIX.len()..last.end() - BOUND_PREFIX.len())
}

/// Returns whether two conditions are equal, ignoring parentheses and casts. This is valid only for the conditions of
/// [`BoundConditions`], which do not mix AND and OR.
pub(super) fn same_condition(one: &str, other: &str) -> bool {
    // Reduce a condition to its case-folded tokens, without parentheses and `::type` casts.
    let bare = |sql: &str| {
        with_tokens("SELECT ", sql, |tokens| {
            let mut bare = Vec::new();
            let mut tokens = tokens.iter().peekable();
            while let Some(token) = tokens.next() {
                // Skip a cast: its colons, and the type name after them.
                if token.text.starts_with(':') {
                    while tokens.next_if(|next| next.text.starts_with(':')).is_some() {}
                    tokens.next();
                } else if !matches!(token.text, "(" | ")") {
                    bare.push(token.folded.clone());
                }
            }
            bare
        })
    };
    bare(one).is_some_and(|one| bare(other) == Some(one))
}

impl ValueRange {
    /// Returns the values that `checks` allow in the column `key`.
    fn from_checks(key: &str, key_type: Option<&TypeName>, checks: &[&Expr]) -> ValueRange {
        let mut range = ValueRange::default();
        for check in checks {
            // A condition that cannot be parsed proves nothing.
            let _ = with_tokens("SELECT ", &check.sql, |tokens| {
                range.add_condition(tokens, key, key_type)
            });
        }
        range
    }

    fn all_at_least(&self, limit: &Value) -> bool {
        self.starts_at_or_above(limit) || self.lists_only(|value| value.compares(Ordering::is_ge, limit))
    }

    fn all_below(&self, limit: &Value) -> bool {
        self.ends_below(limit) || self.lists_only(|value| value.compares(Ordering::is_lt, limit))
    }

    fn starts_at_or_above(&self, limit: &Value) -> bool {
        self.lower
            .as_ref()
            .is_some_and(|lower| lower.compares(Ordering::is_ge, limit))
    }

    fn ends_below(&self, limit: &Value) -> bool {
        match &self.upper {
            Some(UpperLimit::Inclusive(upper)) => upper.compares(Ordering::is_lt, limit),
            Some(UpperLimit::Exclusive(upper)) => upper.compares(Ordering::is_le, limit),
            None => false,
        }
    }

    /// Returns whether the allowed values are a list, and all of them pass `test`.
    fn lists_only(&self, test: impl Fn(&Value) -> bool) -> bool {
        self.one_of.as_ref().is_some_and(|values| values.iter().all(test))
    }

    /// Narrows the range by a condition on the key column. Conditions of an unsupported form are ignored.
    fn add_condition(&mut self, condition: &[SqlToken<'_>], key: &str, key_type: Option<&TypeName>) {
        if let Some(inner) = unparenthesized(condition) {
            return self.add_condition(inner, key, key_type);
        }
        if split(condition, "or").len() > 1 {
            return;
        }
        // Each part of a conjunction narrows the range separately.
        let parts = split(condition, "and");
        if parts.len() > 1 {
            for part in parts {
                self.add_condition(part, key, key_type);
            }
            return;
        }
        match condition {
            [name, between, rest @ ..] if is_key(name, key) && between.is("between") => {
                if let [low, high] = split(rest, "and")[..] {
                    self.add_comparison(">=", parse_constant(low, key_type));
                    self.add_comparison("<=", parse_constant(high, key_type));
                }
            }
            [name, is, not, null] if is_key(name, key) && is.is("is") && not.is("not") && null.is("null") => {
                self.not_null = true;
            }
            [name, token, list @ ..] if is_key(name, key) && token.is("in") => {
                if let Some(values) = parse_constant_list(list, key_type) {
                    self.one_of = Some(values);
                }
            }
            [name, rest @ ..] if is_key(name, key) => {
                // An operator such as `<=` may consist of several tokens.
                let symbols = rest
                    .iter()
                    .take_while(|token| token.kind == SqlTokenKind::Symbol && is_comparison(token.text));
                let symbols: Vec<&str> = symbols.map(|token| token.text).collect();
                self.add_comparison(
                    &symbols.concat(),
                    parse_constant(&rest[symbols.len()..], key_type),
                );
            }
            _ => {}
        }
    }

    fn add_comparison(&mut self, operator: &str, operand: Option<Value>) {
        let Some(value) = operand else { return };
        match operator {
            "=" => self.one_of = Some(vec![value]),
            ">" | ">=" => self.lower = Some(value),
            "<" => self.upper = Some(UpperLimit::Exclusive(value)),
            "<=" => self.upper = Some(UpperLimit::Inclusive(value)),
            _ => {}
        }
    }
}

fn is_comparison(symbol: &str) -> bool {
    symbol.chars().all(|c| matches!(c, '<' | '>' | '='))
}

fn is_keyword(tokens: &[SqlToken<'_>], keyword: &str) -> bool {
    matches!(tokens, [token] if token.is(keyword))
}

fn is_key(token: &SqlToken<'_>, key: &str) -> bool {
    token.is_name() && token.folded == key
}

/// Returns the tokens inside a pair of parentheses that encloses all of `tokens`.
fn unparenthesized<'w, 'a>(tokens: &'w [SqlToken<'a>]) -> Option<&'w [SqlToken<'a>]> {
    let [open, inner @ .., close] = tokens else {
        return None;
    };
    let mut depth = 1_u32;
    for token in inner {
        if token.is("(") {
            depth += 1;
        } else if token.is(")") {
            depth = depth.checked_sub(1).filter(|depth| *depth > 0)?;
        }
    }
    (open.is("(") && close.is(")") && depth == 1).then_some(inner)
}

/// Splits at each `by` outside parentheses, except the AND of a BETWEEN.
fn split<'w, 'a>(tokens: &'w [SqlToken<'a>], by: &str) -> Vec<&'w [SqlToken<'a>]> {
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
fn strip_keywords<'w, 'a>(tokens: &'w [SqlToken<'a>], first: &[&str]) -> Option<&'w [SqlToken<'a>]> {
    let (head, rest) = tokens.split_at_checked(first.len())?;
    head.iter()
        .zip(first)
        .all(|(token, first)| token.is(first))
        .then_some(rest)
}

fn parse_constant_list(tokens: &[SqlToken<'_>], key_type: Option<&TypeName>) -> Option<Vec<Value>> {
    let elements = split(unparenthesized(tokens)?, ",");
    elements
        .into_iter()
        .map(|element| parse_constant(element, key_type))
        .collect()
}

/// Parses a constant. Returns `None` if the tokens are not a constant, or are cast to a type other than the key's.
fn parse_constant(tokens: &[SqlToken<'_>], key_type: Option<&TypeName>) -> Option<Value> {
    if let Some(inner) = unparenthesized(tokens) {
        return parse_constant(inner, key_type);
    }
    // Separate the value from its type, which is written as `value::type` or as `type 'value'`.
    let colons = tokens.iter().position(|token| token.text.starts_with(':'));
    let (value, cast) = tokens.split_at(colons.unwrap_or(tokens.len()));
    let cast: Vec<&str> = cast
        .iter()
        .map(|token| token.text.trim_matches(':'))
        .filter(|text| !text.is_empty())
        .collect();
    let (value, cast) = match value {
        [ty, value] if ty.is_name() && value.kind == SqlTokenKind::String => {
            (std::slice::from_ref(value), ty.text.to_owned())
        }
        value => (value, cast.join(" ")),
    };
    if let Some(key_type) = key_type.filter(|_| !cast.is_empty())
        && TypeName::canonical(&cast.to_ascii_lowercase()) != key_type.base
    {
        return None;
    }
    match value {
        [literal] if literal.kind == SqlTokenKind::Number => literal.text.parse().ok().map(Value::Number),
        [minus, literal] if minus.is("-") && literal.kind == SqlTokenKind::Number => literal
            .text
            .parse::<i128>()
            .ok()
            .map(|number| Value::Number(-number)),
        [literal] if literal.kind == SqlTokenKind::String => {
            let inner = literal.text.strip_prefix('\'')?.strip_suffix('\'')?;
            Some(Value::Text(inner.to_owned()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
