//! The errors of repository operations. [`Error`] says which kind of failure occurred and whether a retry can help. The
//! submodules have its causes. Every message includes its cause.

mod archive;
mod config;
mod file;
mod key;
mod object;
mod refusal;
mod restore;
mod source;

pub use archive::{ArchiveError, IncrementalError};
pub use config::{ConfigError, ConnectError, PeriodError};
pub use file::FileError;
pub use key::{KeyError, KeyProblem};
pub(crate) use object::Damage;
pub use object::EncodeError;
pub use refusal::{Refusal, SegmentError};
pub use restore::{DestinationError, RemapError, TablespaceError};
pub use source::SourceError;

use std::io::ErrorKind;
use std::time::Duration;
use units::HumanDuration;

/// The reason why a repository operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store returned an error.
    #[error("repository \"{repository}\": could not {action} \"{key}\": {}", with_root_cause(.source))]
    Store {
        repository: String,
        action: &'static str,
        key: String,
        source: Box<object_store::Error>,
    },
    /// The credentials are append-only, or the store protects the object.
    #[error(
        "repository \"{repository}\": permission to delete objects was denied; run expiration with credentials \
         that can delete (on S3, s3:DeleteObject): {source}"
    )]
    DeleteDenied {
        repository: String,
        source: Box<object_store::Error>,
    },
    /// The store did not respond in time.
    #[error(
        "repository \"{repository}\": could not {action} \"{key}\": timed out after {}; check that the \
         storage is reachable", HumanDuration(*.after)
    )]
    Timeout {
        repository: String,
        action: &'static str,
        key: String,
        after: Duration,
    },
    /// The call was not made, because earlier file system calls are still blocked.
    #[error(
        "repository \"{repository}\": could not {action} \"{key}\": file system is not responding ({calls} \
         earlier calls are blocked); check that the file server is reachable"
    )]
    Unresponsive {
        repository: String,
        action: &'static str,
        key: String,
        calls: usize,
    },
    /// The object does not exist, and the store has the expected repository ID.
    #[error("repository \"{repository}\": object \"{key}\" does not exist")]
    Missing { repository: String, key: String },
    /// The store responds, but does not hold the expected repository.
    #[error("repository \"{repository}\": {why}")]
    WrongRepository { repository: String, why: String },
    /// An object failed verification.
    #[error(
        "repository \"{repository}\": object \"{key}\" is damaged: {why}; run \"pgctl backup verify\" \
         to see what is affected"
    )]
    Damaged {
        repository: String,
        key: String,
        why: String,
    },
    /// An object with the same name and different content already exists.
    #[error(
        "repository \"{repository}\": object \"{key}\" already exists with different content ({hashes}). \
         Nothing was overwritten; this node's file is saved as \"{quarantine}\". Two servers wrote the same \
         WAL file. Determine which copy is correct before doing anything else."
    )]
    Conflict {
        repository: String,
        key: String,
        /// The hashes of the stored content and of this node's content.
        hashes: String,
        quarantine: String,
    },
    /// The request about `name` was rejected, or failed for a reason outside the store.
    #[error("{name}: {why}")]
    Refused { name: String, why: Refusal },
    /// The configuration is invalid, or names a store that cannot be opened.
    #[error("repository \"{repository}\": {why}")]
    Config { repository: String, why: ConnectError },
    /// A key needed for encryption or decryption is unavailable.
    #[error("repository \"{repository}\": {why}")]
    Key { repository: String, why: KeyError },
    /// The writer does not have the current encryption key.
    #[error("repository \"{repository}\": {problem}")]
    KeyRejected { repository: String, problem: KeyProblem },
    /// An operation on a local file failed.
    #[error("could not {action} {path}: {source}")]
    File {
        action: &'static str,
        path: String,
        source: std::io::Error,
    },
}

/// The HTTP client's message omits causes such as an untrusted certificate.
fn with_root_cause(error: &object_store::Error) -> String {
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let (text, root) = (error.to_string(), causes.last().map(ToString::to_string));
    match root.filter(|root| !text.contains(root)) {
        Some(root) => format!("{text}: {root}"),
        None => text,
    }
}

impl Error {
    pub(crate) fn is_unencrypted(&self) -> bool {
        matches!(
            self,
            Error::Key {
                why: KeyError::Unencrypted { .. },
                ..
            }
        )
    }

