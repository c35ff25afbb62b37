//! Reads the operator's configuration of an existing server that is to be adopted, wherever its main file is.

use crate::{SettingLine, server_lines, setting_lines};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Debian's packages keep `postgresql.conf` in `VERSION/NAME` below this directory.
pub const DEBIAN_CONFIG_DIR: &str = "/etc/postgresql";
const MAIN_FILE: &str = "postgresql.conf";
/// The next agent overwrites this file. In a restored copy, it has temporary values such as a free port.
const AGENT_FILE: &str = "pgctl.conf";

/// Returns the values that the operator's files give the server of `data_dir`. If that has no `postgresql.conf`, the
/// one in `external_dir` is used.
#[must_use]
pub fn operator_settings(data_dir: &Path, external_dir: &Path) -> BTreeMap<String, String> {
    let mut lines = Vec::new();
    if !data_dir.join(MAIN_FILE).exists() {
        lines = external_lines(data_dir, external_dir);
    }
    lines.extend(server_lines(data_dir));
    operator_values(lines)
}

/// Returns the port that the operator's files set. The external configuration counts even if `data_dir` has its own,
/// because the server may have been started with either.
#[must_use]
pub fn existing_port(data_dir: &Path, external_dir: &Path) -> Option<u16> {
    let lines = [external_lines(data_dir, external_dir), server_lines(data_dir)].concat();
    pg_formats::parse_integer(operator_values(lines).get("port")?)
}

/// Finds the `VERSION/NAME/postgresql.conf` below `external_dir` whose `data_directory` is `data_dir`.
#[must_use]
pub fn find_external_file(data_dir: &Path, external_dir: &Path) -> Option<PathBuf> {
    let wanted = data_dir.canonicalize().ok()?;
    let clusters = entries(external_dir)
        .into_iter()
        .flat_map(|version| entries(&version));
    clusters.map(|cluster| cluster.join(MAIN_FILE)).find(|file| {
        let settings = operator_values(setting_lines(file));
        let named = settings.get("data_directory");
        named.is_some_and(|named| Path::new(named).canonicalize().is_ok_and(|named| named == wanted))
    })
}

fn external_lines(data_dir: &Path, external_dir: &Path) -> Vec<SettingLine> {
    find_external_file(data_dir, external_dir).map_or_else(Vec::new, |file| setting_lines(&file))
}

fn operator_values(lines: Vec<SettingLine>) -> BTreeMap<String, String> {
    let own = lines.into_iter().filter(|line| !line.file.ends_with(AGENT_FILE));
    own.map(|line| (line.name, line.value)).collect()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(path: PathBuf, text: &str) {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    #[test]
    fn the_port_can_come_from_any_file_but_the_agents() {
        let dir = tempfile::tempdir().unwrap();
        let (data, external) = (dir.path().join("data"), dir.path().join("etc"));
        put(
            data.join(MAIN_FILE),
            "#port = 1\ninclude_dir 'conf.d'\ninclude 'pgctl.conf'\n",
        );
        put(data.join(AGENT_FILE), "port = 2\n");
        assert_eq!(existing_port(&data, &external), None);
        put(data.join("conf.d/port.conf"), "Port = 5440 # moved\n");
        assert_eq!(existing_port(&data, &external), Some(5440));
        put(data.join("postgresql.auto.conf"), "port = '5441'\n");
        assert_eq!(existing_port(&data, &external), Some(5441));
    }

    #[test]
    fn an_external_configuration_is_found_by_its_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let (data, external) = (dir.path().join("data"), dir.path().join("etc"));
        put(data.join("postgresql.auto.conf"), "archive_mode = 'on'\n");
        put(
            external.join("15/data/postgresql.conf"),
            "data_directory = '/'\nport = 1\n",
        );
        let main = format!(
            "data_directory = '{}'\nport = 2\ninclude_dir 'conf.d'\n",
            data.display()
        );
        put(external.join("15/shop/postgresql.conf"), &main);
        put(
            external.join("15/shop/conf.d/a.conf"),
            "port = 5440\narchive_mode = off\n",
        );
        assert_eq!(existing_port(&data, &external), Some(5440));
        let settings = operator_settings(&data, &external);
        assert_eq!(
            (settings["port"].as_str(), settings["archive_mode"].as_str()),
            ("5440", "on")
        );
    }
}
