//! Derives a modified copy of this node's `node.toml`. A major upgrade uses it to configure the second agent that it
//! starts for the new cluster.

use super::ConfigError;
use node_toml::Document;
use std::path::Path;
use toml::Value;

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
    let mut document = Document::parse(&text)
        .map_err(|error| unreadable(std::io::Error::other(error.message().to_owned())))?;
    document.apply_environment(environment);
    for (key, value) in changes {
        document.set(key, value);
    }
    Ok(document.table().to_string())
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
        let table: toml::Table = text.parse().expect("it is TOML");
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
