//! The crate's error type. Its messages include a hint for the operator where possible.

use agent_core::cluster::{ErrorClass, StepError};
use pg_formats::{Lsn, TimelineId};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio_postgres::error::SqlState;
use units::HumanDuration;

/// The text of `ENOSPC` in the C locale.
pub(crate) const DISK_FULL_MESSAGE: &str = "No space left on device";

/// Returns whether a message from a program or a server reports a full disk.
pub(crate) fn reports_disk_full(message: &str) -> bool {
    message.contains(DISK_FULL_MESSAGE)
}

/// The cause of an error that a server reported, classified when the error is received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerCause {
    sqlstate: String,
    disk_full: bool,
}

impl ServerCause {
    pub(crate) fn new(sqlstate: &str, message: &str) -> ServerCause {
        ServerCause {
            sqlstate: sqlstate.to_owned(),
            disk_full: reports_disk_full(message),
        }
    }
}

/// An error from operating on or observing the PostgreSQL instance.
#[derive(Debug, thiserror::Error)]
pub enum PgError {
    /// No usable PostgreSQL binaries were found.
    #[error(
        "could not find PostgreSQL binaries (searched {searched}); install the server package or set \
         \"bin_dir\" to the directory that contains \"postgres\"; versions 13 to 19 are supported"
    )]
    NoBinaries { searched: String },
    /// The only binaries are too old or too new.
    #[error("PostgreSQL {major} in \"{bin_dir}\" is not supported; pgctl supports versions 13 to 19")]
    UnsupportedVersion { bin_dir: PathBuf, major: u32 },
    /// The data directory's major version, `data`, differs from that of the binaries, `programs`.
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
    /// The volume of a directory is missing.
    #[error(transparent)]
    Volume(#[from] mounts::MountError),
    /// A copy cannot put a tablespace in `location`.
    #[error(
        "cannot copy a tablespace to \"{location}\": {why}, or set another location in \
         postgres.tablespace_map and reload the agent"
    )]
    TablespaceLocation { location: PathBuf, why: String },
    /// The server at `to` cannot be copied.
    #[error("cannot copy the server at {to}: {why}")]
    CopySource { to: String, why: String },
    /// A standby from `origin` would replay `CREATE TABLESPACE` with a `location` that this node cannot use.
    #[error("{origin} is older than the tablespace at \"{location}\", which this node maps or lacks")]
    SourceLacksTablespace { origin: String, location: String },
    /// A standby from `origin` could replay the creation of a tablespace that has been dropped since.
    #[error(
        "the WAL after {origin} could create a tablespace at \"{location}\", which has another server's files"
    )]
    SourceMayCreateTablespace { origin: String, location: PathBuf },
    /// The server rejects new clients, but terminated sessions have not exited in time.
    #[error("could not terminate client sessions in time: {count} sessions are still running")]
    SessionsRemain { count: usize },
    /// `pg_rewind` would mix pages with and without checksums, under the source's control file.
    #[error("cannot rewind: only one of this data directory and the source has data checksums")]
    ChecksumsDiffer,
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
    #[error(transparent)]
    TempServer(#[from] pg_temp_server::TempServerError),
    #[error(transparent)]
    Client(#[from] crate::ClientError),
    /// The operation needs a running server.
    #[error("could not {action}: no server is running on this data directory; start it first")]
    NotRunning { action: &'static str },
    /// The operation needs a stopped server.
    #[error("could not {action}: process {pid} is still using this data directory; stop it first")]
    StillRunning { action: &'static str, pid: i32 },
    /// No session could be opened. `answered` means that the server itself rejected the connection.
    #[error("could not connect to the server at {to}: {why}")]
    Connect {
        to: String,
        why: String,
        cause: Option<ServerCause>,
        answered: bool,
    },
    /// The server is starting up or shutting down.
    #[error("the server at {to} is not accepting connections ({why}); try again when it is ready")]
    NotReady { to: String, why: String },
    /// The server rejected a statement, or its result was not the expected one. Only a rejection has a `cause`.
    #[error("could not {action}: {why}")]
    Sql {
        action: &'static str,
        why: String,
        cause: Option<ServerCause>,
    },
    /// A query's result does not have the expected form.
    #[error(transparent)]
    Row(#[from] pg_client::RowError),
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
        /// Whether the last lines of the program's output report a full disk.
        disk_full: bool,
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
    /// The data directory has WAL that was written without a grant, at positions that the source's history also has.
    #[error("a rewind cannot repair the data directory: {why}")]
    NotRewindable { why: String },
    /// A page that the source of a copy has sent is corrupt.
    #[error("checksum verification failed in file \"{path}\", block {block} of the source server")]
    DamagedPage { path: String, block: u32 },
    /// A new copy does not fit. `fits_after_deletion` means that it would, without the old data.
    #[error(
        "not enough space in \"{path}\" to reinitialize the node: about {needed} needed, {free} available; \
         free disk space{}",
        if *.fits_after_deletion { ", or run \"pgctl reinit\" with --delete-old-data" } else { "" }
    )]
    NoSpaceForCopy {
        path: PathBuf,
        needed: String,
        free: String,
        fits_after_deletion: bool,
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
            PgError::Program { disk_full, .. } => !disk_full,
            PgError::Unrelated { .. }
            | PgError::NotRewindable { .. }
            | PgError::ControlFile { .. }
            | PgError::ChecksumsDiffer => true,
            _ => false,
        }
    }

    /// Returns whether the server refused because a privilege, a `pg_hba.conf` entry or the database is missing. A
    /// retry cannot help.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        self.has_sqlstate(&[
            SqlState::INSUFFICIENT_PRIVILEGE,
            SqlState::INVALID_AUTHORIZATION_SPECIFICATION,
            SqlState::INVALID_CATALOG_NAME,
        ])
    }

    /// Returns the SQLSTATE with which the server rejected a login or a statement, or ended the session.
    #[must_use]
    pub fn sqlstate(&self) -> Option<&str> {
        self.server_cause().map(|cause| cause.sqlstate.as_str())
    }

    /// Returns whether a file operation, a program or a server failed because a disk is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        match self {
            PgError::File { source, .. } | PgError::Process { source, .. } => {
                source.kind() == io::ErrorKind::StorageFull
            }
            PgError::Program { disk_full, .. } => *disk_full,
            _ => self.server_cause().is_some_and(|cause| cause.disk_full),
        }
    }

    /// Returns whether a retry can help. Every error that a restart, a failover or another job can cause or resolve is
    /// retried.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            PgError::NoBinaries { .. }
            | PgError::UnsupportedVersion { .. }
            | PgError::WrongVersion { .. }
            | PgError::Setting { .. }
            | PgError::RoleIsSuperuser { .. } => ErrorClass::NeedsOperator,
            PgError::Unusable { .. }
            | PgError::Volume(_)
            | PgError::TablespaceLocation { .. }
            | PgError::CopySource { .. }
            | PgError::ChecksumsDiffer
            | PgError::SourceLacksTablespace { .. }
            | PgError::SourceMayCreateTablespace { .. }
            | PgError::File { .. }
            | PgError::ControlFile { .. }
            | PgError::Process { .. }
            | PgError::StartFailed { .. }
            | PgError::TempServer(_)
            | PgError::Client(_)
            | PgError::NotRunning { .. }
            | PgError::StillRunning { .. }
            | PgError::Connect { .. }
            | PgError::NotReady { .. }
            | PgError::Sql { .. }
            | PgError::Row(_)
            | PgError::Deadline { .. }
            | PgError::SessionsRemain { .. }
            | PgError::Timeline { .. }
            | PgError::DamagedWal { .. }
            | PgError::NotAcknowledged { .. }
            | PgError::Program { .. }
            | PgError::Unrelated { .. }
            | PgError::NotRewindable { .. }
            | PgError::DamagedPage { .. }
            | PgError::NoSpaceForCopy { .. }
            | PgError::Busy { .. } => ErrorClass::Retry,
        }
    }

    /// Returns whether the server has responded to a statement, but with an error or an unusable result.
    pub(crate) fn is_statement_error(&self) -> bool {
        matches!(self, PgError::Sql { .. } | PgError::Row(_))
    }

    pub(crate) fn has_sqlstate(&self, codes: &[SqlState]) -> bool {
        codes.iter().any(|code| self.sqlstate() == Some(code.code()))
    }

    fn server_cause(&self) -> Option<&ServerCause> {
        match self {
            PgError::Connect { cause, .. } | PgError::Sql { cause, .. } => cause.as_ref(),
            _ => None,
        }
    }

    /// The error for a statement that succeeded, but whose result does not allow `action` to continue.
    pub(crate) fn unexpected(action: &'static str, why: impl ToString) -> PgError {
        PgError::Sql {
            action,
            why: why.to_string(),
            cause: None,
        }
    }

    /// Returns a closure for `map_err` that adds the failed action and the path to an I/O error.
    pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> PgError {
        let path = path.to_owned();
        move |source| match source.downcast::<mounts::MountError>() {
            Ok(error) => PgError::Volume(error),
            Err(source) => PgError::File { action, path, source },
        }
    }
}

