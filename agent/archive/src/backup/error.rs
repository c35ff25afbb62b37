//! The errors of a base backup. A node never retries a failed backup on its own: the Raft leader schedules the next
//! attempt of a scheduled one, whatever the cause.

use crate::backup::archiving::ArchivingError;
use crate::error::FileError;
use agent_core::cluster::Rejected;
use agent_ports::PortError;

/// Why a base backup failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error(transparent)]
    Busy(#[from] Busy),
    #[error("cannot take a backup: {0}. {hint}", hint = .0.hint())]
    NotArchiving(#[from] ArchivingError),
    #[error(transparent)]
    Server(#[from] PortError),
    #[error(transparent)]
    Repository(#[from] repository::Error),
    /// The job is no longer assigned to this node.
    #[error(transparent)]
    ClaimLost(Rejected),
    #[error("could not start the backup's threads (check the thread limit): {0}")]
    Threads(#[source] std::io::Error),
    #[error("a task of the backup ended unexpectedly: {0}")]
    Task(#[from] tokio::task::JoinError),
    #[error("could not list the databases: {0}")]
    ListDatabases(#[from] FileError),
    #[error(
        "the database with OID {oid} was moved to another tablespace during the backup, and could not be restored \
         from it; repeat the backup"
    )]
    DatabaseMoved { oid: u32 },
    #[error(
        "the database with OID {oid} was changed or vacuumed during the backup after CREATE DATABASE had copied its \
         files, so the copy could not be restored; repeat the backup"
    )]
    TemplateChanged { oid: u32 },
    #[error(
        "cannot take a backup on this standby: its replay is stuck at {replayed}, {behind} of WAL behind the primary; \
         choose another node, or see \"pgctl status\""
    )]
    ReplayStuck {
        replayed: pg_formats::Lsn,
        behind: units::Size,
    },
    /// WAL that the backup needs will never be archived.
    #[error(
        "backup \"{backup}\" can never be restored: {why}; {}",
        if *.scheduled { "a new backup will be taken automatically" } else { "take a new backup" }
    )]
    WalLost {
        backup: String,
        why: String,
        scheduled: bool,
    },
    /// WAL that the backup needs is missing, and archiving has stalled.
    #[error(
        "backup data is stored, but required WAL segments {first} to {last} are not archived in repository \
         \"{repository}\": {cause}. The backup becomes complete when they are archived. See \"pgctl wal status\"."
    )]
    WalNotArchived {
        repository: String,
        first: String,
        last: String,
        cause: String,
    },
}

/// The error for starting a backup while the backup `id` is running.
#[derive(Debug, thiserror::Error)]
#[error("backup \"{id}\" is already running on this node")]
pub(crate) struct Busy {
    pub id: String,
}

/// Why the primary did not switch to a new WAL segment.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SwitchWalError {
    #[error(transparent)]
    Server(#[from] PortError),
    #[error("there is no primary")]
    NoPrimary,
    #[error("the primary returned an invalid WAL position")]
    InvalidPosition,
    #[error(transparent)]
    InvalidAddress(tonic::transport::Error),
    #[error("{primary}: {source}")]
    Connect {
        primary: String,
        source: tonic::transport::Error,
    },
    #[error("{}", .0.message())]
    Request(#[source] tonic::Status),
}
