//! Parses and compares the constants in a partition bound or a CHECK condition.

use super::tokens::{split, unparenthesized};
use crate::model::TypeName;
use crate::parse::{SqlToken, SqlTokenKind};
use std::cmp::Ordering;

/// A constant in a bound or condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::analysis) enum Value {
    Number(i128),
    Text(String),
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
    pub(super) fn compares(&self, test: fn(Ordering) -> bool, other: &Value) -> bool {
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

pub(super) fn parse_constant_list(
    tokens: &[SqlToken<'_>],
    key_type: Option<&TypeName>,
) -> Option<Vec<Value>> {
    let elements = split(unparenthesized(tokens)?, ",");
    elements
        .into_iter()
        .map(|element| parse_constant(element, key_type))
        .collect()
}

/// Parses a constant. Returns `None` if the tokens are not a constant, or are cast to a type other than the key's.
pub(super) fn parse_constant(tokens: &[SqlToken<'_>], key_type: Option<&TypeName>) -> Option<Value> {
    if let Some(inner) = unparenthesized(tokens) {
        return parse_constant(inner, key_type);
    }
    let (literal, cast) = split_cast(tokens);
    if let Some(key_type) = key_type
        && !cast.is_empty()
        && TypeName::canonical(&cast.to_ascii_lowercase()) != key_type.base
    {
        return None;
    }
    parse_literal(literal)
}

/// Splits `value::type` or `type 'value'` into the value and the type's name, which is empty if there is no cast.
fn split_cast<'w, 'a>(tokens: &'w [SqlToken<'a>]) -> (&'w [SqlToken<'a>], String) {
    let colons = tokens.iter().position(|token| token.text.starts_with(':'));
    let (value, cast) = tokens.split_at(colons.unwrap_or(tokens.len()));
    if let [ty, string] = value
        && ty.is_name()
        && string.kind == SqlTokenKind::String
    {
        return (std::slice::from_ref(string), ty.text.to_owned());
    }
    let type_words: Vec<&str> = cast
        .iter()
        .map(|token| token.text.trim_matches(':'))
        .filter(|text| !text.is_empty())
        .collect();
    (value, type_words.join(" "))
}

/// Parses an integer or a quoted string.
fn parse_literal(value: &[SqlToken<'_>]) -> Option<Value> {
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
