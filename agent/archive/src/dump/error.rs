//! The error of a logical dump.

use crate::error::{FileError, OpenError};
use agent_ports::PortError;
use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;
use units::Size;

/// Why a dump failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DumpError {
    /// Names each database, or `globals`, whose dump failed.
    #[error("{}", Vec::from_iter(.0.iter().map(|(label, error)| format!("{label}: {error}"))).join("; "))]
    Databases(Vec<(String, DumpError)>),
    #[error("not dumped after that error")]
    Skipped,
    #[error("{}", pg_client::catalog::NAME_IS_NOT_UTF8)]
    GarbledName,
    #[error(transparent)]
    Server(#[from] PortError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Repository(#[from] repository::Error),
    #[error(transparent)]
    File(#[from] FileError),
    /// A client program could not be started, read from or waited for.
    #[error(transparent)]
    Process(#[from] io::Error),
    #[error("could not capture the output of the dump program")]
    NoOutput,
    /// `pg_dump` or `pg_dumpall` failed.
    #[error("{status}: {}", .stderr.trim())]
    Program { status: ExitStatus, stderr: String },
    #[error("could not determine the server's socket")]
    NoSocket,
    #[error("could not connect to the server: {0}")]
    Connect(Box<pg_client::Error>),
    #[error("could not query the server: {0}")]
    Query(Box<pg_client::Error>),
    #[error(transparent)]
    Row(#[from] pg_client::RowError),
    #[error("the database does not exist or is invalid")]
    NoDatabase,
    #[error("another parallel dump is running on this node; wait for it to finish")]
    Busy,
    #[error(
        "not enough free disk space for a parallel dump on the volume of \"{dir}\": {needed} required, {free} \
         available; retry with --jobs 1, which needs no local space"
    )]
    NoSpace { dir: PathBuf, needed: Size, free: Size },
    #[error("dump canceled because the volume of \"{dir}\" is almost full; retry with --jobs 1")]
    AlmostFull { dir: PathBuf },
}

impl DumpError {
    /// Returns whether the dump of another database can still succeed.
    pub(crate) fn concerns_one_database(&self) -> bool {
        matches!(
            self,
            DumpError::GarbledName
                | DumpError::NoDatabase
                | DumpError::NoSpace { .. }
                | DumpError::Program { .. }
                | DumpError::Query(_)
                | DumpError::Row(_)
        )
    }
}
