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
    /// Names the database, or `globals`, whose dump failed.
    #[error("{label}: {source}")]
    Database { label: String, source: Box<DumpError> },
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
