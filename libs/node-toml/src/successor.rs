//! `successor.toml`, which redirects a node to the directories of the new PostgreSQL version after a major upgrade.
//!
//! When `pgctl upgrade start --replace` finishes, the agent writes this file into the old state directory. It overrides
//! `node.toml`, which the agent cannot write and which configuration management may restore.

use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// The directories of the cluster that has replaced another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    /// A subdirectory of the old state directory.
    pub state_dir: PathBuf,
    /// `None` on a witness (a member without PostgreSQL), like `bin_dir`.
    pub data_dir: Option<PathBuf>,
    pub bin_dir: Option<PathBuf>,
}

impl Successor {
    pub const FILE: &'static str = "successor.toml";

    /// Reads the file in `state_dir`. Returns `None` if there is none.
    pub fn read(state_dir: &Path) -> io::Result<Option<Successor>> {
        let path = state_dir.join(Successor::FILE);
        let text = match limits::read_to_string(&path) {
            Ok(text) => text,
            // Treat an inaccessible file as absent. An account that cannot enter the state directory may validate the
            // configuration, but cannot run an agent.
            Err(_) if !path.exists() => return Ok(None),
            Err(error) => return Err(error),
        };
        let successor: Successor =
            toml::from_str(&text).map_err(|error| io::Error::other(error.message().to_owned()))?;
        match successor.state_dir.parent() == Some(state_dir) {
            true => Ok(Some(successor)),
            false => Err(io::Error::other(
                "\"state_dir\" must be a subdirectory of this directory",
            )),
        }
    }

    /// Returns one successor for each upgrade, oldest first. A damaged file ends the chain, so that repairs remain
    /// possible. The agent must not use this function, because it would then start the old version.
    #[must_use]
    pub fn readable_chain(state_dir: &Path) -> Vec<Successor> {
        let readable = |dir: &Path| Successor::read(dir).ok().flatten();
        std::iter::successors(readable(state_dir), |last| readable(&last.state_dir)).collect()
    }
}
