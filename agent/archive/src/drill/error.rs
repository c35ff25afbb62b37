//! The errors of a restore drill (a test restore into a temporary directory). Their messages become part of the drill's
//! result.

use crate::error::FileError;
use crate::wal::command::ProgramError;
use pg_formats::Lsn;
use pg_temp_server::TempServerError;
use std::io;
use std::path::PathBuf;
use units::Size;

/// Why a drill failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DrillError {
    #[error("this node has no data directory yet")]
    NoDataDirectory,
    #[error("no repository is available")]
    NoRepository,
    #[error("the repository is no longer configured")]
    RepositoryRemoved,
    #[error(transparent)]
    Repository(#[from] repository::Error),
    #[error(transparent)]
    Plan(#[from] repository::PlanError),
    #[error("there is no complete backup")]
    NoCompleteBackup,
    #[error("the backup in the restore plan does not exist")]
    BackupMissing,
    #[error("a parent of the incremental backup is missing")]
    ParentMissing,
    #[error(transparent)]
    Tablespace(#[from] repository::TablespaceError),
    #[error("not enough free disk space on the volume of \"{dir}\": {needed} required, {free} available")]
    NoSpace { dir: PathBuf, needed: Size, free: Size },
    #[error(transparent)]
    File(#[from] FileError),
    /// The `pgctl` program, which the recovery needs, was not found.
    #[error(transparent)]
    NoPgctl(#[from] ProgramError),
    #[error(transparent)]
    TempServer(#[from] TempServerError),
    /// A program that checks the restored data could not be run.
    #[error(transparent)]
    Process(io::Error),
    /// A program that checks the restored data reported an error.
    #[error("{program}: {}", .output.trim())]
    Check { program: &'static str, output: String },
    #[error(transparent)]
    Compare(#[from] crate::compare::CompareError),
    #[error(transparent)]
    Query(#[from] QueryError),
    /// The operator's own check, the setting `drill_sql`, failed.
    #[error("drill_sql: {0}")]
    DrillSql(#[source] QueryError),
    /// The summary of a comparison that found a difference.
    #[error("{0}")]
    Differs(String),
    #[error("recovery ended at {reached}, before the required LSN {expected}")]
    EndedEarly { reached: Lsn, expected: Lsn },
    #[error("recovery ended at {reached}, but its target is the WAL record at {target}")]
    MissedTarget { reached: Lsn, target: Lsn },
    #[error(
        "the restored database has no record of epoch {epoch}, written before {lsn}; its latest epoch is {found}"
    )]
    /// Each new primary records its epoch (its numbered term of office) in the database, and the restored data lacks
    /// such a record.
    EpochMissing { epoch: u64, lsn: Lsn, found: u64 },
}

impl DrillError {
    /// Returns whether the backup may be the cause. A difference has a mark of its own.
    pub(super) fn concerns_backup(&self) -> bool {
        use repository::Error::{Damaged, Missing};
        matches!(
            self,
            Self::Repository(Damaged { .. } | Missing { .. })
                | Self::TempServer(TempServerError::Exited { .. })
                | Self::Check { .. }
                | Self::EndedEarly { .. }
                | Self::MissedTarget { .. }
                | Self::EpochMissing { .. }
        )
    }
}

/// Why a query on the temporary server failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error(transparent)]
    Connect(Box<pg_client::Error>),
    #[error("{}", full_message(.0))]
    Sql(#[from] tokio_postgres::Error),
    #[error("query timed out: {query}")]
    Timeout { query: String },
    #[error(transparent)]
    Row(#[from] pg_client::RowError),
}

/// Returns the server's error message, which the library's `Display` omits.
fn full_message(error: &tokio_postgres::Error) -> String {
    error
        .as_db_error()
        .map_or_else(|| error.to_string(), ToString::to_string)
}
