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
    // The agent creates the missing directories.
    let is_closed = |dir: &&Path| {
        let entered = os_account::scope(|| std::fs::metadata(dir.join(".")));
        entered.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
    };
    if let Some(dir) = Path::new(data_dir).ancestors().skip(1).filter(is_closed).last() {
        let dir = dir.to_string_lossy();
        return Err(setup_error(
            format!("the server's user has no search permission on directory \"{dir}\""),
            &format!(
                "Choose another --data-dir, or run \"chmod o+x {}\".",
                pg_quote::shell_word(&dir)
            ),
        ));
    }
    let local = |name| file.get("postgres.parameters")?.get(name)?.as_str();
    let has_path =
        local("dynamic_library_path").is_some() || settings.keys().any(|it| it.ends_with("library_path"));
    let libraries = local("shared_preload_libraries").or(settings.get(LIBRARIES).map(String::as_str));
    let names = libraries.filter(|_| !has_path).unwrap_or_default().split(',');
    // A name with a directory or an extension is left to the agent's takeover checks, as is a missing `pg_config`.
    for name in names
        .map(|it| it.trim().trim_matches('"'))
        .filter(|it| !it.is_empty() && !it.contains(['/', '.']))
    {
        let output = Command::new(Path::new(bin_dir).join("pg_config"))
            .arg("--pkglibdir")
            .output();
        let dir = String::from_utf8_lossy(&output.map(|it| it.stdout).unwrap_or_default())
            .trim()
            .to_owned();
        if Path::new(&dir).is_dir() && !Path::new(&dir).join(format!("{name}.so")).exists() {
            return Err(setup_error(
                format!("the cluster preloads library \"{name}\", which is not in \"{dir}\""),
                "Install its package on this machine, and repeat the command.",
            ));
        }
    }
    Ok(())
}
