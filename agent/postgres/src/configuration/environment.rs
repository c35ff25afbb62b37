//! Reads the file that `postgres.environment_file` in `node.toml` names. It contains `NAME=VALUE` lines with
//! environment variables for archive and restore commands. They can hold secrets, so no message quotes the file's
//! contents.

use crate::PgError;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

/// Prefixes that begin with `PG` but belong to backup tools, not to libpq or the server.
const TOOL_PREFIXES: [&str; 2] = ["PGBACKREST_", "PGPROBACKUP_"];

/// Additional variables for the processes that run `archive_command` or `restore_command`.
#[derive(Clone, Default)]
pub struct Environment(BTreeMap<String, String>);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum InvalidLine {
    #[error("line {0} does not have the form NAME=VALUE")]
    Syntax(usize),
    #[error("line {0} sets a PG* variable, which would affect replication; set it in the command instead")]
    Reserved(usize),
}

impl Environment {
    pub fn read(path: Option<&Path>) -> Result<Environment, PgError> {
        let Some(path) = path else {
            return Ok(Environment::default());
        };
        // The server's OS user receives the values, so that user must not be able to make root read another file. Read
        // as root only if nobody else can modify the path.
        let text = if os_account::only_root_can_modify(path) {
            limits::read_to_string(path)
        } else {
            os_account::read_to_string(path)
        };
        let text = text.map_err(PgError::file("read", path))?;
        parse(&text).map_err(|error| PgError::Setting {
            name: "environment_file".to_owned(),
            why: format!("in file \"{}\", {error}", path.display()),
        })
    }

    pub fn variables(&self) -> &BTreeMap<String, String> {
        &self.0
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").finish_non_exhaustive()
    }
}

fn parse(text: &str) -> Result<Environment, InvalidLine> {
    let mut variables = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = assignment(line).ok_or(InvalidLine::Syntax(number))?;
        if name.starts_with("PG") && !TOOL_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            return Err(InvalidLine::Reserved(number));
        }
        variables.insert(name.to_owned(), value.to_owned());
    }
    Ok(Environment(variables))
}

/// Splits `NAME=VALUE` and removes the quotes around the value. Returns `None` if the line is invalid.
fn assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    let (name, value) = (name.trim(), value.trim());
    let value = match value.chars().next() {
        Some(quote @ ('"' | '\'')) => value.strip_prefix(quote)?.strip_suffix(quote)?,
        _ => value,
    };
    let valid = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !value.contains('\0');
    valid.then_some((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_literal_and_hidden_from_debug_output() {
        let parsed = parse("# keys\n\nKEY=secret$x==\r\nPGBACKREST_STANZA = 'a b'\n").expect("valid");
        assert_eq!(parsed.variables()["KEY"], "secret$x==");
        assert_eq!(parsed.variables()["PGBACKREST_STANZA"], "a b");
        assert!(!format!("{parsed:?}").contains("secret"));
    }

    #[test]
    fn invalid_lines_are_reported_by_number() {
        for line in ["secret", "=x", "1A=x", "export A=x", "A=\"x", "A=\0"] {
            assert_eq!(parse(line).err(), Some(InvalidLine::Syntax(1)), "{line}");
        }
        assert_eq!(parse("A=1\nPGPASSWORD=x").err(), Some(InvalidLine::Reserved(2)));
    }
}
