//! What a node keeps on disk: its votes and its log, and one snapshot of the replicated state.
//!
//! It must never forget what it has acknowledged, for a voter that forgets may elect two leaders. Therefore:
//!
//! * **S-1** One durable write is one frame: length, checksums, one [`Batch`](proto::peer::Batch). It is appended and
//!   `fdatasync`ed before anything in it is acknowledged.
//! * **S-2** A frame that a crash has torn can only be the last one, and is recognised by what a crash leaves behind:
//!   the file ends inside it, or a disk sector of it was never written and reads as zeros. It is cut off, for nobody
//!   was told of it.
//! * **S-3** Every other damage makes the node refuse to start ([`OpenError::Damaged`]): what is damaged was
//!   acknowledged. Its peers have it all, so the way back is to join them anew.
//! * **S-4** After a failed write or `fdatasync` the store is dead until the agent restarts: the kernel may have
//!   dropped the very pages whose writing failed, and would call a second `fdatasync` a success.
//! * **S-5** Whole files are replaced by writing another, syncing it, renaming it and syncing the directory.
//! * **S-6** The commit index is durable before its entries are applied, so a restart never returns to an older state.
//!
//! All writing happens on one thread of its own, in order; nothing else in the agent waits for a disk because of it.

mod content;
mod directory;
mod frame;
mod log_store;
mod snapshot_file;
mod worker;

pub use content::LogContent;
pub(super) use directory::read as read_file;
pub use directory::{AppendFile, Directory, StateDir};
pub use log_store::LogStore;
pub use worker::{DiskHealth, DiskJobs, DiskWorker};

use super::too_old::TooOld;
use std::io;
use std::path::PathBuf;

/// The file of the log in the state directory.
pub const LOG_FILE: &str = "raft.log";
/// The file of the snapshot in the state directory.
pub const SNAPSHOT_FILE: &str = "raft.snapshot";

/// How a node whose Raft state is unusable gets back into its cluster.
pub const RECOVERY: &str = "stop the agent, move the state directory aside, and restart the agent; it rejoins under a new node \
     ID and copies the cluster state from its peers";

/// Why the state directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("another agent ({holder}) is using state directory \"{}\"; stop that agent, or change \
         node.state_dir", path.display())]
    InUse { path: PathBuf, holder: String },
    #[error("{what} \"{path}\": {source}; check the directory's owner, permissions and free disk space")]
    Io {
        what: &'static str,
        path: String,
        source: io::Error,
    },
    #[error("file \"{path}\" is damaged at byte {offset}: {why}; {RECOVERY}")]
    Damaged { path: String, offset: u64, why: String },
    #[error("file \"{path}\" contains {what}")]
    TooOld { path: String, what: TooOld },
    #[error(
        "file \"{path}\" has format {found}, but this agent supports format {known}; install a newer pgctl"
    )]
    Newer { path: String, found: u8, known: u8 },
    #[error(
        "file \"{path}\" belongs to node \"{found}\", but this agent is configured as \"{configured}\"; \
         correct node.name or node.state_dir"
    )]
    OtherNode {
        path: String,
        found: String,
        configured: String,
    },
    #[error("{path}: {why}; {RECOVERY}")]
    Incomplete { path: String, why: String },
}

#[cfg(test)]
mod damage_tests;
#[cfg(test)]
mod released_tests;
#[cfg(test)]
mod tests;
