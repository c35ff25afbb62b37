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
pub(crate) mod pause_limit;
pub(super) mod reconcile;
pub(super) mod sequences;

use super::error::UpgradeError;
use super::executor::UpgradeExecutor;
use super::new_cluster::cron_jobs::CronJobs;
use super::new_cluster::forwarding::route_subscriptions;
use super::primary::{connect, fetch_new_cluster};
use super::replication::continuity::lost_commits_since;
use super::service::set_new_cluster_admission;
use agent_core::cluster::{ClusterState, Upgrade, UpgradePhase};
use agent_ports::ProposeError;
use agent_ports::trace::Traced;
use agent_postgres::Session;
use cutover_database::PreparedCutover;
use futures::future::OptionFuture;
use reconcile::{Difference, Direction, UpgradeGate};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use units::HumanDuration;

/// How long a single wait of a cutover may take.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(1);
const READINESS_POLL: Duration = Duration::from_millis(250);

impl UpgradeExecutor<'_> {
    /// Switches clients to the new cluster. Until the entry that records the switch is committed, any failure reverts
    /// the attempt.
    pub(super) async fn cut_over(&self) -> Result<(), UpgradeError> {
        // Step 1: compare and prepare, while clients are still served. A failure only discards the operator's request,
        // which is what the argument `true` of `set_status` does.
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
        let prepared = async {
            readiness?;
            if lost_commits_since(&old, self.upgrade.phase_since) {
                return Err(UpgradeError::OldClusterLostCommits);
            }
            // Directly after `pgctl upgrade resume`, the subscriptions may still be disabled.
            if let Some(gap) = cutover_database::ensure_replication(&old, &new, &databases).await? {
                return Err(gap.into());
            }
            // Decide whether the old ports will be forwarded to the new cluster. If so, the subscriptions must reach
            // the old server through a port that bypasses the forwarding.
            let (forwards_ports, obstacles) = self.decide_on_forwarding().await?;
            let publisher = if forwards_ports {
                old.through_bypass(self.upgrade)
            } else {
                old.clone()
            };
            route_subscriptions(&publisher, &new, &databases).await?;
            // The new cluster must have the old one's latest settings and other operator state.
            self.confirm_inheritance(&new.agent).await?;
            let (mut blocking_obstacles, remark) = self.classify_obstacles(obstacles);
            blocking_obstacles.extend(self.side_by_side_differences(&old, &new).await?);
            // Reconcile the clusters. Any difference that was not accepted stops the cutover.
            let mut snapshot = gate.pass(blocking_obstacles).await?;
            snapshot.remarks.extend(remark);
            let new_agent_channel = connect(self.upgrades, &new.agent).await?;
            let extension_rows = std::mem::take(&mut snapshot.extension_rows);
            Ok::<_, UpgradeError>((
                snapshot,
                cutover_database::prepare(&old, &new, &databases, extension_rows).await?,
                new_agent_channel,
            ))
        };
        // `snapshot` is what the comparison saw, and `prepared.pairs` has sessions to both clusters for each database.
        let (snapshot, prepared, new_agent_channel) = match prepared.await {
            Ok(prepared) => prepared,
            Err(why) => {
                self.set_status(&format!("could not start the cutover: {why}"), true, None)
                    .await;
                return Ok(());
            }
        };
        // Step 2: pause the poolers, and reject clients.
        let Some((paused_at, jobs)) = self
            .begin_switch_or_clean_up(&prepared, UpgradePhase::CuttingOver)
            .await?
        else {
            return Ok(());
        };
        // Step 3: wait until the old server has no clients (`admits_clients` is then `Some(false)`), replicate the
        // rest, and record the outcome.
        let attempt = self.wait_for_phase(UpgradePhase::CuttingOver).await?;
        let finish_switch = async {
            let rejected = async {
                while self.server.clients().admits_clients() != Some(false) {
                    tokio::time::sleep(POLL).await;
                }
            };
            rejected.step("reject clients").await;
            tracing::info!(after = %HumanDuration(paused_at.elapsed()), "all client sessions have ended");
            agent_ports::failpoint::reach("cutover-clients-closed");
            cutover_database::finish_replication(
                &prepared.pairs,
                gate.pass_while_paused(&snapshot, &prepared.pairs),
            )
            .await?;
            jobs.correct_ports(self).await
        };
        self.record_outcome(
            paused_at,
            attempt,
            finish_switch,
            UpgradePhase::Switched,
            UpgradePhase::Following,
        )
        .await?;
        // Step 4: if the switch was recorded, let the new cluster accept clients. Otherwise clean up the attempt.
        let state = self.upgrades.consensus.state();
        if let Some(upgrade) = state
            .upgrade
            .as_ref()
            .filter(|it| it.phase == UpgradePhase::Switched)
        {
            agent_ports::failpoint::reach("cutover-recorded");
            set_new_cluster_admission(&new_agent_channel, &new, upgrade.new_cluster_admission())
                .step("admit clients")
                .await?;
            self.release_poolers(upgrade);
            self.report_pause(paused_at, &prepared.remarks(snapshot.remarks))
                .await;
        } else {
            cutover_database::drop_new_consumer_slots(&prepared.pairs).await;
        }
        Ok(())
    }

    /// Switches clients back to the old cluster, like a cutover in reverse.
    pub(super) async fn roll_back(&self) -> Result<(), UpgradeError> {
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        let databases = self.databases(&old).await?;
        let new_agent_channel = connect(self.upgrades, &new.agent).await?;
        let gate = UpgradeGate {
            executor: self,
            from: &new,
            to: &old,
            databases: &databases,
            direction: Direction::Rollback,
        };
        let prepared = async {
            // Step 1: take over what operators changed on the new cluster, and reconcile the clusters while clients are
            // served. Unlike a cutover, a rollback knows of no differences beforehand, hence the empty list.
            self.adopt_changes(&new).await?;
            let mut snapshot = gate.pass(Vec::new()).await?;
            let extension_rows = std::mem::take(&mut snapshot.extension_rows);
            Ok::<_, UpgradeError>((
                snapshot,
                cutover_database::prepare(&new, &old, &databases, extension_rows).await?,
            ))
        };
        let (snapshot, prepared) = match prepared.await {
            Ok(prepared) => prepared,
            Err(why) => {
                // `true` discards the operator's request.
                self.set_status(&format!("could not start the rollback: {why}"), true, None)
                    .await;
                return Ok(());
            }
        };
        // Step 2: pause the poolers, and record that clients must be rejected.
        let Some((paused_at, jobs)) = self
            .begin_switch_or_clean_up(&prepared, UpgradePhase::RollingBack)
            .await?
        else {
            return Ok(());
        };
        // Step 3: make the new cluster reject clients, replicate the rest, and record the outcome.
        let attempt = self.wait_for_phase(UpgradePhase::RollingBack).await?;
        let admission = self
            .upgrades
            .consensus
            .state()
            .upgrade
            .as_ref()
            .map(Upgrade::new_cluster_admission);
        let finish_switch = async {
            let admission = admission.ok_or(UpgradeError::Ended)?;
            set_new_cluster_admission(&new_agent_channel, &new, admission)
                .step("reject clients")
                .await?;
            cutover_database::finish_replication(
                &prepared.pairs,
                gate.pass_while_paused(&snapshot, &prepared.pairs),
            )
            .await?;
            jobs.correct_ports(self).await
        };
        self.record_outcome(
            paused_at,
            attempt,
            finish_switch,
            UpgradePhase::Following,
            UpgradePhase::Switched,
        )
        .await?;
        // Step 4: if the rollback was recorded, wait until the old server accepts clients, and replicate to the new
        // cluster again. Otherwise clean up the attempt.
        if self.current_phase() == Some(UpgradePhase::Following) {
            let admitted = async {
                while self.server.clients().admits_clients() != Some(true)
                    && paused_at.elapsed() < self.upgrades.pause_limit.get()
                {
                    tokio::time::sleep(POLL).await;
                }
            };
            admitted.step("admit clients").await;
            self.report_pause(paused_at, &prepared.remarks(snapshot.remarks))
                .await;
            agent_ports::failpoint::reach("rollback-recorded");
            cutover_database::reverse_replication(&old, &new, &databases).await?;
        } else {
            cutover_database::drop_new_consumer_slots(&prepared.pairs).await;
        }
        Ok(())
    }

    /// Returns the blocking obstacles, and a remark. Obstacles to port forwarding block only `--replace`; other
    /// upgrades proceed without forwarding.
    pub(super) fn classify_obstacles(&self, obstacles: Vec<Difference>) -> (Vec<Difference>, Option<String>) {
        if self.upgrade.options.replaces || obstacles.is_empty() {
            return (obstacles, None);
        }
        let why = super::cutover::reconcile::describe(&obstacles.iter().collect::<Vec<_>>());
        let remark = format!("clients must use the new ports, because the old ones are not forwarded: {why}");
        (Vec::new(), Some(remark))
    }

    /// Calls `begin_switch`, and drops the slots that the preparation created for consumers if the switch does not
    /// begin.
    async fn begin_switch_or_clean_up<'p>(
        &self,
        prepared: &'p PreparedCutover,
        phase: UpgradePhase,
    ) -> Result<Option<(Instant, CronJobs<'p>)>, UpgradeError> {
        let paused_at = async {
            let jobs = CronJobs::wait_for_gap(&prepared.pairs, WAIT_TIMEOUT).await?;
            let backends = match prepared.pairs.first() {
                Some(pair) => tcp_backend_pids(&pair.from).await?,
                None => BTreeSet::new(),
            };
            Ok(self.begin_switch(phase, backends).await?.map(|at| (at, jobs)))
        };
        let paused_at = paused_at.await;
        if !matches!(paused_at, Ok(Some(_))) {
            cutover_database::drop_new_consumer_slots(&prepared.pairs).await;
        }
        paused_at
    }

    /// Pauses the poolers and enters `phase`, which rejects clients. Returns when the pause began, or `None` if a
    /// pooler cannot be paused. `backends` are the process IDs of the server that clients write to.
    pub(super) async fn begin_switch(
        &self,
        phase: UpgradePhase,
        backends: BTreeSet<i32>,
    ) -> Result<Option<Instant>, UpgradeError> {
        let poolers = (self.upgrades.poolers)();
        let paused = OptionFuture::from(poolers.as_ref().map(|poolers| poolers.pause(backends)));
        let pooler_hold = match paused.await.transpose() {
            Ok(pooler_hold) => pooler_hold,
            Err(why) => {
                let why = format!("clients were not switched: could not pause a connection pooler: {why}");
                // `true` discards the operator's request.
                self.set_status(&why, true, None).await;
                return Ok(None);
            }
        };
        let paused_at = Instant::now();
        self.advance_to(phase)
            .step("record the start of the switch")
            .await?;
        if pooler_hold.is_some() {
            // Keep the hold until the local state shows the new phase. Otherwise the task that resumes the poolers
            // would still see a cluster that accepts clients.
            let mut states = self.upgrades.consensus.watch();
            let applied = states.wait_for(|state| {
                state.upgrade.as_ref().map(|it| it.phase_since) != Some(self.upgrade.phase_since)
            });
            drop(tokio::time::timeout(WAIT_TIMEOUT, applied).await);
        }
        Ok(Some(paused_at))
    }

    /// Lets the poolers resume, because the new cluster accepts clients.
    pub(super) fn release_poolers(&self, upgrade: &Upgrade) {
        if let Some(poolers) = (self.upgrades.poolers)() {
            poolers.new_cluster_serves(upgrade.new_cluster_sequence);
        }
    }

    /// Runs `work` within the remaining pause, and records which cluster serves clients: `success_phase` on success,
    /// `failure_phase` otherwise. `attempt` is the number from `wait_for_phase`. `advance_from_turn` proposes a phase
    /// together with that number, which ties the proposal to this attempt.
    async fn record_outcome(
        &self,
        paused_at: Instant,
        attempt: u64,
        work: impl Future<Output = Result<(), UpgradeError>>,
        success_phase: UpgradePhase,
        failure_phase: UpgradePhase,
    ) -> Result<(), UpgradeError> {
        let limit = &self.upgrades.pause_limit;
        let remaining = limit.get().saturating_sub(paused_at.elapsed());
        let outcome = match tokio::time::timeout(remaining, work).await {
            Ok(outcome) => outcome,
            Err(_) => Err(UpgradeError::PauseTooLong {
                limit: limit.get(),
                next: limit.raise(),
            }),
        };
        let why = match outcome {
            Ok(()) => match self
                .record_switch(paused_at, attempt, success_phase)
                .step("record the switch")
                .await
            {
                Ok(()) => {
                    limit.reset();
                    tracing::info!(after = %HumanDuration(paused_at.elapsed()), side = success_phase.name(), "recorded which cluster serves clients");
                    return self.wait_for_phase(success_phase).await.map(drop);
                }
                // The entry may have been committed despite the error. The log accepts whichever of the two entries
                // comes first.
                Err(error) => error.into(),
            },
            Err(why) => why,
        };
        tracing::warn!(why = why.to_string(), "clients were not switched");
        if let Err(error) = self.advance_from_turn(attempt, failure_phase).await {
            // The next step sees in the state which entry, if any, was committed.
            tracing::warn!(%error, "could not immediately revert the attempt to switch clients");
        }
        // Only set the message: `false` discards no request, and `None` records no duration of the pause.
        self.set_status(&format!("clients were not switched: {why}"), false, None)
            .await;
        Ok(())
    }

    /// Proposes `phase` until the outcome is known or the pause is over, so that a new Raft leader reverts no switch.
    /// The state accepts only one entry for `attempt`.
    async fn record_switch(
        &self,
        paused_at: Instant,
        attempt: u64,
        phase: UpgradePhase,
    ) -> Result<(), ProposeError> {
        let mut may_be_committed = false;
        loop {
            match self.advance_from_turn(attempt, phase).await {
                Err(ProposeError::Unknown { .. })
                    if paused_at.elapsed() < self.upgrades.pause_limit.get() =>
                {
                    may_be_committed = true
                }
                Err(ProposeError::Rejected(_))
                    if may_be_committed && self.wait_for_phase(phase).await.is_ok() =>
                {
                    return Ok(());
                }
                result => return result,
            }
        }
    }

    /// Logs the completed switch, and records in the upgrade's status how long clients were paused.
    async fn report_pause(&self, paused_at: Instant, remarks: &str) {
        let pause_millis = u64::try_from(paused_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(pause_ms = pause_millis, "switched clients to the other cluster");
        self.set_status(remarks, false, Some(pause_millis)).await;
    }

    fn current_phase(&self) -> Option<UpgradePhase> {
        self.upgrades
            .consensus
            .state()
            .upgrade
            .as_ref()
            .map(|upgrade| upgrade.phase)
    }

    /// Waits until this node has applied `phase`. Returns the number of the latest change of whether clients are
    /// accepted, which identifies this attempt to switch them.
    async fn wait_for_phase(&self, phase: UpgradePhase) -> Result<u64, UpgradeError> {
        let mut states = self.upgrades.consensus.watch();
        let has_phase = |state: &Arc<ClusterState>| {
            let upgrade = state.upgrade.as_ref();
            upgrade.is_some_and(|upgrade| upgrade.phase == phase && upgrade.id == self.upgrade.id)
        };
        let result = tokio::time::timeout(WAIT_TIMEOUT, states.wait_for(has_phase)).await;
        match result {
            Ok(Ok(state)) => Ok(state.clients.sequence),
            _ => Err(UpgradeError::StateNotApplied(WAIT_TIMEOUT)),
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
        let data_nodes = cluster.members.iter().filter(|member| member.kind == "data");
        let has_standbys = data_nodes.count() > 1;
        match cluster.sync {
            Some(sync) if sync.changing || (sync.degraded && has_standbys) => {
                Err(UpgradeError::StandbysNotInSync)
            }
            _ => Ok(()),
        }
    }
}

/// Returns the process IDs of the backends whose clients are connected through TCP.
async fn tcp_backend_pids(session: &Session) -> Result<BTreeSet<i32>, UpgradeError> {
    let sql = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND client_port > 0";
    let rows = session.rows("list the backends", sql, WAIT_TIMEOUT).await?;
    Ok(rows.values::<i32>()?.into_iter().collect())
}
