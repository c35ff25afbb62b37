//! Errors in reading the tar archive of a backup or dump, and in extracting its entries.

use super::file::FileError;
use pg_formats::Lsn;
use std::io;
use units::Size;

/// The reason why a tar archive could not be stored, verified or extracted.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("tar archive ends in the middle of a file")]
    TruncatedFile,
    #[error("tar archive is truncated: end marker is missing")]
    NoEndMarker,
    #[error("tar archive has data after its end marker")]
    DataAfterEnd,
    #[error("unexpected data outside a tar entry")]
    DataOutsideEntry,
    #[error("incorrect checksum in tar header")]
    HeaderChecksum,
    #[error("invalid {field} in tar header of \"{path}\"")]
    HeaderField { field: &'static str, path: String },
    #[error("file name in tar archive is not valid UTF-8")]
    NameEncoding,
    #[error("tar entry \"{path}\" has unsupported type {flag:?}")]
    UnsupportedType { path: String, flag: char },
    #[error("path {0:?} is outside the data directory")]
    UnsafePath(String),
    #[error("unexpected entry \"{0}\" in dump")]
    UnexpectedDumpEntry(String),
    #[error("cannot back up the target of symbolic link \"{path}\": \"{to}\" is not a tablespace")]
    LinkInBackup { path: String, to: String },
    #[error("link \"{path}\" to \"{to}\" is not a tablespace link")]
    LinkInRestore { path: String, to: String },
    #[error("tar archive contains tablespace {0} twice")]
    DuplicateTablespace(u32),
    #[error(
        "backup manifest exceeds {}: the server has too many files (tables, partitions, indexes)", Size(*.limit)
    )]
    ManifestTooLarge { limit: u64 },
    #[error("backup_manifest contains no WAL range")]
    NoWalRange,
    #[error("{path}: {source}")]
    Incremental { path: String, source: IncrementalError },
    #[error(
        "incremental backup requires a parent with start LSN {}, but backup \"{parent}\" starts at {start}",
        .required.map_or("none".to_owned(), |lsn| lsn.to_string())
    )]
    WrongParent {
        required: Option<Lsn>,
        parent: String,
        start: Lsn,
    },
    #[error(transparent)]
    FileList(serde_json::Error),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("could not {action}: {source}")]
    Io { action: &'static str, source: io::Error },
    #[error("writer thread exited unexpectedly")]
    WriterExited,
}

impl ArchiveError {
    /// Returns a function for `map_err` that adds the action to an I/O error.
    pub(crate) fn io(action: &'static str) -> impl FnOnce(io::Error) -> ArchiveError {
        move |source| ArchiveError::Io { action, source }
    }

    pub(super) fn is_retryable(&self) -> bool {
        match self {
            // A server that stops during a backup leaves its archive incomplete.
            Self::TruncatedFile | Self::NoEndMarker => true,
            Self::File(_) | Self::Io { .. } | Self::WriterExited => true,
            Self::Incremental { source, .. } => matches!(source, IncrementalError::Io(_)),
            Self::DataAfterEnd
            | Self::DataOutsideEntry
            | Self::HeaderChecksum
            | Self::HeaderField { .. }
            | Self::NameEncoding
            | Self::UnsupportedType { .. }
            | Self::UnsafePath(_)
            | Self::UnexpectedDumpEntry(_)
            | Self::LinkInBackup { .. }
            | Self::LinkInRestore { .. }
            | Self::DuplicateTablespace(_)
            | Self::ManifestTooLarge { .. }
            | Self::NoWalRange
            | Self::WrongParent { .. }
            | Self::FileList(_) => false,
        }
    }
}

/// The reason why an `INCREMENTAL.` file could not be applied.
#[derive(Debug, thiserror::Error)]
pub enum IncrementalError {
    #[error("incremental file has an invalid magic number")]
    Magic,
    #[error("incremental file header is truncated")]
    HeaderTruncated,
    #[error("incremental file has an invalid block list")]
    BlockList,
    #[error("incremental file has more blocks than its header lists")]
    ExtraBlocks,
    #[error("incremental file has fewer blocks than its header lists")]
    MissingBlocks,
    #[error(transparent)]
    Io(#[from] io::Error),
}
