//! The environment variables that override keys: `PGCTL_NODE__NAME` sets `node.name`.

use toml::{Table, Value};

pub const PREFIX: &str = "PGCTL_";

/// Returns the process's environment variables, skipping those that are not UTF-8.
pub fn of_process() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Returns the variable that overrides `key`.
#[must_use]
pub fn variable_name(key: &str) -> String {
    format!("{PREFIX}{}", key.replace('.', "__").to_ascii_uppercase())
}

/// Returns the key that the variable `name` overrides, if it has the form of an override.
pub(crate) fn key_of(name: &str) -> Option<String> {
    let rest = name.strip_prefix(PREFIX).filter(|rest| rest.contains("__"))?;
    Some(rest.to_lowercase().replace("__", "."))
}

/// Parses a variable's text as a TOML value.
#[must_use]
pub fn parse_value(text: &str) -> Option<Value> {
    let mut table: Table = format!("value = {text}").parse().ok()?;
    table.remove("value")
}

/// Converts the text of the variable for `key`. Only lists and tables are TOML: a name such as `1` is a string. So is
/// every entry of a table, such as a PostgreSQL parameter.
pub(crate) fn value_of(key: &str, text: String) -> Value {
    let is_entry = key.matches('.').count() > 1;
    match parse_value(&text) {
        Some(value @ (Value::Array(_) | Value::Table(_))) if !is_entry => value,
        _ => Value::String(text),
    }
}
