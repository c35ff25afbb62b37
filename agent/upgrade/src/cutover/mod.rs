//! Switches clients between the two clusters of a major upgrade: a cutover to the new one, or a rollback to the old
//! one.
//!
//! Both run on the old cluster's primary, in the same steps:
//!
//! * Step 1: Compare the clusters and prepare the target, while clients are still served. `UpgradeGate::pass` does the
//!   comparison, and fails on any difference that the operator has not accepted.
//! * Step 2: Pause the connection poolers and reject clients (phase `CuttingOver` or `RollingBack`).
//! * Step 3: Replicate the remaining changes, and compare again. Then commit the one Raft log entry that decides which
//!   cluster serves clients: phase `Switched` for the new one, or `Following` for the old one.
//! * Step 4: Let the target accept clients, or clean up after a failed attempt.
//!
//! In the methods here, `self.upgrade` is the upgrade's record as it was when the step began, and `self.upgrades` is
//! the agent's upgrade service. A *consumer slot* is a logical replication slot that the preparation provides on the
//! target for a consumer of the source's changes.

pub(super) mod cutover_database;
pub(super) mod database_pair;
pub(super) mod extension_rows;
pub(super) mod extension_updates;
pub(super) mod logical_slots;
pub(super) mod losses;
pub(super) mod not_valid_constraints;
mod pause;
pub(crate) mod pause_limit;
pub(super) mod reconcile;
pub(super) mod sequences;
pub(super) mod unconsumed_slots;

use super::agents::{connect, fetch_new_cluster};
use super::error::UpgradeError;
use super::executor::UpgradeExecutor;
use super::new_cluster::forwarding::decision::route_subscriptions;
use super::primary::Primary;
use super::replication::continuity::lost_commits_since;
use super::service::set_new_cluster_admission;
use agent_core::cluster::{MemberKind, Upgrade, UpgradePhase};
use agent_ports::trace::Traced;
use cutover_database::PreparedCutover;
use pause::ClientPause;
use reconcile::{Difference, Direction, GateSnapshot, UpgradeGate};
use std::time::{Duration, Instant};
use tonic::transport::Channel;
use units::HumanDuration;

const POLL: Duration = Duration::from_millis(1);
const READINESS_POLL: Duration = Duration::from_millis(250);

/// The result of step 1.
struct Preparation {
    /// What the comparison saw.
    snapshot: GateSnapshot,
    /// Has sessions to both clusters for each database.
    prepared: PreparedCutover,
    /// The connection to the agent of the new cluster's primary.
    new_agent: Channel,
}

impl Preparation {
    /// Prepares each database, after the clusters have passed `gate`.
    async fn complete(
        gate: &UpgradeGate<'_>,
        mut snapshot: GateSnapshot,
        new_agent: Channel,
    ) -> Result<Preparation, UpgradeError> {
        let extension_rows = std::mem::take(&mut snapshot.extension_rows);
        let prepared = cutover_database::prepare(gate.from, gate.to, gate.databases, extension_rows).await?;
        Ok(Preparation {
            snapshot,
            prepared,
            new_agent,
        })
    }

    /// While clients are paused: replicates the remaining changes, and compares the clusters again.
    async fn finish_replication(&self, gate: &UpgradeGate<'_>) -> Result<(), UpgradeError> {
        let pairs = &self.prepared.pairs;
        cutover_database::finish_replication(pairs, gate.pass_while_paused(&self.snapshot, pairs)).await
    }

    /// Returns the status message for a completed switch.
    fn remarks(&self) -> String {
        self.prepared.remarks(self.snapshot.remarks.clone())
    }
}

