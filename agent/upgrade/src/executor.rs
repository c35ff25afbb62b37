//! The context in which the old cluster's primary executes one step of a major upgrade by logical replication.
//!
//! Each phase has a method that is called repeatedly until it advances the phase:
//!
//! | Module | Methods | Purpose |
//! |---|---|---|
//! | `initial_copy` | `build`, `copy` | Wait for the new cluster, and copy the data to it |
//! | `monitoring` | `follow`, `stay_paused`, `run_switched` | Keep replication running, before and after the cutover |
//! | `ending` | `finish`, `abort` | Remove the upgrade's objects |
//!
//! Any step can record a message for operators (`status`). The cutover itself is in `crate::cutover`.

mod ending;
mod initial_copy;
mod monitoring;
mod status;

use crate::Upgrades;
use crate::error::UpgradeError;
use crate::primary::Primary;
use crate::replication::schema;
use agent_core::cluster::{ClusterState, Upgrade, UpgradeCommand, UpgradePhase};
use agent_core::ids::Epoch;
use agent_ports::{ProposeError, SchemaServer, SqlRole};
use agent_postgres::Instance;
use pg_client::catalog::Database;

/// The context of one step: the local node, and the state that the step is based on.
pub(super) struct UpgradeExecutor<'a> {
    /// The agent's upgrade service. Its `propose` writes a command to the Raft log. The steps pass `None` as the
    /// request ID, because they do not answer an API call.
    pub upgrades: &'a Upgrades,
    pub server: &'a Instance,
    pub state: &'a ClusterState,
    /// The replicated record of the running upgrade. Its `to` is the new major version.
    pub upgrade: &'a Upgrade,
    /// The numbered period of the current primary in which this step runs.
    pub epoch: Epoch,
}

impl UpgradeExecutor<'_> {
    /// Proposes entering `phase`, based on the cluster state that this step began with.
    pub(super) async fn advance_to(&self, phase: UpgradePhase) -> Result<(), UpgradeError> {
        Ok(self
            .advance_from_sequence(self.state.clients.sequence, phase)
            .await?)
    }

    /// Proposes entering `phase`. `admission_sequence` is the sequence number of the client admission state (accepting
    /// or rejecting) that the caller has seen.
    pub(super) async fn advance_from_sequence(
        &self,
        admission_sequence: u64,
        phase: UpgradePhase,
    ) -> Result<(), ProposeError> {
        let command = UpgradeCommand::Reach {
            id: self.upgrade.id.clone(),
            epoch: self.epoch,
            sequence: admission_sequence,
            phase,
        };
        self.upgrades.propose(None, command).await
    }

    pub(super) fn old_primary(&self) -> Result<Primary, UpgradeError> {
        Primary::of_old_cluster(self.state, self.upgrade)
    }

    pub(super) async fn new_primary(&self) -> Result<Primary, UpgradeError> {
        Primary::of_new_cluster(self.upgrades, self.state, self.upgrade).await
    }

    pub(super) async fn databases(&self, old: &Primary) -> Result<Vec<Database>, UpgradeError> {
        schema::databases(&old.open("postgres").await?).await
    }

    pub(super) async fn local_session(&self) -> Result<Box<dyn agent_ports::SqlSession>, UpgradeError> {
        Ok(self.server.open("postgres", SqlRole::Agent, &[]).await?)
    }

    /// Fails while a rollout, a schema change that pgctl executes, is in progress.
    pub(super) fn require_no_rollout(&self) -> Result<(), UpgradeError> {
        let unfinished_rollout = self
            .state
            .rollouts
            .current
            .as_ref()
            .filter(|rollout| !rollout.phase.has_ended());
        if let Some(rollout) = unfinished_rollout {
            return Err(UpgradeError::RolloutInProgress {
                name: rollout.plan.name.clone(),
            });
        }
        Ok(())
    }
}
