//! Compares the options of a repeated `pgctl init` or `pgctl join` with the `node.toml` that is already there.

use super::super::{NodeOptions, absolute, repositories, setup_error};
use super::NodeFile;
use crate::failure::Failure;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use toml::Value;

/// Fails if an option contradicts the file.
pub(super) fn check(
    file: &NodeFile,
    options: &NodeOptions,
    cluster_name: Option<&str>,
) -> Result<(), Failure> {
    let differing = differing_node_option(file, options, cluster_name);
    match differing.or_else(|| differing_repository_option(file, options)) {
        None => Ok(()),
        Some(option) => Err(setup_error(
            format!(
                "this node is already set up, and {option} differs from \"{}\"",
                file.path().display()
            ),
            "Edit that file and run \"sudo systemctl reload pgctl-agent\".",
        )),
    }
}

/// Returns whether an option was given, and the file has another value or none.
fn differs<T: PartialEq>(given: Option<T>, written: Option<T>) -> bool {
    given.is_some() && given != written
}

fn differing_node_option(
    file: &NodeFile,
    options: &NodeOptions,
    cluster_name: Option<&str>,
) -> Option<&'static str> {
    let listen = |key: &str| file.document.text(key)?.parse::<SocketAddr>().ok();
    let text_differs = |given: Option<&str>, key: &str| differs(given, file.document.text(key));
    let port_differs = |given: Option<u16>, key: &str| differs(given, listen(key).map(|it| it.port()));
    let path_differs = |given: &Option<PathBuf>, key: &str| {
        let given = given.as_deref().and_then(|path| absolute(path).ok());
        text_differs(given.map(|path| path.display().to_string()).as_deref(), key)
    };
    let initdb_options = Value::from(options.initdb_option.clone());
    let initdb_differs =
        !options.initdb_option.is_empty() && file.get("postgres.initdb_options") != Some(&initdb_options);
    let verdicts = [
        ("--cluster-name", text_differs(cluster_name, "cluster.name")),
        ("--name", text_differs(options.name.as_deref(), "node.name")),
        (
            "--address",
            differs(options.address, listen("peer.listen").map(|it| it.ip())),
        ),
        ("--witness", options.witness && !file.is_witness()),
        ("--data-dir", path_differs(&options.data_dir, "postgres.data_dir")),
        ("--bin-dir", path_differs(&options.bin_dir, "postgres.bin_dir")),
        ("--state-dir", path_differs(&options.state_dir, "node.state_dir")),
        ("--port", port_differs(options.port, "postgres.listen")),
        ("--peer-port", port_differs(options.peer_port, "peer.listen")),
        ("--http-port", port_differs(options.http_port, "http.listen")),
        ("--initdb-option", initdb_differs),
    ];
    verdicts
        .into_iter()
        .find_map(|(option, is_different)| is_different.then_some(option))
}

/// Returns an option whose value is in none of the file's repositories.
fn differing_repository_option(file: &NodeFile, options: &NodeOptions) -> Option<&'static str> {
    // A witness has no repository.
    if file.is_witness() {
        return None;
    }
    let entries = || {
        file.get(repositories::KEY)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
    };
    if let Some(location) = &options.repository {
        let mut locations = entries().filter_map(repositories::location_of);
        if !locations.any(|it| it == location.trim_end_matches('/')) {
            return Some("--repository");
        }
    }
    if let Some(path) = &options.repository_key_file {
        let mut files = entries().filter_map(|entry| entry.get("key_file")?.as_str());
        if !absolute(path).is_ok_and(|path| files.any(|it| path == Path::new(it))) {
            return Some("--repository-key-file");
        }
    }
    None
}
