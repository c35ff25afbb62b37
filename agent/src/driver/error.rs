//! The errors of the *driver*, the part of the agent that executes decisions on the local PostgreSQL server.
//!
//! None of them is retried in place. The driver's loop observes the server again, and the next decision determines
//! whether the work is repeated.
//!
//! The *lease* is the time-limited permission to be the primary of one *epoch*, a numbered period. The *kernel lease*
//! is the packet filter that enforces it. To *reinitialize* a standby is to replace its data directory with a new copy.

use crate::lease::PacketFilterError;
use agent_core::ids::Epoch;
use agent_ports::{PortError, ProposeError};
use agent_postgres::PgError;

/// An error from executing an action.
#[derive(Debug, thiserror::Error)]
pub(super) enum PerformError {
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(
        "could not record the state of the data directory: {0}; free disk space in the agent's state_dir"
    )]
    DataState(#[from] std::io::Error),
    #[error("could not confirm that this node was chosen to run initdb: {0}")]
    NotChosen(ProposeError),
    #[error("the lease of epoch {0} expired before the promotion")]
    LeaseExpired(Epoch),
    #[error(transparent)]
    KernelLease(#[from] PacketFilterError),
    #[error(transparent)]
    Restore(PortError),
    #[error(
        "the data directory is kept, because no server of the source cluster responds as a primary; if the \
         source is a standby cluster too, run \"pgctl site promote\" on one of the two"
    )]
    NoSourcePrimary,
    #[error("a repository is missing")]
    NoRepository,
    #[error("the cluster's system identifier is missing")]
    NoSystemId,
    #[error(transparent)]
    Interrupted(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Reinit(#[from] ReinitError),
}

/// The reason why a standby was not reinitialized.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReinitError {
    /// Repeats a recent failure, which is already in the log.
    #[error("{0}")]
    StillBlocked(String),
    #[error("could not record the start of the reinitialization: {0}")]
    NotRecorded(ProposeError),
    #[error("there is no primary to copy from yet")]
    NoPrimary,
    #[error("the agent has not inspected its server yet; try again")]
    NotObserved,
    #[error("cannot reinitialize the node while the primary is changing")]
    PrimaryChanging,
    #[error(
        "cannot delete the data directory: it may contain commits that the primary lacks; free disk space \
         instead, or move the directory to another volume"
    )]
    Diverged,
    #[error(
        "cannot delete the data directory: no other standby has confirmed all WAL of a writable primary; \
         wait for one to catch up, or free disk space instead"
    )]
    NotReplicated,
}

/// The reason why a background task failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum TaskError {
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    KernelLease(#[from] PacketFilterError),
    #[error(transparent)]
    Action(#[from] PerformError),
    #[error(transparent)]
    DataState(std::io::Error),
    #[error("the lease of epoch {0} expired before its first commit was acknowledged")]
    LeaseExpired(Epoch),
}
