//! Keeps `pgctl init` and `pgctl join` from setting up a node below a volume that is not mounted.

use super::node_file::NodeFile;
use super::setup_error;
use crate::failure::Failure;
use mounts::Record;
use std::path::Path;

const STATE_DIR: &str = "node.state_dir";

fn directory<'a>(file: &'a NodeFile, key: &str) -> Option<&'a Path> {
    file.get(key)?.as_str().map(Path::new)
}

/// Fails unless the volume of `dir` is mounted. `config` is the path of the node configuration file.
pub(super) fn require(config: &Path, dir: &Path) -> Result<(), Failure> {
    Record::next_to_config(config).register();
    mounts::require_mounted(dir).map_err(|error| {
        setup_error(
            format!("cannot use directory \"{}\": {error}", dir.display()),
            "Then repeat the command.",
        )
    })
}

/// Checks the directories of a node that is already configured.
pub(super) fn require_all(file: &NodeFile) -> Result<(), Failure> {
    if let Some(state_dir) = directory(file, STATE_DIR) {
        Record::in_state_dir(state_dir).register();
    }
    [STATE_DIR, "postgres.data_dir", "postgres.wal_dir"]
        .into_iter()
        .filter_map(|key| directory(file, key))
        .try_for_each(|dir| require(file.path(), dir))
}

/// Records the volume of the state directory. The agent cannot, if its systemd unit makes `/etc` read-only.
pub(super) fn record(file: &NodeFile) {
    let state_dir = Vec::from_iter(directory(file, STATE_DIR).map(Path::to_owned));
    if let Err(error) = Record::next_to_config(file.path()).add_volumes_of(&state_dir) {
        eprintln!("warning: {error}");
    }
}