    /// Returns whether the object is in a storage class that needs a retrieval request, in S3 or Azure.
    pub(crate) fn is_in_cold_storage(&self) -> bool {
        let Error::Store { source, .. } = self else {
            return false;
        };
        let text = source.to_string();
        text.contains("InvalidObjectState") || text.contains("BlobArchived")
    }

    /// Returns whether the same attempt can succeed later without an operator's action. If in doubt, returns `true`.
    /// [`Error::is_outage`] is narrower: it covers only an unavailable store.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Error::Store { source, .. } => !matches!(
                **source,
                object_store::Error::PermissionDenied { .. }
                    | object_store::Error::Unauthenticated { .. }
                    | object_store::Error::NotSupported { .. }
                    | object_store::Error::InvalidPath { .. }
            ),
            Error::Timeout { .. } | Error::Unresponsive { .. } | Error::File { .. } => true,
            // An empty mount point looks like this until its volume is mounted.
            Error::WrongRepository { .. } => true,
            Error::Missing { .. }
            | Error::DeleteDenied { .. }
            | Error::Damaged { .. }
            | Error::Conflict { .. }
            | Error::KeyRejected { .. } => false,
            Error::Refused { why, .. } => why.is_retryable(),
            Error::Config { why, .. } => why.is_retryable(),
            Error::Key { why, .. } => why.is_retryable(),
        }
    }

    /// Returns whether the store timed out or returned an error that may be transient.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        match self {
            Error::Store { source, .. } => {
                matches!(**source, object_store::Error::Generic { .. }) && !self.is_full()
            }
            Error::Timeout { .. } | Error::Unresponsive { .. } => true,
            _ => false,
        }
    }

    /// Returns whether the object is known not to exist.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(self, Error::Missing { .. })
    }

    /// Returns whether the store is out of space or quota.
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

    /// Returns the name of the affected repository, if any.
    #[must_use]
    pub fn repository(&self) -> Option<&str> {
        match self {
            Error::Store { repository, .. }
            | Error::DeleteDenied { repository, .. }
            | Error::Timeout { repository, .. }
            | Error::Unresponsive { repository, .. }
            | Error::Missing { repository, .. }
            | Error::WrongRepository { repository, .. }
            | Error::Damaged { repository, .. }
            | Error::Conflict { repository, .. }
            | Error::Config { repository, .. }
            | Error::KeyRejected { repository, .. }
            | Error::Key { repository, .. } => Some(repository),
            Error::Refused { .. } | Error::File { .. } => None,
        }
    }

    pub(crate) fn refused(name: impl ToString, why: impl Into<Refusal>) -> Error {
        Error::Refused {
            name: name.to_string(),
            why: why.into(),
        }
    }

    pub(crate) fn key(repository: &str, why: impl Into<KeyError>) -> Error {
        Error::Key {
            repository: repository.to_owned(),
            why: why.into(),
        }
    }

    pub(crate) fn file(action: &'static str, path: &std::path::Path) -> impl FnOnce(std::io::Error) -> Error {
        let path = path.display().to_string();
        move |source| Error::File { action, path, source }
    }
}

/// Turns the error for a file that does not exist into `None`.
pub(crate) fn ignore_not_found<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store_error(source: object_store::Error) -> Error {
        Error::Store {
            repository: "main".to_owned(),
            action: "read",
            key: "a".to_owned(),
            source: Box::new(source),
        }
    }

    #[test]
    fn only_temporary_failures_are_retryable() {
        let timeout = KeyError::CommandTimeout {
            program: "vault".to_owned(),
            after: Duration::from_secs(30),
        };
        for error in [
            store_error(object_store::Error::Generic {
                store: "S3",
                source: "connection refused".into(),
            }),
            Error::key("main", timeout),
            Error::refused("restore", DestinationError::Locked),
            Error::refused("backup", ArchiveError::NoEndMarker),
        ] {
            assert!(error.is_retryable(), "{error}");
        }
        for error in [
            store_error(object_store::Error::PermissionDenied {
                path: "a".to_owned(),
                source: "403".into(),
            }),
            Error::Missing {
                repository: "main".to_owned(),
                key: "a".to_owned(),
            },
            Error::key("main", KeyError::Malformed),
            Error::refused("restore", DestinationError::NotEmpty),
            Error::refused("segment", SegmentError::NoHeader),
        ] {
            assert!(!error.is_retryable(), "{error}");
        }
    }
}
