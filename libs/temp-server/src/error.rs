//! The errors of the crate that starts, stops and removes temporary PostgreSQL servers.

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;

/// The maximum length of a Unix socket path.
pub(crate) const SOCKET_PATH_MAX: usize = 107;

/// An error from preparing, running or removing a temporary server.
#[derive(Debug, thiserror::Error)]
pub enum TempServerError {
    /// The server could not create its socket at this path.
    #[error("Unix-domain socket path \"{path}\" is too long (maximum {SOCKET_PATH_MAX} bytes)")]
    SocketPathTooLong { path: PathBuf },
    /// A directory or the log file could not be created.
    #[error("{path}: {source}")]
    Create { path: PathBuf, source: io::Error },
    /// The program could not be run.
    #[error("could not start the temporary server: {0}")]
    Spawn(#[source] io::Error),
    /// The server has exited. The lines of its log are redacted.
    #[error("temporary server exited ({status}): {}", .log_tail.join(" | "))]
    Exited {
        status: ExitStatus,
        log_tail: Vec<String>,
    },
    /// The server's exit status could not be read.
    #[error("temporary server exited ({source}): {}", .log_tail.join(" | "))]
    Wait {
        source: io::Error,
        log_tail: Vec<String>,
    },
    /// The server's directory could not be removed.
    #[error("could not remove directory \"{path}\": {source}")]
    Remove { path: PathBuf, source: io::Error },
}
