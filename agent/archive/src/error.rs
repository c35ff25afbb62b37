//! The errors that several of the archive's operations share.

use std::io;
use std::path::{Path, PathBuf};

/// Why this cluster's part of the repositories could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    /// The system identifier, which is part of every object key, is unknown.
    #[error("could not read the data directory")]
    NoIdentity,
    #[error(transparent)]
    Repository(#[from] repository::Error),
}

/// A failed operation on a local file or directory.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {source}")]
pub(crate) struct FileError {
    path: PathBuf,
    source: io::Error,
}

impl FileError {
    /// Returns a function that adds `path` to an I/O error.
    pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> FileError + Copy {
        move |source| FileError {
            path: path.to_owned(),
            source,
        }
    }
}
