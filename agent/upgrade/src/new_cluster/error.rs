//! The errors of supervising the second agent that a major upgrade runs on each node for the new cluster. The
//! supervisor logs each error and tries again a second later.

use crate::error::{PortOffsetError, UpgradeError};
use agent_config::ConfigError;
use agent_ports::ProposeError;
use agent_postgres::{KillFailed, PgError};
use nix::errno::Errno;
use std::io;
use std::path::{Path, PathBuf};
use tokio::task::JoinError;

/// Why the new cluster's agent on this node could not be started, stopped or removed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NewAgentError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    PortOffset(#[from] PortOffsetError),
    #[error("\"{path}\" exists, but does not belong to this upgrade; move it away")]
    ForeignFile { path: String },
    #[error(transparent)]
    Volume(#[from] crate::plan::directories::VolumeError),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// The agent's process could not be started or waited for.
    #[error(transparent)]
    Process(io::Error),
    #[error(transparent)]
    Kill(#[from] KillFailed),
    #[error("could not stop forwarding the ports: {0}")]
    StopForwarding(#[source] Errno),
    /// The replacement of the old agent could not be recorded.
    #[error(transparent)]
    RecordMove(UpgradeError),
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl NewAgentError {
    pub fn file(path: &Path, source: io::Error) -> NewAgentError {
        let path = path.to_owned();
        NewAgentError::File { path, source }
    }
}
