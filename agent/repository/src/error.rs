//! What can go wrong with a repository, and what to do about it.

use crate::encryption::KeyProblem;
use agent_core::units::Span;
use std::io::ErrorKind;
use std::time::Duration;

/// Why something with a repository did not come off.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store did not do it.
    #[error("repository \"{repository}\": could not {action} \"{key}\": {source}")]
    Store {
        repository: String,
        action: &'static str,
        key: String,
        source: Box<object_store::Error>,
    },
    /// The store did not answer.
    #[error(
        "repository \"{repository}\": could not {action} \"{key}\": timed out after {}; check that the \
         storage is reachable", Span(*.after)
    )]
    Late {
        repository: String,
        action: &'static str,
        key: String,
        after: Duration,
    },
    /// Earlier calls into a directory have not come back, so this one was not made.
    #[error(
        "repository \"{repository}\": could not {action} \"{key}\": file system is not responding ({calls} \
         earlier calls are blocked); check that the file server is reachable"
    )]
    Hangs {
        repository: String,
        action: &'static str,
        key: String,
        calls: usize,
    },
    /// The object is not there, and the store is the right one.
    #[error("repository \"{repository}\": object \"{key}\" does not exist")]
    Missing { repository: String, key: String },
    /// The store answers, and is not the repository that it should be.
    #[error("repository \"{repository}\": {why}")]
    NotThisOne { repository: String, why: String },
    /// An object is not what was written.
    #[error(
        "repository \"{repository}\": object \"{key}\" is damaged: {why}; run \"pgctl backup verify\" \
         to see what is affected"
    )]
    Damaged {
        repository: String,
        key: String,
        why: String,
    },
    /// Another content is there under the same name.
    #[error(
        "repository \"{repository}\": object \"{key}\" already exists with different content ({hashes}). \
         Nothing was overwritten; this node's file is saved as \"{quarantine}\". Two servers wrote the same \
         WAL file. Determine which copy is correct before doing anything else."
    )]
    Different {
        repository: String,
        key: String,
        /// Theirs and ours.
        hashes: String,
        quarantine: String,
    },
    /// A file is not what its name says.
    #[error("{name}: {why}")]
    Refused { name: String, why: String },
    /// The configuration makes no sense.
    #[error("repository \"{repository}\": {why}")]
    Config { repository: String, why: String },
    /// A key to encrypt with or to read with is not to be had.
    #[error("repository \"{repository}\": {why}")]
    Key { repository: String, why: String },
    /// The writer does not have the current encryption key.
    #[error("repository \"{repository}\": {problem}")]
    KeyRejected { repository: String, problem: KeyProblem },
    /// A file on this machine.
    #[error("could not {action} {path}: {source}")]
    File {
        action: &'static str,
        path: String,
        source: std::io::Error,
    },
}

impl Error {
    /// Whether the store did not answer, or answered with an error that may pass.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        match self {
            Error::Store { source, .. } => {
                matches!(**source, object_store::Error::Generic { .. }) && !self.is_full()
            }
            Error::Late { .. } | Error::Hangs { .. } => true,
            _ => false,
        }
    }

    /// Whether the object is known not to be there.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(self, Error::Missing { .. })
    }

    /// Whether there was no room for it.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let Error::Store { source, .. } = self else {
            return false;
        };
        let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(source.as_ref());
        while let Some(error) = cause {
            if let Some(error) = error.downcast_ref::<std::io::Error>()
                && matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
            {
                return true;
            }
            cause = error.source();
        }
        false
    }

    /// The repository that it is about, if it is about one.
    #[must_use]
    pub fn repository(&self) -> Option<&str> {
        match self {
            Error::Store { repository, .. }
            | Error::Late { repository, .. }
            | Error::Hangs { repository, .. }
            | Error::Missing { repository, .. }
            | Error::NotThisOne { repository, .. }
            | Error::Damaged { repository, .. }
            | Error::Different { repository, .. }
            | Error::Config { repository, .. }
            | Error::KeyRejected { repository, .. }
            | Error::Key { repository, .. } => Some(repository),
            Error::Refused { .. } | Error::File { .. } => None,
        }
    }

    pub(crate) fn file(action: &'static str, path: &std::path::Path) -> impl FnOnce(std::io::Error) -> Error {
        let path = path.display().to_string();
        move |source| Error::File { action, path, source }
    }
}
