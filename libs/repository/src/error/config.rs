//! Errors in the configuration of a repository.

use super::file::FileError;
use std::path::PathBuf;
use units::ValueError;

/// An invalid setting in a `[[repository]]` entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("name = {0:?} must be 1 to 40 characters from a-z, 0-9, \"_\" and \"-\"")]
    Name(String),
    #[error("set exactly one of path, s3, gcs and azure")]
    Location,
    #[error("path = {:?} must be an absolute path", .0.display())]
    RelativePath(PathBuf),
    #[error("compression_level = {0} must be between 1 and 19")]
    CompressionLevel(i32),
    /// Several of the listed settings are set.
    #[error("set at most one of {0}")]
    Exclusive(&'static str),
    #[error("set both s3.access_key_id and s3.secret_access_key, or neither")]
    PartialCredentials,
    #[error("{key} must be the name of {what}")]
    Empty { key: &'static str, what: &'static str },
    #[error("{key} must begin with https:// or http://")]
    UrlScheme { key: &'static str },
    #[error(
        "retention keeps nothing: specify at least one of last, within, daily, weekly, monthly or yearly"
    )]
    RetentionKeepsNothing,
    #[error("retention.last must be 1 to 10000")]
    RetentionLast,
}

/// An invalid retention period. Each variant has the rejected text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeriodError {
    #[error(
        "retention period {0:?} is ambiguous: write minutes as \"min\", and months as days, such as \"180d\""
    )]
    Ambiguous(String),
    #[error("invalid duration {0:?}: {1}")]
    Invalid(String, #[source] ValueError),
    #[error("duration {0:?} exceeds the maximum of 100 years")]
    TooLong(String),
}

/// The reason why no client could be built for the configured store.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error("directory \"{0}\" does not exist; create it or mount its volume")]
    NoDirectory(PathBuf),
    #[error("could not open directory \"{0}\": {1}")]
    OpenDirectory(PathBuf, #[source] Box<object_store::Error>),
    #[error(
        "this build does not support the storage type; rebuild with the \"s3\", \"gcs\" or \"azure\" \
         feature of the \"repository\" crate"
    )]
    Unsupported,
    /// A file with credentials is unreadable.
    #[error(transparent)]
    File(#[from] FileError),
    /// The store's client rejected its settings.
    #[error(transparent)]
    Client(#[from] Box<object_store::Error>),
}

impl ConnectError {
    pub(super) fn is_retryable(&self) -> bool {
        match self {
            // A volume may be mounted late after a restart.
            Self::NoDirectory(_) | Self::OpenDirectory(..) | Self::File(_) => true,
            Self::Invalid(_) | Self::Unsupported | Self::Client(_) => false,
        }
    }
}
