//! Major upgrades: a new cluster runs on the same hosts as the old one, and is kept current by logical replication.
//!
//! The old cluster's replicated state describes the upgrade (`agent_core::cluster::Upgrade`), and the agent of its
//! primary executes it. That executor is stateless: each step first inspects what exists, so any other agent can resume
//! it.
//!
//! * `plan`: finds blockers before the upgrade starts.
//! * `steps`, `executor`: the procedure runner's interface, and the steps.
//! * `new_cluster`: the new cluster's agent on each node, its configuration, inherited state and ports.
//! * `replication`: the initial copy, logical replication in either direction, and proofs that it is complete.
//! * `cutover`: switches clients to the new cluster or back, and copies or reports everything other than rows.
//! * `finish`: the final backup, the cleanup, and the replacement of the old cluster.
//! * `pg_upgrade`: the offline method, during which clients wait.
//! * `agents`: requests to the new cluster's agents.
//! * `cluster_server`, `query`: sessions with a server of either cluster, and the queries in them.
//! * `primary`: finds either cluster's primary.
//! * `endpoint`: such a primary, or a server on this node.
//! * `poolers`: the connection poolers, which a cutover pauses.
//! * `promotion`: the history of either cluster.
//! * `error`: the errors, and whether a retry can resolve them.
//! * `service`: the gRPC services for `pgctl` and between the two clusters.
//!
//! Invariants:
//! * Each cluster accepts clients according to its own replicated state, and the new cluster's state follows the old
//!   one's. A cutover is therefore a single entry in one log.
//! * The agent's management of its server, including promotions, never waits for this module.

mod agents;
mod cluster_server;
mod cutover;
mod endpoint;
mod error;
mod executor;
mod finish;
mod new_cluster;
mod pg_upgrade;
mod plan;
mod poolers;
mod primary;
mod promotion;
mod query;
mod replication;
mod service;
mod steps;

pub use finish::replacement::{Replaced, retire_old_server};
pub use new_cluster::cron_jobs::maintain_job_ports;
pub use new_cluster::forwarding::forward_ports;
pub use new_cluster::new_agent::NewAgentRequest;
pub use new_cluster::node_file::{NodeFile, PredecessorInfo};
pub use poolers::{PoolerHold, Poolers};
pub use service::UpgradeService;

use agent_core::cluster::{Command, UpgradeCommand, UpgradeUpdate};
use agent_core::ids::{Epoch, RequestId};
use agent_core::view::ClusterView;
use agent_ports::connections::Connector;
use agent_ports::wall_time::stamp;
use agent_ports::{Consensus, ProposeError};
use agent_postgres::{Instance, find_binaries};
use error::UpgradeError;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Finds the binary directory of a major version. This runs the binaries, so it uses a blocking thread.
async fn find_bin_dir(bin_dir: Option<&str>, major: u32) -> Result<PathBuf, UpgradeError> {
    let bin_dir = bin_dir.map(PathBuf::from);
    let found = tokio::task::spawn_blocking(move || find_binaries(bin_dir.as_deref(), major)).await;
    Ok(found??)
}

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The node's components that upgrades use.
pub struct Upgrades {
    pub consensus: Arc<dyn Consensus>,
    /// `None` on a witness, a node without PostgreSQL.
    pub server: Option<Instance>,
    pub connector: Connector,
    pub file: NodeFile,
    /// Returns the epoch (the numbered period of one primary) in which the local server currently accepts writes.
    pub writable: Box<dyn Fn() -> Option<Epoch> + Send + Sync>,
    /// Returns the latest reports of all nodes.
    pub reports: Box<dyn Fn() -> Arc<ClusterView> + Send + Sync>,
    /// Returns the poolers, which are paused during a cutover.
    pub poolers: Box<dyn Fn() -> Option<Arc<dyn Poolers>> + Send + Sync>,
    /// The progress counters that operators see.
    pub meters: agent_runner::Meters,
    pub persistent_error: replication::persistent_error::PersistentError,
    pub pause_limit: cutover::pause_limit::PauseLimit,
}

impl Upgrades {
    async fn propose(
        &self,
        request: Option<RequestId>,
        upgrade_command: UpgradeCommand,
    ) -> Result<(), ProposeError> {
        let command = Command::Upgrade {
            request,
            action: Box::new(upgrade_command),
            at: stamp(),
        };
        self.consensus.propose(command, PROPOSAL_TIMEOUT).await.map(drop)
    }

    async fn update(&self, id: &RequestId, update: UpgradeUpdate) -> Result<(), ProposeError> {
        let id = id.clone();
        self.propose(None, UpgradeCommand::Update { id, update }).await
    }
}
