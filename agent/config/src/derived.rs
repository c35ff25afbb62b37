//! Derives a modified copy of this node's `node.toml`. A major upgrade uses it to configure the second agent that it
//! starts for the new cluster.

use super::ConfigError;
use std::path::Path;
use toml::{Table, Value};

/// Rereads the file at `path`, applies `environment` and then `changes` (keyed by `section.key`), and returns the
/// result as TOML. Unlike `--dump-config`, the result includes secrets.
pub fn with_changes(
    path: &Path,
    environment: impl IntoIterator<Item = (String, String)>,
    changes: impl IntoIterator<Item = (&'static str, Value)>,
) -> Result<String, ConfigError> {
    let file = path.display().to_string();
    let unreadable = |error| ConfigError::Unreadable {
        file: file.clone(),
        error,
    };
    let text = limits::read_to_string(path).map_err(unreadable)?;
    let mut table: Table = text
        .parse()
        .map_err(|error: toml::de::Error| unreadable(std::io::Error::other(error.message().to_owned())))?;
    // A variable such as `PGCTL_LOG__LEVEL` overrides `log.level`. As in `Reader`, only lists and tables are TOML:
    // a name such as `1` is a string.
    for (name, value) in environment {
        let Some(key) = name.strip_prefix("PGCTL_").filter(|key| key.contains("__")) else {
            continue;
        };
        let structured = format!("value = {value}").parse::<Table>().ok();
        let structured = structured.and_then(|mut table| table.remove("value"));
        let structured = structured.filter(|value| value.is_array() || value.is_table());
        let key = key.to_ascii_lowercase().replace("__", ".");
        set(&mut table, &key, structured.unwrap_or(Value::String(value)));
    }
    for (key, value) in changes {
        set(&mut table, key, value);
    }
    Ok(table.to_string())
}

/// Sets the dotted `key`, and creates the tables that lead to it.
fn set(table: &mut Table, key: &str, value: Value) {
    match key.split_once('.') {
        None => {
            table.insert(key.to_owned(), value);
        }
        Some((section, rest)) => {
            let inner = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
            if let Value::Table(inner) = inner {
                set(inner, rest, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_override_environment_and_file() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(
            &file,
            "[node]\nname = \"n1\"\n[postgres.parameters]\nwork_mem = \"4MB\"\n[log]\nlevel = \"warn\"\n",
        )
        .expect("writable");
        let environment = [
            ("PGCTL_LOG__LEVEL".to_owned(), "debug,x=y".to_owned()),
            ("PGCTL_CLUSTER__NAME".to_owned(), "2026".to_owned()),
            ("PGCTL_NODE__OVERRIDES".to_owned(), "[\"hooks.run\"]".to_owned()),
            ("HOME".to_owned(), "/".to_owned()),
        ];
        let changes = [
            ("node.name", Value::from("n2")),
            ("postgres.parameters.wal_level", Value::from("logical")),
            ("peer.listen", Value::from("127.0.0.1:7433")),
        ];
        let text = with_changes(file.path(), environment, changes).expect("the result is valid TOML");
        let table: Table = text.parse().expect("it is TOML");
        assert_eq!(table["node"]["name"].as_str(), Some("n2"));
        assert_eq!(table["cluster"]["name"].as_str(), Some("2026"));
        assert_eq!(table["node"]["overrides"][0].as_str(), Some("hooks.run"));
        assert_eq!(table["log"]["level"].as_str(), Some("debug,x=y"));
        assert_eq!(table["peer"]["listen"].as_str(), Some("127.0.0.1:7433"));
        assert_eq!(table["postgres"]["parameters"]["work_mem"].as_str(), Some("4MB"));
        assert_eq!(
            table["postgres"]["parameters"]["wal_level"].as_str(),
            Some("logical")
        );
    }
}
