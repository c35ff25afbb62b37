//! The errors of a major upgrade, and whether a retry can resolve them.
//!
//! Invariants:
//! * Everything that a failover, a restart or a lagging agent can cause is retried.
//! * While clients may be waiting for a step, no failed statement or program delays the next attempt.

use agent_config::HostPort;
use agent_core::cluster::{ErrorClass, StepError};
use agent_ports::{ProposeError, SqlError};
use agent_postgres::{PgError, sql_literal};
use pg_client::RowError;
use std::io;
use std::time::Duration;
use tokio::task::JoinError;
use tokio_postgres::error::SqlState;
use units::HumanDuration;

const START_AGAIN: &str = "run `pgctl upgrade abort` and start again";

/// The reason why logical replication may have missed changes of the named database.
#[derive(Debug, thiserror::Error)]
pub(super) enum Gap {
    #[error("the replication slot for database \"{0}\" was lost")]
    SlotLost(String),
    #[error("the subscribing cluster failed over and may have missed changes in database \"{0}\"")]
    SubscriberFailedOver(String),
    #[error("the publishing cluster failed over with data loss, so database \"{0}\" may have diverged")]
    PublisherLostCommits(String),
}

/// An address has no valid counterpart in the new cluster.
#[derive(Debug, thiserror::Error)]
#[error("cannot add {offset} to the port of address \"{address}\"; choose another --port-offset")]
pub(super) struct PortOffsetError {
    pub address: String,
    pub offset: u16,
}