impl UpgradeExecutor<'_> {
    /// Switches clients to the new cluster. Until the entry that records the switch is committed, any failure reverts
    /// the attempt.
    pub(super) async fn cut_over(&self) -> Result<(), UpgradeError> {
        // Step 1: compare and prepare, while clients are still served. A failure only discards the operator's request.
        let readiness = self.wait_until_ready().await;
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        let databases = self.databases(&old).await?;
        let gate = UpgradeGate {
            executor: self,
            from: &old,
            to: &new,
            databases: &databases,
            direction: Direction::Cutover,
        };
        let preparation = match readiness {
            Ok(()) => self.prepare_cutover(&gate).await,
            Err(why) => Err(why),
        };
        let preparation = match preparation {
            Ok(preparation) => preparation,
            Err(why) => {
                self.drop_request(&format!("could not start the cutover: {why}"))
                    .await;
                return Ok(());
            }
        };
        // Step 2: pause the poolers, and reject clients.
        let pause = self.begin_switch_or_clean_up(&preparation.prepared, UpgradePhase::CuttingOver);
        let Some(pause) = pause.await? else {
            return Ok(());
        };
        self.attempt_cutover(&gate, &preparation, &pause).await?;
        self.wait_for_end_of(UpgradePhase::CuttingOver).await;
        self.conclude_cutover(&new, &preparation, pause.began).await
    }

    /// Switches clients back to the old cluster, like a cutover in reverse.
    pub(super) async fn roll_back(&self) -> Result<(), UpgradeError> {
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        let databases = self.databases(&old).await?;
        let new_agent = connect(self.upgrades, &new.agent).await?;
        let gate = UpgradeGate {
            executor: self,
            from: &new,
            to: &old,
            databases: &databases,
            direction: Direction::Rollback,
        };
        // Step 1: compare and prepare, while clients are still served.
        let preparation = self.prepare_rollback(&gate, new_agent).await;
        let preparation = match preparation {
            Ok(preparation) => preparation,
            Err(why) => {
                self.drop_request(&format!("could not start the rollback: {why}"))
                    .await;
                return Ok(());
            }
        };
        // Step 2: pause the poolers, and record that clients must be rejected.
        let pause = self.begin_switch_or_clean_up(&preparation.prepared, UpgradePhase::RollingBack);
        let Some(pause) = pause.await? else {
            return Ok(());
        };
        self.attempt_rollback(&gate, &preparation, &pause).await?;
        self.wait_for_end_of(UpgradePhase::RollingBack).await;
        self.conclude_rollback(&gate, &preparation, pause.began).await
    }

    /// Step 1 of a cutover.
    async fn prepare_cutover(&self, gate: &UpgradeGate<'_>) -> Result<Preparation, UpgradeError> {
        let (old, new) = (gate.from, gate.to);
        if lost_commits_since(old, self.upgrade.phase_since) {
            return Err(UpgradeError::OldClusterLostCommits);
        }
        // Directly after `pgctl upgrade resume`, the subscriptions may still be disabled.
        if let Some(gap) = cutover_database::ensure_replication(old, new, gate.databases).await? {
            return Err(gap.into());
        }
        // If the old ports will be forwarded to the new cluster, the subscriptions must bypass them.
        let forwarding = self.decide_on_forwarding().await?;
        let publisher = match forwarding.is_enabled {
            true => old.through_bypass(self.upgrade),
            false => old.clone(),
        };
        route_subscriptions(&publisher, new, gate.databases).await?;
        // The new cluster must have the old one's latest settings and other operator state.
        self.confirm_inheritance(&new.agent).await?;
        let mut differences = forwarding.blockers;
        differences.extend(self.side_by_side_differences(old, new).await?);
        for name in self.upgrade.row_differences() {
            let detail = "was found by `pgctl upgrade compare`; correct the rows and compare again";
            differences.push(Difference::new(name, detail));
        }
        let mut snapshot = gate.pass(differences).await?;
        snapshot.remarks.extend(forwarding.remark);
        let new_agent = connect(self.upgrades, &new.agent).await?;
        Preparation::complete(gate, snapshot, new_agent).await
    }

    /// Step 3 of a cutover: waits until the old server has no clients, replicates the rest, and records the outcome.
    async fn attempt_cutover(
        &self,
        gate: &UpgradeGate<'_>,
        preparation: &Preparation,
        pause: &ClientPause<'_>,
    ) -> Result<(), UpgradeError> {
        let attempt = self.wait_for_phase(UpgradePhase::CuttingOver).await?;
        let finish_switch = async {
            self.wait_until_clients_rejected().step("reject clients").await;
            tracing::info!(after = %HumanDuration(pause.began.elapsed()), "all client sessions have ended");
            agent_ports::failpoint::reach("cutover-clients-closed");
            preparation.finish_replication(gate).await?;
            pause.jobs.correct_ports(self).await
        };
        self.record_outcome(
            pause.began,
            attempt,
            finish_switch,
            UpgradePhase::Switched,
            UpgradePhase::Following,
        )
        .await
    }

    /// Step 4 of a cutover: lets the new cluster accept clients if the switch was recorded, and otherwise cleans up.
    async fn conclude_cutover(
        &self,
        new: &Primary,
        preparation: &Preparation,
        paused_at: Instant,
    ) -> Result<(), UpgradeError> {
        let state = self.upgrades.consensus.state();
        let upgrade = state.upgrade.as_ref();
        let Some(upgrade) = upgrade.filter(|it| it.phase == UpgradePhase::Switched) else {
            self.clean_up_if_reverted(preparation, UpgradePhase::Following)
                .await;
            return Ok(());
        };
        agent_ports::failpoint::reach("cutover-recorded");
        set_new_cluster_admission(&preparation.new_agent, new, upgrade.new_cluster_admission())
            .step("admit clients")
            .await?;
        self.release_poolers(upgrade);
        self.report_pause(paused_at, &preparation.remarks()).await;
        Ok(())
    }

    /// Step 1 of a rollback. It first takes over what operators have changed on the new cluster.
    async fn prepare_rollback(
        &self,
        gate: &UpgradeGate<'_>,
        new_agent: Channel,
    ) -> Result<Preparation, UpgradeError> {
        self.adopt_changes(gate.from).await?;
        let snapshot = gate.pass(Vec::new()).await?;
        Preparation::complete(gate, snapshot, new_agent).await
    }

    /// Step 3 of a rollback: makes the new cluster reject clients, replicates the rest, and records the outcome.
    async fn attempt_rollback(
        &self,
        gate: &UpgradeGate<'_>,
        preparation: &Preparation,
        pause: &ClientPause<'_>,
    ) -> Result<(), UpgradeError> {
        let attempt = self.wait_for_phase(UpgradePhase::RollingBack).await?;
        let state = self.upgrades.consensus.state();
        let admission = state.upgrade.as_ref().map(Upgrade::new_cluster_admission);
        let finish_switch = async {
            let admission = admission.ok_or(UpgradeError::Ended)?;
            set_new_cluster_admission(&preparation.new_agent, gate.from, admission)
                .step("reject clients")
                .await?;
            preparation.finish_replication(gate).await?;
            pause.jobs.correct_ports(self).await
        };
        self.record_outcome(
            pause.began,
            attempt,
            finish_switch,
            UpgradePhase::Following,
            UpgradePhase::Switched,
        )
        .await
    }

    /// Step 4 of a rollback: if it was recorded, waits until the old server accepts clients, and replicates to the new
    /// cluster again. Otherwise cleans up.
    async fn conclude_rollback(
        &self,
        gate: &UpgradeGate<'_>,
        preparation: &Preparation,
        paused_at: Instant,
    ) -> Result<(), UpgradeError> {
        if self.current_phase() != Some(UpgradePhase::Following) {
            self.clean_up_if_reverted(preparation, UpgradePhase::Switched)
                .await;
            return Ok(());
        }
        self.wait_until_clients_admitted(paused_at)
            .step("admit clients")
            .await;
        self.report_pause(paused_at, &preparation.remarks()).await;
        agent_ports::failpoint::reach("rollback-recorded");
        let (old, new) = (gate.to, gate.from);
        cutover_database::reverse_replication(old, new, gate.databases).await
    }

    /// Drops the slots that a failed attempt has created, if the upgrade is back in `reverted_phase`. Otherwise the
    /// switch may still turn out to be committed, and the consumers then need those slots.
    async fn clean_up_if_reverted(&self, preparation: &Preparation, reverted_phase: UpgradePhase) {
        if self.current_phase() == Some(reverted_phase) {
            cutover_database::drop_new_consumer_slots(&preparation.prepared.pairs).await;
        }
    }

    /// Waits until the old server rejects clients, and has no client sessions left.
    async fn wait_until_clients_rejected(&self) {
        while self.server.clients().admits_clients() != Some(false) {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until the old server accepts clients, or the pause has reached its limit.
    async fn wait_until_clients_admitted(&self, paused_at: Instant) {
        while self.server.clients().admits_clients() != Some(true)
            && paused_at.elapsed() < self.upgrades.pause_limit.get()
        {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until the new cluster is ready to serve clients. Its standbys may still be joining when the phase
    /// `following` begins.
    async fn wait_until_ready(&self) -> Result<(), UpgradeError> {
        self.require_no_rollout()?;
        let deadline = Instant::now() + database_pair::CATCH_UP_TIMEOUT;
        loop {
            match self.check_ready_to_serve().await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(READINESS_POLL).await,
                result => return result,
            }
        }
    }

    /// Checks that the new cluster's synchronous standbys are in place.
    async fn check_ready_to_serve(&self) -> Result<(), UpgradeError> {
        let cluster = fetch_new_cluster(self.upgrades, self.state, self.upgrade).await?;
        // A single-server cluster is always degraded, as the old one was.
        let data_nodes = cluster
            .members
            .iter()
            .filter(|member| MemberKind::from_name(&member.kind) == Some(MemberKind::Data));
        let has_standbys = data_nodes.count() > 1;
        match cluster.sync {
            Some(sync) if sync.changing || (sync.degraded && has_standbys) => {
                Err(UpgradeError::StandbysNotInSync)
            }
            _ => Ok(()),
        }
    }
}
