//! The crate's error type. Its messages include a hint for the operator where possible.

use agent_core::pg::{Lsn, TimelineId};
use agent_core::units::HumanDuration;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// An error from operating on or observing the PostgreSQL instance.
#[derive(Debug, thiserror::Error)]
pub enum PgError {
    /// No usable PostgreSQL binaries were found.
    #[error(
        "could not find PostgreSQL binaries (searched {searched}); install the server package or set \
         \"bin_dir\" to the directory that contains \"postgres\"; versions 13 to 18 are supported"
    )]
    NoBinaries { searched: String },
    /// The only binaries are too old or too new.
    #[error("PostgreSQL {major} in \"{bin_dir}\" is not supported; pgctl supports versions 13 to 18")]
    UnsupportedVersion { bin_dir: PathBuf, major: u32 },
    /// The binaries and the data directory have different major versions.
    #[error(
        "data directory \"{data_dir}\" was initialized by PostgreSQL {data}, but the binaries in \
         \"{bin_dir}\" are version {programs}; install the server package of version {data} or set \
         \"bin_dir\" to its binaries"
    )]
    WrongVersion {
        data_dir: PathBuf,
        data: u32,
        bin_dir: PathBuf,
        programs: u32,
    },
    /// A setting in pgctl's configuration is invalid.
    #[error("invalid setting \"{name}\": {why}")]
    Setting { name: String, why: String },
    /// The data directory must not be used in its current state.
    #[error("cannot use data directory \"{path}\": {why}")]
    Unusable { path: PathBuf, why: String },
    /// A file operation failed.
    #[error("could not {action} \"{path}\": {source}; {}", advice(.source, .path))]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The control file is missing, damaged or of an unknown layout.
    #[error(
        "could not read control file \"{path}\": {why}; if the disk is healthy, move the data directory \
         away to reinitialize the node"
    )]
    ControlFile { path: PathBuf, why: String },
    /// A process could not be started or signaled.
    #[error("could not {action}: {source}; check the process limits and the user that the agent runs as")]
    Process { action: String, source: io::Error },
    /// The server exited during startup.
    #[error("could not start the server: {output}; see the log in {log}")]
    StartFailed { output: String, log: PathBuf },
    /// The operation needs a running server.
    #[error("could not {action}: no server is running on this data directory; start it first")]
    NotRunning { action: &'static str },
    /// The operation needs a stopped server.
    #[error("could not {action}: process {pid} is still using this data directory; stop it first")]
    StillRunning { action: &'static str, pid: i32 },
    /// No session could be opened. `answered` means that the server itself rejected the connection.
    #[error("could not connect to the server at {to}: {why}")]
    Connect { to: String, why: String, answered: bool },
    /// The server is starting up or shutting down.
    #[error("the server at {to} is not accepting connections ({why}); try again when it is ready")]
    NotReady { to: String, why: String },
    /// The server rejected a statement.
    #[error("could not {action}: {why}")]
    Sql { action: &'static str, why: String },
    /// An operation timed out.
    #[error("could not {action} within {}: {why}", span(.after))]
    Deadline {
        action: &'static str,
        after: Duration,
        why: String,
    },
    /// A promotion would create, or has created, a timeline other than the one reserved for it.
    #[error(
        "the promotion would begin timeline {found}, but {reserved} was reserved for it: {why}; \
         do not open this server to clients"
    )]
    Timeline {
        reserved: TimelineId,
        found: TimelineId,
        why: String,
    },
    /// A standby cannot replay WAL that it has received.
    #[error(
        "cannot promote the standby: it received WAL up to {expected}, but replay stopped at {replayed}; \
         check the server log and the disk that holds pg_wal"
    )]
    DamagedWal { replayed: Lsn, expected: Lsn },
    /// The commit is in the local WAL, but the synchronous standbys did not acknowledge it.
    #[error(
        "the commit was not acknowledged by the synchronous standbys ({why}); it may not survive a \
         failover, so the server must not accept writes until a commit is acknowledged"
    )]
    NotAcknowledged { why: String },
    /// One of PostgreSQL's programs failed.
    #[error("{program} failed ({status}): {output}; {advice}; its output is in {log}")]
    Program {
        program: &'static str,
        status: String,
        output: String,
        advice: &'static str,
        log: PathBuf,
    },
    /// One of the agents' roles already exists as a superuser.
    #[error(
        "role \"{role}\" is a superuser, and its password would be known to every node; choose another \
         name, or run ALTER ROLE \"{role}\" NOSUPERUSER"
    )]
    RoleIsSuperuser { role: String },
    /// The data directory has no timeline history in common with the server that it should replicate from.
    #[error("data directory \"{path}\" has no timeline in common with its source and must be reinitialized")]
    Unrelated { path: PathBuf },
    /// A page that the source of a copy has sent is corrupt.
    #[error("checksum verification failed in file \"{path}\", block {block} of the source server")]
    DamagedPage { path: String, block: u32 },
    /// A new copy does not fit next to the old data.
    #[error(
        "not enough space in \"{path}\" to reinitialize the node: about {needed} needed, {free} available; \
         free disk space, or run \"pgctl reinit\" with --delete-old-data"
    )]
    NoSpaceForCopy {
        path: PathBuf,
        needed: String,
        free: String,
    },
    /// Another job is using the data directory.
    #[error("could not {action}: {job} is in progress on this data directory; wait for it to finish")]
    Busy { action: &'static str, job: String },
}

impl PgError {
    /// Returns whether a rewind that failed with this error would fail again, regardless of the network, the source and
    /// its roles. Only then should the node be reinitialized.
    #[must_use]
    pub fn is_caused_by_data(&self) -> bool {
        match self {
            // `rewind` has already reported failures of the source as other errors.
            PgError::Program { output, .. } => !output.contains("No space left on device"),
            PgError::Unrelated { .. } | PgError::ControlFile { .. } => true,
            _ => false,
        }
    }

    /// Returns whether the server refused because a privilege, a `pg_hba.conf` entry or the database is missing. A
    /// retry cannot help.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        let (PgError::Connect { why, .. } | PgError::Sql { why, .. }) = self else {
            return false;
        };
        ["42501", "28000", "3D000"]
            .iter()
            .any(|code| why.contains(&format!("(SQLSTATE {code})")))
    }

    pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> PgError {
        let path = path.to_owned();
        move |source| PgError::File { action, path, source }
    }
}

fn span(duration: &Duration) -> HumanDuration {
    HumanDuration(*duration)
}

fn advice(error: &io::Error, path: &Path) -> String {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "free some space on that file system".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            format!(
                "check the ownership of the path and its parent directories (namei -l {})",
                path.display()
            )
        }
        io::ErrorKind::ResourceBusy | io::ErrorKind::CrossesDevices => {
            "if the path is a mount point, set \"data_dir\" to a subdirectory".to_owned()
        }
        io::ErrorKind::ReadOnlyFilesystem => "the file system is mounted read-only: see `dmesg`".to_owned(),
        io::ErrorKind::NotFound => "check the path in the configuration".to_owned(),
        _ => "check dmesg for disk errors".to_owned(),
    }
}
