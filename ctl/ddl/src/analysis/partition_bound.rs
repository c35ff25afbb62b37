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

/// A constant in a bound or condition.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Value {
    Number(i128),
    Text(String),
}

/// A partition's bound on its one key column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Bound {
    /// An inclusive lower and an exclusive upper limit. `None` is unbounded.
    Range(Option<Limit>, Option<Limit>),
    List(Vec<Limit>),
}

/// A limit of a range, or an element of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Limit(Value);

/// The values that a set of conditions allows in the key column.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct ValueRange {
    not_null: bool,
    /// The lower limit, and whether it is inclusive.
    lower: Option<(Value, Included)>,
    /// The upper limit, and whether it is inclusive.
    upper: Option<(Value, Included)>,
    /// The only allowed values, from `=` or `IN`.
    one_of: Option<Vec<Value>>,
}

type Included = bool;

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

impl Bound {
    /// Parses `FOR VALUES ...`. Returns `None` for DEFAULT, hash and multicolumn bounds.
    pub(super) fn parse(bound: &str) -> Option<Bound> {
        // The prefix makes the bound a complete statement for the tokenizer.
        with_tokens("ALTER TABLE t ATTACH PARTITION p ", bound, Bound::from_tokens)?
    }

    fn from_tokens(tokens: &[SqlToken<'_>]) -> Option<Bound> {
        let tokens = strip_keywords(tokens, &["for", "values"])?;
        if let Some(list) = strip_keywords(tokens, &["in"]) {
            let values = split(unparenthesized(list)?, ",")
                .into_iter()
                // `None` accepts a cast to any type.
                .map(|value| parse_constant(value, None));
            return Some(Bound::List(
                values.map(|value| Some(Limit(value?))).collect::<Option<_>>()?,
            ));
        }
        let range_tokens = strip_keywords(tokens, &["from"])?;
        let to_keyword_index = range_tokens.iter().position(|token| token.is("to"))?;
        // Returns `Some(None)` for an unbounded limit, and `None` for an unsupported one.
        let limit = |tokens: &[SqlToken<'_>], unbounded_keyword: &str| match unparenthesized(tokens)? {
            [token] if token.is(unbounded_keyword) => Some(None),
            inner => Some(Some(Limit(parse_constant(inner, None)?))),
        };
        Some(Bound::Range(
            limit(&range_tokens[..to_keyword_index], "minvalue")?,
            limit(&range_tokens[to_keyword_index + 1..], "maxvalue")?,
        ))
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
        // These two closures tell whether all allowed values are at or above a limit, or strictly below it. Either a
        // comparison or a list of values can prove that.
        let all_at_least = |limit: &Value| match (&allowed.lower, &allowed.one_of) {
            (Some((lower, _)), _) if lower.compare(limit).is_some_and(Ordering::is_ge) => true,
            (_, Some(values)) => values
                .iter()
                .all(|value| value.compare(limit).is_some_and(Ordering::is_ge)),
            _ => false,
        };
        let all_below = |limit: &Value| match (&allowed.upper, &allowed.one_of) {
            (Some((upper, included)), _)
                if upper
                    .compare(limit)
                    .is_some_and(|order| order.is_lt() || order.is_eq() && !included) =>
            {
                true
            }
            (_, Some(values)) => values
                .iter()
                .all(|value| value.compare(limit).is_some_and(Ordering::is_lt)),
            _ => false,
        };
        match self {
            Bound::Range(from, to) => {
                from.as_ref().is_none_or(|from| all_at_least(&from.0))
                    && to.as_ref().is_none_or(|to| all_below(&to.0))
            }
            Bound::List(list) => allowed.one_of.is_some_and(|values| {
                values.iter().all(|value| {
                    list.iter()
                        .any(|element| element.0.compare(value).is_some_and(Ordering::is_eq))
                })
            }),
        }
    }

    /// Returns whether every row that satisfies `checks` is outside the bound.
    pub(super) fn is_excluded(&self, key: &str, key_type: Option<&TypeName>, checks: &[&Expr]) -> bool {
        let allowed = ValueRange::from_checks(key, key_type, checks);
        match self {
            Bound::Range(from, to) => {
                // The allowed values must all lie below the range, or all at or above its exclusive end.
                let below =
                    from.as_ref()
                        .zip(allowed.upper.as_ref())
                        .is_some_and(|(from, (upper, included))| {
                            upper
                                .compare(&from.0)
                                .is_some_and(|order| order.is_lt() || order.is_eq() && !included)
                        });
                let above = to
                    .as_ref()
                    .zip(allowed.lower.as_ref())
                    .is_some_and(|(to, (lower, _))| lower.compare(&to.0).is_some_and(Ordering::is_ge));
                below || above
            }
            Bound::List(list) => allowed.one_of.is_some_and(|values| {
                values.iter().all(|value| {
                    list.iter()
                        .all(|element| element.0.compare(value).is_some_and(Ordering::is_ne))
                })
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
        // The prefix makes the bound a complete statement for the tokenizer. Token offsets include its length.
        const BEFORE: &str = "ALTER TABLE t ATTACH PARTITION p ";
        let key = quote(key);
        // Returns the original SQL text of some tokens.
        let text = |tokens: &[SqlToken<'_>]| {
            let (first, last) = (tokens.first()?, tokens.last()?);
            bound.get(first.start - BEFORE.len()..last.end() - BEFORE.len())
        };
        with_tokens(BEFORE, bound, |tokens| {
            let tokens = strip_keywords(tokens, &["for", "values"])?;
            if let Some(list) = strip_keywords(tokens, &["in"]) {
                let (nulls, values): (Vec<_>, Vec<_>) = split(unparenthesized(list)?, ",")
                    .into_iter()
                    .partition(|value| matches!(value, [one] if one.is("null")));
                let values: Option<Vec<&str>> = values.into_iter().map(text).collect();
                return Some(BoundConditions::from_list(
                    &key,
                    &values?.join(", "),
                    !nulls.is_empty(),
                ));
            }
            let range_tokens = strip_keywords(tokens, &["from"])?;
            let to_keyword_index = range_tokens.iter().position(|token| token.is("to"))?;
            let limit = |tokens: &[SqlToken<'_>], unbounded_keyword: &str| match unparenthesized(tokens)? {
                [token] if token.is(unbounded_keyword) => Some(None),
                inner if split(inner, ",").len() == 1 => Some(Some(text(inner)?.to_owned())),
                _ => None,
            };
            // Each limit is its SQL text, or `None` if it is unbounded. It adds one comparison to each condition.
            let low = limit(&range_tokens[..to_keyword_index], "minvalue")?;
            let high = limit(&range_tokens[to_keyword_index + 1..], "maxvalue")?;
            let (mut within, mut outside) = (format!("{key} IS NOT NULL"), format!("{key} IS NULL"));
            for (limit, inside_operator, outside_operator) in [(low, ">=", "<"), (high, "<", ">=")] {
                if let Some(limit) = limit {
                    within.push_str(&format!(" AND {key} {inside_operator} {limit}"));
                    outside.push_str(&format!(" OR {key} {outside_operator} {limit}"));
                }
            }
            Some(BoundConditions { within, outside })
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
                let values = unparenthesized(list).map(|list| split(list, ","));
                let values = values.map(|list| {
                    list.into_iter()
                        .map(|value| parse_constant(value, key_type))
                        .collect()
                });
                // If the list is not made up of supported constants, keep the values that were known before.
                self.one_of = values.unwrap_or(None).or(self.one_of.take());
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
            ">" => self.lower = Some((value, false)),
            ">=" => self.lower = Some((value, true)),
            "<" => self.upper = Some((value, false)),
            "<=" => self.upper = Some((value, true)),
            _ => {}
        }
    }
}

fn is_comparison(symbol: &str) -> bool {
    symbol.chars().all(|c| matches!(c, '<' | '>' | '='))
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
mod tests {
    use super::*;

    fn expr(sql: &str) -> Expr {
        Expr {
            sql: sql.to_owned(),
            ..Expr::default()
        }
    }

    #[test]
    fn builds_conditions_for_rows_inside_and_outside_bound() {
        for (bound, within, outside) in [
            (
                "FOR VALUES FROM (0) TO (10)",
                "\"K\" IS NOT NULL AND \"K\" >= 0 AND \"K\" < 10",
                "\"K\" IS NULL OR \"K\" < 0 OR \"K\" >= 10",
            ),
            (
                "FOR VALUES FROM (MINVALUE) TO ('a) to (b')",
                "\"K\" IS NOT NULL AND \"K\" < 'a) to (b'",
                "\"K\" IS NULL OR \"K\" >= 'a) to (b'",
            ),
            (
                "FOR VALUES IN (1, NULL)",
                "\"K\" IS NULL OR \"K\" IN (1)",
                "\"K\" IS NOT NULL AND \"K\" NOT IN (1)",
            ),
        ] {
            let rows = BoundConditions::from_bound(bound, "K").expect(bound);
            assert_eq!((rows.within.as_str(), rows.outside.as_str()), (within, outside));
        }
        for bound in [
            "DEFAULT",
            "FOR VALUES WITH (MODULUS 4, REMAINDER 1)",
            "FOR VALUES FROM (1, 2) TO (3, 4)",
        ] {
            assert_eq!(BoundConditions::from_bound(bound, "k"), None, "{bound}");
        }
        assert!(same_condition(
            "((d IS NULL) OR (d < '2024-01-01'::date))",
            "d IS NULL OR d < '2024-01-01'"
        ));
        assert!(!same_condition("k IS NULL OR k < 1", "k IS NULL OR k < 2"));
    }

    #[test]
    fn detects_implied_and_excluded_bounds() {
        let tens = "FOR VALUES FROM (0) TO (10)";
        let may = "FOR VALUES FROM ('2024-05-01') TO ('2024-06-01')";
        let list = "FOR VALUES IN ('a', 'b')";
        // Each case has a bound, a CHECK condition, and whether the condition implies and excludes the bound.
        for (bound, check, implied, excluded) in [
            (tens, "k IS NOT NULL AND k >= 0 AND k < 10", true, false),
            (tens, "((k IS NOT NULL) AND ((k >= 3) AND (k <= 9)))", true, false),
            (tens, "k IS NOT NULL AND k BETWEEN 0 AND 9", true, false),
            (tens, "k IS NOT NULL AND k IN (0, 9)", true, false),
            (tens, "k >= 0 AND k < 10", false, false),
            (tens, "k IS NOT NULL AND k >= 0 AND k <= 10", false, false),
            (tens, "k IS NOT NULL AND k > 0", false, false),
            (tens, "k IS NOT NULL AND (k >= 0 OR k < 10)", false, false),
            (tens, "k IS NOT NULL AND k + 0 >= 0 AND k < 10", false, false),
            (tens, "k < 0 AND a OR b", false, false),
            (tens, "k < 0", false, true),
            (tens, "k >= 10", false, true),
            (tens, "k <= 0", false, false),
            (tens, "k = 10", false, false),
            (
                may,
                "k IS NOT NULL AND k >= '2024-05-01'::date AND k < '2024-06-01'::date",
                true,
                false,
            ),
            (
                may,
                "k IS NOT NULL AND k >= DATE '2024-05-02' AND k < '2024-05-09'",
                true,
                false,
            ),
            (
                may,
                "k IS NOT NULL AND k >= '2024-05-01'::timestamptz AND k < '2024-06-01'::timestamptz",
                false,
                false,
            ),
            (may, "k >= '2024-06-01'", false, true),
            (may, "k < 'may'", false, false),
            (list, "k IS NOT NULL AND k = 'a'", true, false),
            (list, "k IS NOT NULL AND k IN ('b', 'a')", true, false),
            (list, "k IS NOT NULL AND k IN ('b', 'c')", false, false),
            (
                "FOR VALUES FROM (MINVALUE) TO (10)",
                "k IS NOT NULL AND k < 10",
                true,
                false,
            ),
            (
                "FOR VALUES FROM (-5) TO (MAXVALUE)",
                "k IS NOT NULL AND k > -5",
                true,
                false,
            ),
        ] {
            let parsed = Bound::parse(bound).expect(bound);
            let ty = TypeName {
                base: if bound == may {
                    "date"
                } else if bound == list {
                    "text"
                } else {
                    "int4"
                }
                .to_owned(),
                mods: Vec::new(),
                array: false,
                sql: String::new(),
            };
            let checks = [&expr(check)];
            assert_eq!(
                parsed.is_implied("k", Some(&ty), false, &checks),
                implied,
                "{bound}: {check}"
            );
            assert_eq!(
                parsed.is_excluded("k", Some(&ty), &checks),
                excluded,
                "{bound}: {check}"
            );
        }
        for bound in [
            "DEFAULT",
            "FOR VALUES WITH (MODULUS 4, REMAINDER 1)",
            "FOR VALUES FROM (1, 2) TO (3, 4)",
            "FOR VALUES IN (lower('A'))",
        ] {
            assert_eq!(Bound::parse(bound), None, "{bound}");
        }
    }
}
