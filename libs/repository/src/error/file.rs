//! The error of an operation on a local file.

use std::io;
use std::path::{Path, PathBuf};

/// An I/O error with the path that it concerns.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("could not {action} \"{path}\": {source}")]
    Action {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{path}: {source}")]
    Path { path: PathBuf, source: io::Error },
}

impl FileError {
    /// Returns a function for `map_err` that adds the action and the path.
    pub(crate) fn of(
        action: &'static str,
        path: &(impl AsRef<Path> + ?Sized),
    ) -> impl Fn(io::Error) -> FileError + Copy {
        move |source| FileError::Action {
            action,
            path: path.as_ref().to_owned(),
            source,
        }
    }

    /// Returns a function for `map_err` that adds the path.
    pub(crate) fn at(path: &(impl AsRef<Path> + ?Sized)) -> impl Fn(io::Error) -> FileError + Copy {
        move |source| FileError::Path {
            path: path.as_ref().to_owned(),
            source,
        }
    }
}
