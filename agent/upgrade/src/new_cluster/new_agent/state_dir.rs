//! Prepares the state directory of the new cluster's agent, before that agent starts in a major upgrade.

use super::{CONFIG_FILE, OWNER_FILE};
use crate::new_cluster::error::NewAgentError;
use crate::new_cluster::node_file::NodeFile;
use agent_core::cluster::{ClusterState, Upgrade};
use agent_ports::durable;
use agent_postgres::find_binaries;
use std::io;
use std::path::{Path, PathBuf};

/// Checks the new cluster's directories, and writes the new agent's files. Returns its state directory. This accesses
/// files and runs binaries, so it needs a blocking thread.
pub(super) fn prepare_state_dir(
    node_file: &NodeFile,
    state: &ClusterState,
    upgrade: &Upgrade,
) -> Result<PathBuf, NewAgentError> {
    let bin_dir = match node_file.config.postgres {
        Some(_) => Some(find_binaries(
            upgrade.bin_dir.as_deref().map(Path::new),
            upgrade.to,
        )?),
        None => None,
    };
    let config_text = node_file.new_agent_config(state, upgrade, bin_dir.as_deref())?;
    let paths = node_file.paths(upgrade.to);
    // Refuse to adopt files that no upgrade has created, because an abort would delete them.
    if let Some(path) = paths.foreign_files().first() {
        return Err(NewAgentError::ForeignFile { path: path.clone() });
    }
    // An upgrade that already has data here must continue, even if an earlier release chose the volume.
    if paths.owner().is_none() {
        node_file.check_volume(upgrade.to)?;
    }
    let dir = paths.state_dir;
    write_state_dir(&dir, &upgrade.id.0, &config_text)
        .and_then(|()| node_file.write_predecessor_info(state, upgrade))
        .map_err(|error| NewAgentError::file(&dir, error))?;
    Ok(dir)
}

/// Creates the new agent's state directory, marks it as owned by this upgrade, and writes the configuration. Fails if
/// another upgrade owns the directory.
fn write_state_dir(dir: &Path, upgrade_id: &str, config_text: &str) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)?;
    // The new agent has not seen the node's volumes yet. Its state directory is inside this agent's.
    if let Some(parent) = dir.parent() {
        mounts::Record::in_state_dir(parent).copy_to(&mounts::Record::in_state_dir(dir))?;
    }
    let owner_file = dir.join(OWNER_FILE);
    match std::fs::read_to_string(&owner_file) {
        Ok(owner) if owner == upgrade_id => {}
        Ok(_) => {
            return Err(io::Error::other(
                "the state of an earlier upgrade still exists; the agent removes it after learning that the upgrade was aborted",
            ));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            durable::replace(&owner_file, upgrade_id.as_bytes())?
        }
        Err(error) => return Err(error),
    }
    durable::replace(&dir.join(CONFIG_FILE), config_text.as_bytes())
}
