//! The reasons why something was not compared.

use super::snapshot::SnapshotError;
use crate::error::FileError;
use pg_formats::Lsn;
use tokio_postgres::error::SqlState;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CompareError {
    #[error("the cluster has no primary")]
    NoPrimary,
    #[error("the leader of a standby cluster cannot provide a snapshot")]
    PrimaryInRecovery,
    #[error("the primary changed during the comparison")]
    PrimaryChanged,
    #[error("could not connect to the primary's agent: {0}")]
    Agent(String),
    #[error("the primary's agent does not support comparisons")]
    OlderAgent,
    #[error("could not read from the primary: {}", .0.message())]
    Request(Box<tonic::Status>),
    #[error("the primary's agent stopped responding")]
    NoReply,
    #[error("invalid message between agents: {0}")]
    Message(#[from] serde_json::Error),
    #[error("could not determine the server's socket")]
    NoSocket,
    #[error("could not connect to the server: {0}")]
    Connect(Box<pg_client::Error>),
    #[error("{}", server_message(.0))]
    Sql(#[from] tokio_postgres::Error),
    #[error(transparent)]
    Row(#[from] pg_client::RowError),
    #[error("invalid version in file \"PG_VERSION\"")]
    InvalidVersion,
    #[error("the session that watches for blocked locks has ended")]
    WatchdogEnded,
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("the server did not replay to {0} in time, or is not in hot standby")]
    NotReplayed(Lsn),
    #[error("the WAL up to {0} was not archived in time")]
    NotArchived(Lsn),
    #[error(transparent)]
    Repository(#[from] repository::Error),
    #[error(transparent)]
    Plan(#[from] repository::PlanError),
    #[error("the database does not accept connections")]
    NoConnections,
    #[error("the table access method is not heap")]
    NotHeap,
    #[error("an index or statistics expression calls a function that no superuser owns")]
    UntrustedExpression,
    #[error("DDL changed the object during the comparison")]
    Redefined,
    #[error("DDL may have changed how the table's values are printed")]
    NamesChanged,
    #[error("the sequence was used or set during the comparison")]
    SequenceMoved,
    #[error("the index has entries from several time zones: an expression is not immutable")]
    DependsOnTimeZone,
    #[error("the time budget was used up")]
    OutOfTime,
}

impl CompareError {
    /// Returns whether the server reported a corrupted table or index.
    pub(super) fn is_corruption(&self) -> bool {
        let corruption = [Some(&SqlState::DATA_CORRUPTED), Some(&SqlState::INDEX_CORRUPTED)];
        matches!(self, CompareError::Sql(error) if corruption.contains(&error.code()))
    }

    /// Returns whether the server reported damaged or missing data. Other errors can be caused by its configuration.
    pub(super) fn is_damage(&self) -> bool {
        let CompareError::Sql(error) = self else {
            return false;
        };
        error
            .as_db_error()
            .is_some_and(|error| match error.code().code() {
                // An undefined table, column or schema.
                "42P01" | "42703" | "3F000" => true,
                // A missing library has the same code as a missing data file.
                "58P01" => ["could not open file", "could not access status"]
                    .iter()
                    .any(|start| error.message().starts_with(start)),
                _ => self.is_corruption(),
            })
    }
}

impl From<tonic::Status> for CompareError {
    fn from(status: tonic::Status) -> CompareError {
        match status.code() {
            tonic::Code::Unimplemented => CompareError::OlderAgent,
            _ => CompareError::Request(Box::new(status)),
        }
    }
}

/// Returns the server's primary message, which the library's `Display` omits. The detail could contain row data.
fn server_message(error: &tokio_postgres::Error) -> String {
    let message = error.as_db_error().map(|error| error.message().to_owned());
    message.unwrap_or_else(|| error.to_string())
}
