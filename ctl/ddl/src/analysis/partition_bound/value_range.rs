//! Reduces a table's CHECK constraints to the values that they allow in its partition key column.
//!
//! Only AND-ed comparisons of that column with constants are understood. Ignoring any other condition only widens the
//! range, so each answer errs on the side of "not proven".

use super::tokens::{split, unparenthesized};
use super::value::{Value, parse_constant, parse_constant_list};
use crate::model::{Expr, TypeName};
use crate::parse::{SqlToken, SqlTokenKind, with_tokens};
use std::cmp::Ordering;

/// The values that a set of conditions allows in the key column.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct ValueRange {
    pub not_null: bool,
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

impl ValueRange {
    /// Returns the values that `checks` allow in the column `key`.
    pub(super) fn from_checks(key: &str, key_type: Option<&TypeName>, checks: &[&Expr]) -> ValueRange {
        let mut range = ValueRange::default();
        for check in checks {
            // A condition that cannot be parsed proves nothing.
            let _ = with_tokens("SELECT ", &check.sql, |tokens| {
                range.add_condition(tokens, key, key_type)
            });
        }
        range
    }

    pub(super) fn all_at_least(&self, limit: &Value) -> bool {
        self.starts_at_or_above(limit) || self.lists_only(|value| value.compares(Ordering::is_ge, limit))
    }

    pub(super) fn all_below(&self, limit: &Value) -> bool {
        self.ends_below(limit) || self.lists_only(|value| value.compares(Ordering::is_lt, limit))
    }

    pub(super) fn starts_at_or_above(&self, limit: &Value) -> bool {
        self.lower
            .as_ref()
            .is_some_and(|lower| lower.compares(Ordering::is_ge, limit))
    }

    pub(super) fn ends_below(&self, limit: &Value) -> bool {
        match &self.upper {
            Some(UpperLimit::Inclusive(upper)) => upper.compares(Ordering::is_lt, limit),
            Some(UpperLimit::Exclusive(upper)) => upper.compares(Ordering::is_le, limit),
            None => false,
        }
    }

    /// Returns whether the allowed values are a list, and all of them pass `test`.
    pub(super) fn lists_only(&self, test: impl Fn(&Value) -> bool) -> bool {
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
        if let [column, predicate @ ..] = condition
            && is_key(column, key)
        {
            self.add_predicate(predicate, key_type);
        }
    }

    /// Narrows the range by what follows the key column in a condition, such as `IN (1, 2)` or `>= 10`.
    fn add_predicate(&mut self, predicate: &[SqlToken<'_>], key_type: Option<&TypeName>) {
        match predicate {
            [keyword, limits @ ..] if keyword.is("between") => {
                if let [low, high] = split(limits, "and")[..] {
                    self.add_comparison(">=", parse_constant(low, key_type));
                    self.add_comparison("<=", parse_constant(high, key_type));
                }
            }
            [is, not, null] if is.is("is") && not.is("not") && null.is("null") => self.not_null = true,
            [keyword, list @ ..] if keyword.is("in") => {
                if let Some(values) = parse_constant_list(list, key_type) {
                    self.one_of = Some(values);
                }
            }
            _ => {
                // An operator such as `<=` may consist of several tokens.
                let symbols: Vec<&str> = predicate
                    .iter()
                    .take_while(|token| token.kind == SqlTokenKind::Symbol && is_comparison(token.text))
                    .map(|token| token.text)
                    .collect();
                let operand = parse_constant(&predicate[symbols.len()..], key_type);
                self.add_comparison(&symbols.concat(), operand);
            }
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

fn is_key(token: &SqlToken<'_>, key: &str) -> bool {
    token.is_name() && token.folded == key
}
