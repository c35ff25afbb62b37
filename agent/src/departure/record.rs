//! The file that marks a node as having left pgctl, and holds what remains to be done.

use agent_core::cluster::Departure;
use agent_core::time::WallTime;
use agent_postgres::PlainServer;
use anyhow::Context;
use proto::control::DepartureStatus;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

#[derive(Clone, Serialize, Deserialize)]
pub struct Record {
    pub status: DepartureStatus,
    pub work: Work,
    /// The data directory that remains in use. `pgctl init` and `pgctl join` adopt it again.
    pub data_dir: Option<PathBuf>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Work {
    /// The server keeps its role. The cluster began to leave at `since`.
    Convert { plain: PlainServer, since: WallTime },
    /// The server, if there is one, stops, and its data directory is renamed.
    SetAside,
}

impl Record {
    /// Returns the record, if the node has left.
    ///
    /// # Errors
    /// Fails if it is unreadable, because the node must then not be managed again.
    pub fn read(state_dir: &Path) -> anyhow::Result<Option<Record>> {
        let path = state_dir.join(Departure::FILE);
        if !path.exists() {
            return Ok(None);
        }
        let read = || anyhow::Ok(Some(serde_json::from_slice(&limits::read(&path)?)?));
        read().with_context(|| format!("could not read file \"{}\"", path.display()))
    }

    pub(crate) fn write(&self, state_dir: &Path) -> io::Result<()> {
        agent_ports::durable::replace(&state_dir.join(Departure::FILE), &serde_json::to_vec(self)?)
    }
}
