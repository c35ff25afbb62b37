//! Checks that a new node's server could start, before the node is registered and counts as a voter.

use super::node_file::NodeFile;
use super::setup_error;
use crate::failure::Failure;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

const LIBRARIES: &str = "postgres.parameters.shared_preload_libraries";

/// `settings` are those of the cluster to join.
pub(super) fn check(file: &NodeFile, settings: &BTreeMap<String, String>) -> Result<(), Failure> {
    let text = |key: &str| file.get(key).and_then(toml::Value::as_str);
    let Some((data_dir, bin_dir)) = text("postgres.data_dir").zip(text("postgres.bin_dir")) else {
        return Ok(());
    };
    check_parents_are_searchable(Path::new(data_dir))?;
    for name in preloaded_libraries(file, settings) {
        check_library_is_installed(Path::new(bin_dir), name)?;
    }
    Ok(())
}

/// Fails if the server's user cannot enter a directory above `data_dir`. The agent creates the missing directories.
fn check_parents_are_searchable(data_dir: &Path) -> Result<(), Failure> {
    let is_denied = |dir: &&Path| {
        let entered = os_account::scope(|| std::fs::metadata(dir.join(".")));
        entered.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
    };
    // The topmost such directory is the cause.
    if let Some(dir) = data_dir.ancestors().skip(1).filter(is_denied).last() {
        let dir = dir.to_string_lossy();
        return Err(setup_error(
            format!("the server's user has no search permission on directory \"{dir}\""),
            &format!(
                "Choose another --data-dir, or run \"chmod o+x {}\".",
                pg_quote::shell_word(&dir)
            ),
        ));
    }
    Ok(())
}

/// Returns a PostgreSQL parameter from `node.toml`.
fn node_parameter<'a>(file: &'a NodeFile, name: &str) -> Option<&'a str> {
    file.get("postgres.parameters")?.get(name)?.as_str()
}

/// Returns the names in `shared_preload_libraries` that PostgreSQL would load from its own library directory.
fn preloaded_libraries<'a>(file: &'a NodeFile, settings: &'a BTreeMap<String, String>) -> Vec<&'a str> {
    let has_library_path = node_parameter(file, "dynamic_library_path").is_some()
        || settings.keys().any(|key| key.ends_with("library_path"));
    if has_library_path {
        return Vec::new();
    }
    let of_cluster = settings.get(LIBRARIES).map(String::as_str);
    let list = node_parameter(file, "shared_preload_libraries")
        .or(of_cluster)
        .unwrap_or_default();
    // A name with a directory or an extension is left to the agent's takeover checks.
    list.split(',')
        .map(|name| name.trim().trim_matches('"'))
        .filter(|name| !name.is_empty() && !name.contains(['/', '.']))
        .collect()
}

/// Passes if `pg_config` is missing, which leaves the library to the agent's takeover checks.
fn check_library_is_installed(bin_dir: &Path, name: &str) -> Result<(), Failure> {
    let Ok(output) = Command::new(bin_dir.join("pg_config"))
        .arg("--pkglibdir")
        .output()
    else {
        return Ok(());
    };
    let stdout = String::from_utf8_lossy(&output.stdout);
    let dir = stdout.trim();
    if Path::new(dir).is_dir() && !Path::new(dir).join(format!("{name}.so")).exists() {
        return Err(setup_error(
            format!("the cluster preloads library \"{name}\", which is not in \"{dir}\""),
            "Install its package on this machine, and repeat the command.",
        ));
    }
    Ok(())
}