impl From<PgError> for StepError {
    fn from(error: PgError) -> StepError {
        StepError {
            class: error.class(),
            message: error.to_string(),
        }
    }
}

/// Wraps a duration so that it is displayed in readable units.
fn span(duration: &Duration) -> HumanDuration {
    HumanDuration(*duration)
}

/// Returns the hint that is appended to a file error.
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

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected(sqlstate: &str, message: &str) -> PgError {
        PgError::Sql {
            action: "read a file",
            why: message.to_owned(),
            cause: Some(ServerCause::new(sqlstate, message)),
        }
    }

    #[test]
    fn denial_depends_on_the_sqlstate_and_not_on_the_message() {
        assert!(rejected("42501", "keine Berechtigung").is_denied());
        let quoting = rejected("22P02", "invalid input \"(SQLSTATE 42501)\"");
        assert_eq!(quoting.sqlstate(), Some("22P02"));
        assert!(!quoting.is_denied());
        assert_eq!(PgError::unexpected("read a file", "no rows").sqlstate(), None);
    }

    #[test]
    fn full_disk_is_recognized_and_is_no_reason_to_reinitialize() {
        let file = |errno| PgError::file("write", Path::new("/data"))(io::Error::from_raw_os_error(errno));
        assert!(file(libc::ENOSPC).is_disk_full());
        assert!(!file(libc::EIO).is_disk_full());
        assert!(rejected("53100", "could not write: No space left on device").is_disk_full());
        for disk_full in [false, true] {
            let error = PgError::Program {
                program: "pg_rewind",
                status: String::new(),
                output: String::new(),
                disk_full,
                advice: "",
                log: PathBuf::new(),
            };
            assert_eq!(error.is_disk_full(), disk_full);
            assert_eq!(error.is_caused_by_data(), !disk_full);
        }
    }

    #[test]
    fn an_unusable_result_is_a_response() {
        assert!(PgError::from(pg_client::RowError::RowCount(0)).is_statement_error());
        assert!(rejected("42501", "permission denied").is_statement_error());
        assert!(!PgError::NotRunning { action: "query" }.is_statement_error());
    }
}
