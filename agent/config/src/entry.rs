//! Helpers for reading one entry of an array of tables in `node.toml`, such as a hook or a fence device (a means of
//! powering off a node), and the errors for such entries.
//!
//! Invariant: an error never contains a value that could be a secret.

use super::closest_match;
use super::reader::{Reader, scalar};
use ::config::{Map, Value, ValueKind};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use units::{Unit, ValueError};

/// The fields of an entry, by name.
pub(super) type Table = BTreeMap<String, Value>;

/// The reason why an entry is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum EntryError {
    #[error("must be a table such as {example}")]
    NotATable { example: &'static str },
    #[error("unrecognized field {name:?}{}", suggestion(*closest))]
    UnknownField {
        name: String,
        closest: Option<&'static str>,
    },
    #[error("unrecognized event \"{name}\"{}", suggestion(*closest))]
    UnknownEvent {
        name: String,
        closest: Option<&'static str>,
    },
    #[error("node is missing; specify the node that this device powers off")]
    MissingNode,
    #[error("http.{0} is missing")]
    MissingUrl(&'static str),
    #[error("{field} must be {expected}")]
    Invalid { field: String, expected: &'static str },
    #[error("{field} must be {min} to {max} seconds")]
    SecondsOutOfRange { field: &'static str, min: u64, max: u64 },
    #[error("{field} must be a number, 1 to {max}")]
    NumberOutOfRange { field: &'static str, max: i64 },
    #[error("{field}: {source}")]
    InvalidDuration { field: &'static str, source: ValueError },
    #[error("{field}: {program:?} must be an absolute path")]
    RelativeProgram { field: &'static str, program: String },
    #[error("command must begin with a program")]
    MissingProgram,
    #[error("specify exactly one of agent, command and http")]
    AmbiguousMethod,
    #[error("options apply only to a fence agent; {instead}")]
    MisplacedOptions { instead: &'static str },
    #[error("http.ca_file requires https:// in url and status_url")]
    CaFileWithoutTls,
}

impl EntryError {
    /// Returns the error for a `field` whose value is not what `expected` describes.
    pub(super) fn invalid(field: impl Into<String>, expected: &'static str) -> EntryError {
        EntryError::Invalid {
            field: field.into(),
            expected,
        }
    }
}

fn suggestion(closest: Option<&str>) -> String {
    closest
        .map(|name| format!("; did you mean {name}?"))
        .unwrap_or_default()
}

/// Reads an optional field that must be a nonempty string on one line.
pub(super) fn text(fields: &Table, key: &str) -> Result<Option<String>, EntryError> {
    match fields.get(key).map(|value| &value.kind) {
        None => Ok(None),
        Some(ValueKind::String(text)) if !text.is_empty() && !text.contains(['\n', '\0']) => {
            Ok(Some(text.clone()))
        }
        Some(_) => Err(EntryError::invalid(key, "a nonempty single-line string")),
    }
}

/// A duration in seconds, given as a number or as a string with a unit.
pub(super) fn seconds(
    fields: &Table,
    key: &'static str,
    min: u64,
    max: u64,
) -> Result<Option<u64>, EntryError> {
    let Some(value) = fields.get(key) else {
        return Ok(None);
    };
    match Unit::Seconds.parse(&scalar(value).unwrap_or_default()) {
        Ok(count) if (min..=max).contains(&count) => Ok(Some(count)),
        Ok(_) => Err(EntryError::SecondsOutOfRange { field: key, min, max }),
        Err(source) => Err(EntryError::InvalidDuration { field: key, source }),
    }
}

/// Returns `program` as a path, and fails unless it is absolute. `key` names the field in the error.
pub(super) fn absolute(key: &'static str, program: &str) -> Result<PathBuf, EntryError> {
    let path = PathBuf::from(program);
    if path.is_absolute() {
        Ok(path)
    } else {
        Err(EntryError::RelativeProgram {
            field: key,
            program: program.to_owned(),
        })
    }
}

/// Returns an entry's fields. Fails for the first one, in alphabetical order, that is not `allowed`.
pub(super) fn known_fields(
    given: &Map<String, Value>,
    allowed: &[&'static str],
) -> Result<Table, EntryError> {
    let fields: Table = given.clone().into_iter().collect();
    match fields.keys().find(|field| !allowed.contains(&field.as_str())) {
        None => Ok(fields),
        Some(field) => Err(EntryError::UnknownField {
            name: field.clone(),
            closest: closest_match(field, allowed.iter().copied()),
        }),
    }
}

/// Parses each entry of the list `key`. Records a problem in `reader` for each invalid one.
pub(super) fn entries<T>(
    reader: &mut Reader,
    key: &str,
    parse: fn(&Value) -> Result<T, EntryError>,
) -> Vec<T> {
    let mut valid = Vec::new();
    for (index, entry) in reader.list(key).iter().enumerate() {
        match parse(entry) {
            Ok(parsed) => valid.push(parsed),
            Err(error) => reader.add_problem(key, format!("entry {}: {error}", index + 1)),
        }
    }
    valid
}

/// Formats an entry's fields for `--dump-config`.
pub(super) fn table_to_toml(fields: Vec<(&str, toml::Value)>) -> toml::Value {
    let fields = fields.into_iter().map(|(key, value)| (key.to_owned(), value));
    toml::Value::Table(fields.collect())
}

/// Formats the field `command` for `--dump-config`.
pub(super) fn command_to_toml(program: &Path, arguments: &[String]) -> toml::Value {
    [&[program.display().to_string()], arguments].concat().into()
}