/// A request to another agent failed. Each `detail` is the text of that agent or of the transport.
#[derive(Debug, thiserror::Error)]
pub(super) enum AgentError {
    #[error(transparent)]
    PortOffset(#[from] PortOffsetError),
    #[error(transparent)]
    InvalidAddress(tonic::transport::Error),
    #[error("could not connect to agent {agent}")]
    ConnectTimeout { agent: String },
    #[error("{agent}: {detail}")]
    Failed { agent: String, detail: String },
    #[error("agent {agent} did not respond")]
    Timeout { agent: String },
    #[error("no agent of the new cluster responded: {}", join(.0))]
    NoneResponded(Vec<AgentError>),
    /// The request that makes the new cluster accept or reject clients failed.
    #[error("request to the new cluster's agent {agent} failed: {detail}")]
    AdmissionFailed { agent: String, detail: String },
    #[error("the new cluster's agent {agent} did not respond")]
    AdmissionTimeout { agent: String },
    #[error("could not copy the cluster's settings to agent {agent}: {detail}")]
    InheritanceFailed { agent: String, detail: String },
}

fn join(errors: &[AgentError]) -> String {
    let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
    messages.join("; ")
}

/// Why a step, a plan or a comparison failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum UpgradeError {
    // Errors of other components.
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(transparent)]
    Sql(#[from] SqlError),
    #[error(transparent)]
    Row(#[from] RowError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Task(#[from] JoinError),

    // The state of the clusters and of the upgrade.
    #[error("this cluster has no primary")]
    NoOldPrimary,
    #[error("the new cluster has no primary yet")]
    NoNewPrimary,
    #[error("invalid server address \"{address}\"")]
    InvalidServerAddress { address: String },
    #[error("node \"{node}\" has not reported the address of its new server")]
    ServerAddressUnknown { node: String },
    #[error("address {address} leads to the other cluster")]
    WrongCluster { address: HostPort },
    #[error("the subscribing cluster is changing its primary")]
    SubscriberChangingPrimary,
    #[error("this agent did not receive the updated cluster state within {}", HumanDuration(*.0))]
    StateNotApplied(Duration),
    #[error("no upgrade is in progress")]
    NotInProgress,
    #[error("the initial copy is not complete")]
    CopyIncomplete,
    #[error("could not record the result of the comparison: {0}")]
    ComparisonNotRecorded(#[source] ProposeError),
    #[error("the upgrade was aborted")]
    Aborted,
    #[error("the upgrade has ended")]
    Ended,

    // Queries.
    #[error("a statement on {server} made no progress for {}", HumanDuration(*after))]
    StatementStalled { server: HostPort, after: Duration },
    #[error("a query unexpectedly returned no value")]
    NoValue,
    /// The rows of a query do not have the expected form. The field names the action that needed them.
    #[error("could not {0}")]
    UnexpectedRows(&'static str),
    #[error("could not read parameter \"{0}\"")]
    MissingParameter(&'static str),

    // The copy of the schema.
    #[error("cannot replicate table {table}. {hint}")]
    NoReplicaIdentity { table: String, hint: String },
    #[error(transparent)]
    Client(#[from] agent_postgres::ClientError),
    #[error("the output of pg_dump contains no \\connect command")]
    DumpWithoutConnect,

    // Logical replication.
    #[error(transparent)]
    Gap(#[from] Gap),
    #[error("rollback is no longer possible: {0}; run `pgctl upgrade finish`")]
    RollbackImpossible(Gap),
    #[error("replication fails in table \"{table}\": {detail}")]
    TableReplication { table: String, detail: String },
    #[error("replication fails in database \"{database}\": {detail}")]
    DatabaseReplication { database: String, detail: String },
    #[error(
        "replication fails in database \"{database}\"; see the server log of the subscribing cluster's primary"
    )]
    WorkerRestarting { database: String },
    /// A marker row, which is written on the publisher to prove that replication has caught up, did not arrive in time.
    #[error("replication of database \"{database}\" did not catch up within {} ms; see `pgctl upgrade status`", timeout.as_millis())]
    MarkerTimeout { database: String, timeout: Duration },
    #[error("the marker row is missing from table \"pgctl_upgrade.mark\"; {START_AGAIN}")]
    MarkerRowMissing,
    #[error("publication \"{0}\" does not exist")]
    PublicationMissing(&'static str),
    #[error("replication slot \"{slot}\" is missing or ahead of the publisher's WAL")]
    SlotMissingOrAhead { slot: String },
    #[error("could not drop replication slot \"{slot}\": the slot is still active")]
    SlotActive { slot: String },
    #[error("timed out after {}", HumanDuration(*.0))]
    SlotSyncTimeout(Duration),
    #[error("could not clean up database \"{database}\": {object} still exists")]
    LeftoverObject { database: String, object: String },

    // Cutover and rollback.
    #[error("rollout \"{name}\" has not finished; see `pgctl ddl status`")]
    RolloutInProgress { name: String },
    #[error(
        "the new cluster does not have its standbys in sync; run `pgctl list` against the new cluster's agents"
    )]
    StandbysNotInSync,
    #[error("the old cluster failed over with data loss, so the new one may have diverged")]
    OldClusterLostCommits,
    #[error("remove these differences between the clusters, or repeat the command with{options}: {list}")]
    UnacceptedDifferences { options: String, list: String },
    #[error("replication lag in database \"{database}\" stayed above {} s", limit.as_secs())]
    LagTooHigh { database: String, limit: Duration },
    #[error("database \"{database}\" has prepared transaction {gid}; commit it or roll it back")]
    PreparedTransaction { database: String, gid: String },
    #[error(
        "the consumer of replication slot \"{slot}\" in database \"{database}\" did not catch up within {} s and would miss \
         changes on the other cluster; retry when it has caught up, or drop the slot if it is unused: SELECT \
         pg_drop_replication_slot({})",
        timeout.as_secs(),
        sql_literal(slot)
    )]
    ConsumerLagging {
        slot: String,
        database: String,
        timeout: Duration,
    },
    #[error("disconnecting clients and applying the last changes took longer than {}; the next attempt may pause them for {}", HumanDuration(*limit), HumanDuration(*next))]
    PauseTooLong { limit: Duration, next: Duration },

    // `pg_upgrade`, on the data directory or on a file copy.
    #[error("the new cluster's agent has not started on the primary's node; see the agent log")]
    NewAgentNotStarted,
    #[error("this node has no PostgreSQL server")]
    NoServer,
    #[error("this node is not a member of the new cluster")]
    NotInNewCluster,
    /// `initdb` or `pg_upgrade --check` failed. That requires a change to the database or the host.
    #[error(transparent)]
    Preparation(PgError),
    #[error(
        "no standby is in sync to preserve the data if pg_upgrade fails while swapping files; check \
         `pgctl list`, or run `pgctl upgrade abort` and start again with --pg-upgrade=link"
    )]
    NoStandbyForSwap,
    #[error(
        "inactive replication slot \"{slot}\" in database \"{database}\" has unconsumed changes, on which pg_upgrade \
         would fail; start its consumer and keep it running during the cutover, or drop the slot if it is unused: \
         SELECT pg_drop_replication_slot({})",
        sql_literal(slot)
    )]
    UnconsumedSlot { slot: String, database: String },
    #[error("no standby has received the last WAL, so a failed swap could lose commits")]
    LastWalNotReplicated,
    #[error("the agent exited while pg_upgrade was running")]
    ConversionInterrupted,
    #[error("the new version's data directory is missing on this node")]
    NewDataMissing,
    #[error("the new version is serving clients, but its planner statistics are incomplete: {0}")]
    StatisticsIncomplete(#[source] PgError),
    /// The server or a program failed on the file copy. A retry would take another base backup of production while the
    /// schema stays frozen.
    #[error("{0}; {START_AGAIN}")]
    FileCopyUnusable(#[source] PgError),
    /// The upgrade could fall back to copying rows, but `--copy-files` was chosen to avoid that.
    #[error(
        "the old cluster changed its primary, and later writes are missing on the new cluster; {START_AGAIN}"
    )]
    FileCopySlotLost,
    #[error("{0}; {START_AGAIN}")]
    GapAfterFileCopy(Gap),
}

