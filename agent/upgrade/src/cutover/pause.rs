//! Begins and ends the pause of clients during a major upgrade's cutover or rollback, which switches them to the other
//! cluster.
//!
//! `begin_switch` pauses the connection poolers, and enters a phase in which neither cluster accepts clients.
//! `record_outcome` runs the remaining work within the pause limit. It then commits one of two Raft log entries: the
//! switch, or its reversal. Both name the same *attempt*, and the state machine accepts only the first of them.
//!
//! `self.upgrade` is the upgrade's record as it was when the step began, and `self.upgrades` is the agent's upgrade
//! service. A *consumer* is one of the operator's own logical replication clients.

use super::cutover_database::{self, PreparedCutover};
use crate::error::UpgradeError;
use crate::executor::UpgradeExecutor;
use crate::new_cluster::cron_jobs::CronJobs;
use agent_core::cluster::{ClusterState, Upgrade, UpgradePhase};
use agent_ports::ProposeError;
use agent_ports::trace::Traced;
use agent_postgres::Session;
use futures::future::OptionFuture;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use units::HumanDuration;

/// How long a single wait of a cutover may take.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A pause of the clients that has begun.
pub(super) struct ClientPause<'a> {
    pub began: Instant,
    /// The `pg_cron` jobs, whose ports must be corrected before the pause ends.
    pub jobs: CronJobs<'a>,
}

