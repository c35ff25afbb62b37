//! Reads typed values from `node.toml` and from `PGCTL_SECTION__KEY` environment variables, which override the file.
//!
//! A method that finds an invalid value records a problem and returns `None` or a default, so that all problems can be
//! reported together. `node_toml` merges the two sources, and `keys` lists the valid keys.

use super::keys::{self, Key};
use super::{ConfigError, Problem, closest_match};
use ::config::{Value, ValueKind};
use node_toml::Document;
use node_toml::environment::{PREFIX, parse_value, variable_name};
use std::collections::{BTreeMap, BTreeSet};

/// The origin of a value from an environment variable.
const ENVIRONMENT: &str = "the environment";

/// The supplied value of each known key, and the problems found so far.
pub(super) struct Reader {
    file: String,
    values: BTreeMap<String, Value>,
    known: Vec<Key>,
    /// The sections that are present, including empty ones.
    sections: Vec<String>,
    problems: Vec<Problem>,
}

impl Reader {
    pub(super) fn new(
        file: &str,
        text: &str,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Reader, ConfigError> {
        let mut reader = Reader {
            file: file.to_owned(),
            values: BTreeMap::new(),
            known: keys::all(),
            sections: Vec::new(),
            problems: Vec::new(),
        };
        let variables: Vec<(String, String)> = environment.into_iter().collect();
        for (name, value) in &variables {
            reader.reject_single_underscores(name, value);
        }
        let mut document = Document::parse(text).map_err(|error| ConfigError::Syntax {
            file: file.to_owned(),
            detail: redact::toml_error(&error.to_string()),
        })?;
        let overridden = document.apply_environment(variables);
        for (section, value) in document.table() {
            reader.sections.push(section.clone());
            reader.insert_value(section.clone(), with_origins(section, value, &overridden));
        }
        Ok(reader)
    }

    /// Records a problem if the variable `name` is that of a known key, but written with single underscores.
    fn reject_single_underscores(&mut self, name: &str, value: &str) {
        let Some(rest) = name.strip_prefix(PREFIX) else {
            return;
        };
        let rest = rest.to_ascii_lowercase();
        if let Some(key) = self.known.iter().find(|key| key.name.replace('.', "_") == rest) {
            self.problems.push(Problem {
                origin: "environment".to_owned(),
                key: name.to_owned(),
                value: Some(redact_input(&key.name, value)),
                text: format!(
                    "separate the section and key with two underscores: {}",
                    variable_name(&key.name)
                ),
            });
        }
    }

    /// Stores the value of a known key, and descends into tables. Records a problem for an unknown key.
    fn insert_value(&mut self, key: String, value: Value) {
        if self.known.iter().any(|known| known.name == key) && !self.has_subkeys(&key, &value) {
            let redacted = has_placeholder(&value);
            self.values.insert(key.clone(), value);
            if redacted {
                self.add_problem(
                    &key,
                    "contains the placeholder <redacted>; specify the secret instead",
                );
            }
            return;
        }
        let prefix = format!("{key}.");
        match value.kind {
            ValueKind::Table(table) if !table.is_empty() => {
                for (name, inner) in table {
                    self.insert_value(format!("{prefix}{name}"), inner);
                }
            }
            // An empty section is valid if it has known keys.
            ValueKind::Table(_) if self.known.iter().any(|known| known.name.starts_with(&prefix)) => {}
            _ => self.reject_unknown_key(&key, &value),
        }
    }

    /// Returns whether `value` is a table of separate keys. `bootstrap.timing` can be either a single value or such a
    /// table.
    fn has_subkeys(&self, key: &str, value: &Value) -> bool {
        let prefix = format!("{key}.");
        matches!(value.kind, ValueKind::Table(_))
            && self.known.iter().any(|known| known.name.starts_with(&prefix))
    }

    fn reject_unknown_key(&mut self, key: &str, value: &Value) {
        // A line that was appended to the file lands in its last section.
        let leaf = key.rsplit('.').next().unwrap_or(key);
        let names = || self.known.iter().map(|known| known.name.as_str());
        let misplaced = names().find(|name| name.rsplit('.').next() == Some(leaf));
        let text = match misplaced.or_else(|| closest_match(key, names())) {
            _ if ["retention", "compression"].contains(&leaf) => {
                "unrecognized key; it belongs in an [[archive.repositories]] entry".to_owned()
            }
            Some(near) => format!("unrecognized key; did you mean {near}?"),
            None => "unrecognized key; see docs/config.md for valid keys".to_owned(),
        };
        let origin = self.origin_of(key, value);
        self.problems.push(Problem {
            origin,
            key: key.to_owned(),
            value: None,
            text,
        });
    }

    fn origin_of(&self, key: &str, value: &Value) -> String {
        if value.origin() == Some(ENVIRONMENT) {
            variable_name(key)
        } else {
            self.file.clone()
        }
    }

    /// Returns whether `section` is present.
    pub(super) fn has_section(&self, section: &str) -> bool {
        self.sections.iter().any(|given| given == section)
    }

    /// Returns whether `key` is set.
    pub(super) fn is_set(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    /// Records that the value of `key` is invalid or missing.
    pub(super) fn add_problem(&mut self, key: &str, text: impl Into<String>) {
        let given = self.values.get(key);
        let origin = given.map_or_else(|| self.file.clone(), |value| self.origin_of(key, value));
        let value = given.map(|value| display_value(key, value));
        self.problems.push(Problem {
            origin,
            key: key.to_owned(),
            value,
            text: text.into(),
        });
    }

    /// Records that the value of `key` is invalid, quoting the valid values from the key table.
    pub(super) fn reject_value(&mut self, key: &str) {
        self.add_problem(key, format!("must be {}", self.allowed(key)));
    }

    /// The description of the valid values of `key`.
    fn allowed(&self, key: &str) -> &str {
        let known = self.known.iter().find(|known| known.name == key);
        known.map_or("", |known| &known.allowed)
    }

    /// Reads a string. Numbers and Booleans are accepted only from the environment, where every value is a string.
    pub(super) fn text(&mut self, key: &str) -> Option<String> {
        match &self.values.get(key)?.kind {
            ValueKind::String(text) => Some(text.clone()),
            _ => {
                self.reject_value(key);
                None
            }
        }
    }

    /// Reads a string, and records a problem if it is missing.
    pub(super) fn required(&mut self, key: &str) -> Option<String> {
        if !self.is_set(key) {
            let text = format!("required key is missing; specify {}", self.allowed(key));
            self.add_problem(key, text);
            return None;
        }
        self.text(key)
    }

    /// Reads a string, number or Boolean as text.
    pub(super) fn scalar(&mut self, key: &str) -> Option<String> {
        let value = self.values.get(key)?;
        let text = scalar(value);
        if text.is_none() {
            self.reject_value(key);
        }
        text
    }

    /// Reads a Boolean. The default is false.
    pub(super) fn boolean(&mut self, key: &str) -> bool {
        match self.values.get(key).map(|value| &value.kind) {
            None => false,
            Some(ValueKind::Boolean(flag)) => *flag,
            Some(ValueKind::String(text)) if text == "true" => true,
            Some(ValueKind::String(text)) if text == "false" => false,
            Some(_) => {
                self.reject_value(key);
                false
            }
        }
    }

    /// Reads a list. The default is empty.
    pub(super) fn list(&mut self, key: &str) -> Vec<Value> {
        match self.structured(key).map(|value| value.kind) {
            None => Vec::new(),
            Some(ValueKind::Array(list)) => list,
            Some(_) => {
                self.reject_value(key);
                Vec::new()
            }
        }
    }

    /// Reads a table of strings, numbers and Booleans as text. The default is empty.
    pub(super) fn table(&mut self, key: &str) -> BTreeMap<String, String> {
        let table = match self.structured(key).map(|value| value.kind) {
            None => return BTreeMap::new(),
            Some(ValueKind::Table(table)) => table,
            Some(_) => {
                self.reject_value(key);
                return BTreeMap::new();
            }
        };
        let mut texts = BTreeMap::new();
        for (name, value) in table {
            match scalar(&value) {
                Some(text) => {
                    texts.insert(name, text);
                }
                None => self.add_problem(key, format!("{name} must be a string, number or Boolean")),
            }
        }
        texts
    }

    /// Returns the value of `key` with the type that it would have in the file: `true` in a variable is a Boolean.
    pub(super) fn structured(&self, key: &str) -> Option<Value> {
        let value = self.values.get(key)?;
        if let (ValueKind::String(text), Some(ENVIRONMENT)) = (&value.kind, value.origin())
            && let Some(parsed) = parse_value(text)
        {
            return Some(convert(&parsed));
        }
        Some(value.clone())
    }

    /// Returns the problems, and the source of each supplied value.
    pub(super) fn finish(self) -> (Vec<Problem>, BTreeMap<String, String>) {
        let origins = self
            .values
            .iter()
            .map(|(key, value)| (key.clone(), self.origin_of(key, value)))
            .collect();
        (self.problems, origins)
    }
}

/// Converts the value of `key`, and marks the parts of it that come from the variables for the `overridden` keys.
fn with_origins(key: &str, value: &toml::Value, overridden: &BTreeSet<String>) -> Value {
    let kind = match value {
        toml::Value::Table(table) => {
            let fields = table.iter().map(|(name, inner)| {
                (
                    name.clone(),
                    with_origins(&format!("{key}.{name}"), inner, overridden),
                )
            });
            ValueKind::Table(fields.collect())
        }
        other => convert(other).kind,
    };
    let origin = overridden.contains(key).then(|| ENVIRONMENT.to_owned());
    Value::new(origin.as_ref(), kind)
}

/// Converts a value to the type of the `config` crate, which can deserialize numbers and Booleans from strings.
fn convert(value: &toml::Value) -> Value {
    let kind = match value {
        toml::Value::String(text) => ValueKind::String(text.clone()),
        toml::Value::Integer(number) => ValueKind::I64(*number),
        toml::Value::Float(number) => ValueKind::Float(*number),
        toml::Value::Boolean(flag) => ValueKind::Boolean(*flag),
        toml::Value::Datetime(time) => ValueKind::String(time.to_string()),
        toml::Value::Array(items) => ValueKind::Array(items.iter().map(convert).collect()),
        toml::Value::Table(table) => {
            let fields = table.iter().map(|(name, inner)| (name.clone(), convert(inner)));
            ValueKind::Table(fields.collect())
        }
    };
    Value::new(None, kind)
}

/// Converts a scalar to text. Returns `None` for a list or table.
pub(super) fn scalar(value: &Value) -> Option<String> {
    match &value.kind {
        ValueKind::String(text) => Some(text.clone()),
        ValueKind::Boolean(flag) => Some(if *flag { "on" } else { "off" }.to_owned()),
        ValueKind::I64(number) => Some(number.to_string()),
        ValueKind::I128(number) => Some(number.to_string()),
        ValueKind::U64(number) => Some(number.to_string()),
        ValueKind::U128(number) => Some(number.to_string()),
        ValueKind::Float(number) => Some(number.to_string()),
        ValueKind::Nil | ValueKind::Table(_) | ValueKind::Array(_) => None,
    }
}

/// Whether the value contains the mask that `--dump-config` prints in place of a secret.
fn has_placeholder(value: &Value) -> bool {
    match &value.kind {
        ValueKind::String(text) => redact::has_placeholder(text),
        ValueKind::Array(items) => items.iter().any(has_placeholder),
        ValueKind::Table(fields) => fields.values().any(has_placeholder),
        _ => false,
    }
}

/// Removes secrets from a value that an error message quotes. The secret in an invalid connection string or command
/// cannot be located, so those values are hidden entirely.
fn redact_input(key: &str, text: &str) -> String {
    match key {
        "cluster.follows"
        | "poolers.pgbouncer"
        | "hooks.run"
        | "fencing.devices"
        | "archive.repositories"
        | "postgres.parameters" => redact::MASK.to_owned(),
        _ => redact::text(text),
    }
}

fn display_value(key: &str, value: &Value) -> String {
    match &value.kind {
        ValueKind::String(text) => format!("{:?}", redact_input(key, text)),
        ValueKind::Array(_) => "[...]".to_owned(),
        ValueKind::Table(_) => "{...}".to_owned(),
        _ => value.to_string(),
    }
}