impl UpgradeError {
    /// Returns how the error can be resolved.
    pub fn class(&self) -> ErrorClass {
        use UpgradeError::*;
        match self {
            Postgres(error) | StatisticsIncomplete(error) => match error.sqlstate() {
                None => error.class(),
                sqlstate => classify_sqlstate(sqlstate),
            },
            Sql(error) => classify_sqlstate(error.code.as_deref()),

            FileCopyUnusable(_) | FileCopySlotLost | GapAfterFileCopy(_) => ErrorClass::Fatal,

            Preparation(_) | NoReplicaIdentity { .. } | DumpWithoutConnect | RollbackImpossible(_)
            | TableReplication { .. } | MarkerRowMissing | UnacceptedDifferences { .. } => ErrorClass::NeedsOperator,

            // A failover, a restart or a lagging agent can cause these.
            Propose(_) | Agent(_) | NoOldPrimary | NoNewPrimary | InvalidServerAddress { .. }
            | ServerAddressUnknown { .. } | WrongCluster { .. } | SubscriberChangingPrimary | StateNotApplied(_)
            | NotInProgress | Aborted | Ended | Gap(_) | OldClusterLostCommits | SlotMissingOrAhead { .. }
            | NewAgentNotStarted | NoServer | NotInNewCluster | ConversionInterrupted | NewDataMissing
            | ComparisonNotRecorded(_)
            // These conditions can end without an operator.
            | CopyIncomplete | StatementStalled { .. } | MarkerTimeout { .. }
            | SlotActive { .. } | SlotSyncTimeout(_) | RolloutInProgress { .. } | StandbysNotInSync
            | LagTooHigh { .. } | PreparedTransaction { .. } | ConsumerLagging { .. } | PauseTooLong { .. }
            | NoStandbyForSwap | UnconsumedSlot { .. } | LastWalNotReplicated
            // The cause is unknown. If it lasts, the step's deadline calls an operator.
            | Io(_) | Json(_) | Task(_) | Row(_) | NoValue | UnexpectedRows(_) | MissingParameter(_)
            | Client(_)
            | DatabaseReplication { .. } | WorkerRestarting { .. } | PublicationMissing(_)
            | LeftoverObject { .. } => ErrorClass::Retry,
        }
    }

    pub fn is_lock_timeout(&self) -> bool {
        let sqlstate = match self {
            UpgradeError::Postgres(error) => error.sqlstate(),
            UpgradeError::Sql(error) => error.code.as_deref(),
            _ => None,
        };
        sqlstate == Some(SqlState::LOCK_NOT_AVAILABLE.code())
    }

    /// Converts the error for the procedure runner. If clients may be waiting for the step, it keeps its fast retry.
    /// The exceptions are two findings about reverse replication, which are made after the new cluster accepts clients.
    pub fn to_step_error(&self, clients_may_wait: bool) -> StepError {
        let class = match self {
            UpgradeError::RollbackImpossible(_) | UpgradeError::TableReplication { .. } => self.class(),
            _ if clients_may_wait => ErrorClass::Retry,
            _ => self.class(),
        };
        let message = self.to_string();
        StepError { class, message }
    }
}

/// Classifies a database error. `None` means that the connection broke or timed out.
///
/// Few SQLSTATEs prove that the same attempt fails again. Besides lock timeouts and read-only servers, these are
/// retried too: a rejected login, because the new cluster's agent creates the upgrade's role concurrently; a missing
/// object, because each attempt lists the objects again; and `feature_not_supported`, which a demoted primary reports
/// for logical decoding.
fn classify_sqlstate(sqlstate: Option<&str>) -> ErrorClass {
    match sqlstate.map(SqlState::from_code) {
        Some(SqlState::INSUFFICIENT_PRIVILEGE | SqlState::SYNTAX_ERROR) => ErrorClass::NeedsOperator,
        _ => ErrorClass::Retry,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sql_error(code: Option<&str>) -> UpgradeError {
        UpgradeError::Sql(SqlError {
            code: code.map(str::to_owned),
            message: "permission denied (SQLSTATE 42501)".to_owned(),
        })
    }

    #[test]
    fn database_errors_are_classified_by_sqlstate_and_not_by_message() {
        assert_eq!(sql_error(Some("42501")).class(), ErrorClass::NeedsOperator);
        assert_eq!(sql_error(None).class(), ErrorClass::Retry);
        for code in [
            "08006", "57P01", "55P03", "40P01", "25006", "28P01", "28000", "3D000", "0A000",
        ] {
            assert_eq!(sql_error(Some(code)).class(), ErrorClass::Retry, "{code}");
        }
    }

    #[test]
    fn a_step_that_clients_wait_for_keeps_its_fast_retry() {
        let denied = sql_error(Some("42501"));
        assert_eq!(denied.to_step_error(false).class, ErrorClass::NeedsOperator);
        assert_eq!(denied.to_step_error(true).class, ErrorClass::Retry);
    }

    #[test]
    fn a_gap_is_fatal_after_a_file_copy_and_needs_an_operator_after_the_cutover() {
        let gap = || Gap::SlotLost("app".to_owned());
        let after_file_copy = UpgradeError::GapAfterFileCopy(gap()).to_step_error(false);
        assert_eq!(after_file_copy.class, ErrorClass::Fatal);
        let after_cutover = UpgradeError::RollbackImpossible(gap()).to_step_error(true);
        assert_eq!(after_cutover.class, ErrorClass::NeedsOperator);
    }
}