impl UpgradeExecutor<'_> {
    /// Calls `begin_switch`, and drops the slots that the preparation created for consumers if the switch does not
    /// begin.
    pub(super) async fn begin_switch_or_clean_up<'p>(
        &self,
        prepared: &'p PreparedCutover,
        phase: UpgradePhase,
    ) -> Result<Option<ClientPause<'p>>, UpgradeError> {
        let pause = self.pause_clients(prepared, phase).await;
        if !matches!(pause, Ok(Some(_))) {
            cutover_database::drop_new_consumer_slots(&prepared.pairs).await;
        }
        pause
    }

    /// Waits for a gap between `pg_cron` jobs, and then calls `begin_switch`.
    async fn pause_clients<'p>(
        &self,
        prepared: &'p PreparedCutover,
        phase: UpgradePhase,
    ) -> Result<Option<ClientPause<'p>>, UpgradeError> {
        let jobs = CronJobs::wait_for_gap(&prepared.pairs, WAIT_TIMEOUT).await?;
        let backends = match prepared.pairs.first() {
            Some(pair) => tcp_backend_pids(&pair.from).await?,
            None => BTreeSet::new(),
        };
        let began = self.begin_switch(phase, backends).await?;
        Ok(began.map(|began| ClientPause { began, jobs }))
    }

    /// Pauses the poolers and enters `phase`, which rejects clients. Returns when the pause began, or `None` if a
    /// pooler cannot be paused. `backends` are the process IDs of the server that clients write to.
    pub(crate) async fn begin_switch(
        &self,
        phase: UpgradePhase,
        backends: BTreeSet<i32>,
    ) -> Result<Option<Instant>, UpgradeError> {
        let poolers = (self.upgrades.poolers)();
        let paused = OptionFuture::from(poolers.as_ref().map(|poolers| poolers.pause(backends)));
        // The poolers stay paused at least until this guard is dropped. It is `None` if there are no poolers.
        let pooler_hold = match paused.await.transpose() {
            Ok(pooler_hold) => pooler_hold,
            Err(why) => {
                let why = format!("clients were not switched: could not pause a connection pooler: {why}");
                self.drop_request(&why).await;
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
            self.wait_for_phase_change().await;
        }
        Ok(Some(paused_at))
    }

    /// Waits until this node has applied a later phase than that in which the step began, or the timeout has passed.
    async fn wait_for_phase_change(&self) {
        let mut states = self.upgrades.consensus.watch();
        let applied = states.wait_for(|state| {
            state.upgrade.as_ref().map(|it| it.phase_since) != Some(self.upgrade.phase_since)
        });
        drop(tokio::time::timeout(WAIT_TIMEOUT, applied).await);
    }

    /// Waits until this node has left `phase`, or the timeout has passed.
    pub(super) async fn wait_for_end_of(&self, phase: UpgradePhase) {
        let mut states = self.upgrades.consensus.watch();
        let ended = states.wait_for(|state| state.upgrade.as_ref().is_none_or(|it| it.phase != phase));
        drop(tokio::time::timeout(WAIT_TIMEOUT, ended).await);
    }

    /// Lets the poolers resume, because the new cluster accepts clients.
    pub(crate) fn release_poolers(&self, upgrade: &Upgrade) {
        if let Some(poolers) = (self.upgrades.poolers)() {
            poolers.new_cluster_serves(upgrade.new_cluster_sequence);
        }
    }

    /// Runs `work` within the remaining pause, and records which cluster serves clients: `success_phase` on success,
    /// `failure_phase` otherwise. `attempt` is the number from `wait_for_phase`. Each proposal includes that number,
    /// which ties it to this attempt.
    pub(super) async fn record_outcome(
        &self,
        paused_at: Instant,
        attempt: u64,
        work: impl Future<Output = Result<(), UpgradeError>>,
        success_phase: UpgradePhase,
        failure_phase: UpgradePhase,
    ) -> Result<(), UpgradeError> {
        let outcome = self.run_within_pause_limit(paused_at, work).await;
        let recorded = match outcome {
            // The entry may have been committed despite an error. The log accepts whichever of the two entries comes
            // first.
            Ok(()) => self
                .record_switch(paused_at, attempt, success_phase)
                .step("record the switch")
                .await
                .map_err(UpgradeError::from),
            Err(why) => Err(why),
        };
        if let Err(why) = recorded {
            self.revert_switch(attempt, failure_phase, why).await;
            return Ok(());
        }
        self.upgrades.pause_limit.reset();
        tracing::info!(after = %HumanDuration(paused_at.elapsed()), side = success_phase.name(), "recorded which cluster serves clients");
        self.wait_for_phase(success_phase).await.map(drop)
    }

    /// Runs `work` until the pause reaches its limit. A timeout raises the limit for the next attempt.
    async fn run_within_pause_limit(
        &self,
        paused_at: Instant,
        work: impl Future<Output = Result<(), UpgradeError>>,
    ) -> Result<(), UpgradeError> {
        let limit = &self.upgrades.pause_limit;
        let remaining = limit.get().saturating_sub(paused_at.elapsed());
        match tokio::time::timeout(remaining, work).await {
            Ok(outcome) => outcome,
            Err(_) => Err(UpgradeError::PauseTooLong {
                limit: limit.get(),
                next: limit.raise(),
            }),
        }
    }

    /// Proposes `failure_phase`, in which the clients stay on their cluster, and reports `why`.
    async fn revert_switch(&self, attempt: u64, failure_phase: UpgradePhase, why: UpgradeError) {
        tracing::warn!(why = why.to_string(), "clients were not switched");
        if let Err(error) = self.advance_from_sequence(attempt, failure_phase).await {
            // The next step sees in the state which entry, if any, was committed.
            tracing::warn!(%error, "could not immediately revert the attempt to switch clients");
        }
        self.set_status(&format!("clients were not switched: {why}"))
            .await;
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
            let result = self.advance_from_sequence(attempt, phase).await;
            let has_time_left = paused_at.elapsed() < self.upgrades.pause_limit.get();
            match result {
                Err(ProposeError::Unknown { .. }) if has_time_left => may_be_committed = true,
                // A repeated proposal is rejected if an earlier one was committed after all. The phase then shows that.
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
    pub(super) async fn report_pause(&self, paused_at: Instant, remarks: &str) {
        let pause_millis = u64::try_from(paused_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(pause_ms = pause_millis, "switched clients to the other cluster");
        self.record_pause(pause_millis, remarks).await;
    }

    pub(super) fn current_phase(&self) -> Option<UpgradePhase> {
        self.upgrades
            .consensus
            .state()
            .upgrade
            .as_ref()
            .map(|upgrade| upgrade.phase)
    }

    /// Waits until this node has applied `phase`. Returns the number of the latest change of whether clients are
    /// accepted, which identifies this attempt to switch them.
    pub(super) async fn wait_for_phase(&self, phase: UpgradePhase) -> Result<u64, UpgradeError> {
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
}

/// Returns the process IDs of the backends whose clients are connected through TCP.
async fn tcp_backend_pids(session: &Session) -> Result<BTreeSet<i32>, UpgradeError> {
    let sql = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND client_port > 0";
    let rows = session.rows("list the backends", sql, WAIT_TIMEOUT).await?;
    Ok(rows.values::<i32>()?.into_iter().collect())
}
