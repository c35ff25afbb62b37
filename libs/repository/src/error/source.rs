//! Errors in reading a data directory for a backup.

use pg_formats::tar_header::NAME_MAX;

/// The reason why a data directory cannot be backed up.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    #[error("cannot back up \"{0}\": its path is longer than {NAME_MAX} bytes")]
    PathTooLong(String),
    #[error("cannot back up \"{0}\": its name is not valid UTF-8")]
    NameEncoding(String),
    #[error("\"{0}\" is an in-place tablespace, which PostgreSQL supports only for testing; drop it")]
    InPlaceTablespace(String),
    #[error(
        "cannot back up \"{0}\": it is a symbolic link or a special file, and the server could not run without it; \
         replace it with its target, or use a tablespace"
    )]
    RequiredLink(String),
    #[error("file \"global/pg_control\" is invalid; check that node's disk, and repeat the backup")]
    InvalidControlFile,
    #[error("the backup was canceled")]
    Canceled,
}

impl SourceError {
    pub(super) fn is_retryable(&self) -> bool {
        match self {
            Self::InvalidControlFile | Self::Canceled => true,
            Self::PathTooLong(_)
            | Self::NameEncoding(_)
            | Self::InPlaceTablespace(_)
            | Self::RequiredLink(_) => false,
        }
    }
}
