//! The errors of `pgctl recover`.

use crate::driver::error::PerformError;
use agent_core::cluster::Rejected;
use agent_core::cluster::recovery::Refusal;
use agent_ports::PortError;
use agent_ports::grpc_error::refuse;
use agent_postgres::PgError;
use pg_formats::Position;
use tonic::{Code, Status};

#[derive(Debug, thiserror::Error)]
pub(super) enum RecoveryError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("this node was removed from the cluster")]
    Removed,
    #[error("the agent of node \"{0}\" belongs to another cluster, or to the result of an earlier recovery")]
    OtherCluster(String),
    #[error("the agent of node \"{name}\" is running, but did not report its state: {error}")]
    NoSurvey { name: String, error: String },
    #[error("PostgreSQL on node \"{0}\" is running, but no agent of this cluster responds there")]
    ServerAlive(String),
    #[error(
        "node \"{0}\" has lost its agent's state, but has a data directory that may contain newer commits"
    )]
    DataWithoutState(String),
    #[error("the surviving nodes or their data changed after the confirmation")]
    PlanChanged,
    #[error("the fetched WAL is readable only up to {0}")]
    ShortWal(Position),
    #[error("could not fetch WAL from the repository: {0}")]
    Fetch(#[from] PortError),
    #[error(transparent)]
    Server(#[from] PgError),
    #[error(transparent)]
    Stop(#[from] PerformError),
    #[error(transparent)]
    State(#[from] Rejected),
    #[error("could not write the recovered cluster state: {0}")]
    Store(#[from] std::io::Error),
}

impl From<RecoveryError> for Status {
    fn from(error: RecoveryError) -> Status {
        let (id, hint) = match &error {
            RecoveryError::Refused(refusal) => refusal.id_and_hint(),
            RecoveryError::Removed => ("not-a-member", "Run the command on a member."),
            RecoveryError::OtherCluster(_) => ("other-cluster", "Run \"pgctl status\" on that node."),
            RecoveryError::NoSurvey { .. } => (
                "survivor-not-ready",
                "Wait for that agent to start, upgrade it, or power its machine off.",
            ),
            RecoveryError::ServerAlive(_) => (
                "lost-node-alive",
                "Start the agent on that node, or power its machine off.",
            ),
            RecoveryError::DataWithoutState(_) => (
                "data-without-state",
                "To keep those commits, bootstrap the cluster again from its data directories (see \"Lost majority\" \
                 in docs/disaster-recovery.md). To lose them, stop that node's agent and repeat the command.",
            ),
            RecoveryError::PlanChanged => ("plan-changed", "Repeat the command to see the new plan."),
            RecoveryError::Fetch(_) | RecoveryError::ShortWal(_) => (
                "wal-not-fetched",
                "Fix the cause and repeat the command. To continue with the WAL fetched so far, use --repository-wal none.",
            ),
            RecoveryError::Server(_)
            | RecoveryError::Stop(_)
            | RecoveryError::State(_)
            | RecoveryError::Store(_) => ("recovery-failed", "Fix the cause and repeat the command."),
        };
        refuse(
            Code::FailedPrecondition,
            id,
            format!("cannot recover: {error}"),
            hint,
        )
    }
}
