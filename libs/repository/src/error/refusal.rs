//! The reasons why the repository rejects an input or cannot complete a request.

use super::archive::ArchiveError;
use super::object::EncodeError;
use super::restore::{DestinationError, TablespaceError};
use super::source::SourceError;
use crate::wal::wal_check::WalDamage;
use pg_formats::{Lsn, SystemId};
use tokio::task::JoinError;

/// The cause of an [`Error::Refused`](crate::Error::Refused).
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error(transparent)]
    Segment(#[from] SegmentError),
    #[error("invalid timeline history file")]
    InvalidHistory,
    #[error("partial WAL segments are stored per node under \"partial/\"")]
    PartialSegment,
    #[error(
        "{0}. Recovery stops here, because it could not reach the end of the archive. Restore from another \
         repository or a later backup, or accept the loss with a target before {at}", at = .0.at
    )]
    DamagedWal(#[source] WalDamage),
    #[error("the backup is being deleted or does not exist; see \"pgctl backup list\"")]
    NoSuchBackup,
    #[error("the backup, or a backup that it depends on, is missing or not finished")]
    IncompleteChain,
    #[error("the backup ran for so long that retention deleted it as abandoned")]
    DeletedAsAbandoned,
    #[error("parent backup \"{0}\" was deleted during this incremental backup; take a full backup")]
    ParentDeleted(String),
    #[error("an incremental backup requires the block indexes of its parent; take a full backup")]
    UnindexedParent,
    #[error("unexpected file in a directory-format dump")]
    UnexpectedDumpFile,
    #[error("file changed while being read")]
    FileChanged,
    /// Another process changed which cluster owns the backup area at the same time.
    #[error("a concurrent takeover changed the owner; check the current owner, then try again")]
    ConcurrentTakeover,
    #[error("source and destination are the same repository")]
    SameRepository,
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Destination(#[from] DestinationError),
    #[error(transparent)]
    Tablespace(#[from] TablespaceError),
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// A background task panicked or was canceled.
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl Refusal {
    /// Returns whether the same attempt can succeed later without an operator's action.
    pub(super) fn is_retryable(&self) -> bool {
        match self {
            Self::Archive(error) => error.is_retryable(),
            Self::Source(error) => error.is_retryable(),
            Self::Destination(error) => error.is_retryable(),
            Self::Tablespace(error) => error.is_retryable(),
            // A new backup starts from scratch, and chooses its parent again.
            Self::DeletedAsAbandoned | Self::ParentDeleted(_) => true,
            Self::FileChanged | Self::Encode(_) | Self::Task(_) => true,
            Self::Segment(_)
            | Self::InvalidHistory
            | Self::PartialSegment
            | Self::DamagedWal(_)
            | Self::NoSuchBackup
            | Self::IncompleteChain
            | Self::UnindexedParent
            | Self::UnexpectedDumpFile
            | Self::ConcurrentTakeover
            | Self::SameRepository => false,
        }
    }
}

/// The reason why a file is not the WAL segment that its name claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SegmentError {
    #[error("WAL segment is too short ({0} bytes)")]
    TooShort(usize),
    #[error("WAL segment header is missing")]
    NoHeader,
    #[error("invalid segment size in WAL header: {0} bytes")]
    InvalidSize(u64),
    #[error("WAL segment is truncated or incomplete: size is {found} bytes, expected {expected}")]
    Truncated { found: usize, expected: u64 },
    #[error("first page has address {found}, expected {expected}: the WAL segment is recycled or misnamed")]
    WrongAddress { found: Lsn, expected: Lsn },
    #[error("first page has timeline {0}, which is later than the timeline in the file name")]
    LaterTimeline(u32),
    #[error(
        "WAL segment is from a different database cluster: its system identifier is {found}, expected \
         {expected}"
    )]
    OtherSystem { found: SystemId, expected: SystemId },
}
