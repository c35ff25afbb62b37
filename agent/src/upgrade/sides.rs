//! Cutover and rollback: prepares the other cluster, pauses clients, and commits the one log entry that decides which
//! cluster serves them.

use super::continuity::lost_commits_since;
use super::executor::Job;
use super::forwarding::route_subscriptions;
use super::gate::{Difference, Direction, Gate};
use super::primary::{connect, new_cluster};
use super::service::tell_new_side;
use super::turnover::{self, Ready};
use agent_core::cluster::{ClusterState, Upgrade, UpgradePhase};
use agent_core::units::Span;
use agent_postgres::Session;
use futures::future::OptionFuture;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long clients may be paused before the attempt is reverted.
const CUTOVER_WITHIN: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(1);
const FIT_POLL: Duration = Duration::from_millis(250);

impl Job<'_> {
    /// Switches clients to the new cluster. Until the entry that records the switch is committed, any failure reverts
    /// the attempt.
    pub(super) async fn cut_over(&self) -> Result<(), String> {
        let fit = self.wait_until_fit().await;
        let (old, new) = (self.old()?, self.new_side().await?);
        let databases = self.databases(&old).await?;
        let gate = Gate {
            job: self,
            from: &old,
            to: &new,
            databases: &databases,
            direction: Direction::Cutover,
        };
        let ready = async {
            fit?;
            if lost_commits_since(&old, self.upgrade.phase_since) {
                return Err(
                    "the old cluster failed over with data loss, so the new one may have diverged".to_owned(),
                );
            }
            let (forwards, obstacles) = self.decide_on_forwarding().await?;
            let publisher = if forwards {
                old.through_bypass(self.upgrade)
            } else {
                old.clone()
            };
            route_subscriptions(&publisher, &new, &databases).await?;
            self.confirm_inheritance(&new.agent).await?;
            let (blocking, remark) = self.weigh(obstacles);
            let mut passed = gate.pass(blocking).await?;
            passed.remarks.extend(remark);
            let line = connect(self.room, &new.agent).await?;
            Ok::<_, String>((passed, turnover::prepare(&old, &new, &databases).await?, line))
        };
        let (passed, ready, line) = match ready.await {
            Ok(ready) => ready,
            Err(why) => {
                self.note(&format!("could not start the cutover: {why}"), true, None)
                    .await;
                return Ok(());
            }
        };
        let Some(begun) = self.begin_with(&ready, UpgradePhase::CuttingOver).await? else {
            return Ok(());
        };
        let turn = self.entered(UpgradePhase::CuttingOver).await?;
        let work = async {
            while self.server.lets_clients_in() != Some(false) {
                tokio::time::sleep(POLL).await;
            }
            tracing::info!(after = %Span(begun.elapsed()), "all client sessions have ended");
            agent_ports::failpoint::reach("cutover-clients-closed");
            turnover::turn_over(&ready.pairs, gate.pass_again(&passed, &ready.pairs)).await
        };
        self.settle(begun, turn, work, UpgradePhase::Switched, UpgradePhase::Following)
            .await?;
        let state = self.room.consensus.state();
        if let Some(upgrade) = state
            .upgrade
            .as_ref()
            .filter(|it| it.phase == UpgradePhase::Switched)
        {
            agent_ports::failpoint::reach("cutover-recorded");
            tell_new_side(&line, &new, upgrade.new_side()).await?;
            self.release_poolers(upgrade);
            self.tell_pause(begun, &ready.remarks(passed.remarks)).await;
        } else {
            turnover::leave_readers(&ready.pairs).await;
        }
        Ok(())
    }

    /// Switches clients back to the old cluster, like a cutover in reverse.
    pub(super) async fn roll_back(&self) -> Result<(), String> {
        let (old, new) = (self.old()?, self.new_side().await?);
        let databases = self.databases(&old).await?;
        let line = connect(self.room, &new.agent).await?;
        let gate = Gate {
            job: self,
            from: &new,
            to: &old,
            databases: &databases,
            direction: Direction::Rollback,
        };
        let ready = async {
            self.adopt_changes(&new).await?;
            let passed = gate.pass(Vec::new()).await?;
            Ok::<_, String>((passed, turnover::prepare(&new, &old, &databases).await?))
        };
        let (passed, ready) = match ready.await {
            Ok(ready) => ready,
            Err(why) => {
                self.note(&format!("could not start the rollback: {why}"), true, None)
                    .await;
                return Ok(());
            }
        };
        let Some(begun) = self.begin_with(&ready, UpgradePhase::RollingBack).await? else {
            return Ok(());
        };
        let turn = self.entered(UpgradePhase::RollingBack).await?;
        let wanted = self
            .room
            .consensus
            .state()
            .upgrade
            .as_ref()
            .map(Upgrade::new_side);
        let work = async {
            let wanted = wanted.ok_or("the upgrade has ended")?;
            tell_new_side(&line, &new, wanted).await?;
            turnover::turn_over(&ready.pairs, gate.pass_again(&passed, &ready.pairs)).await
        };
        self.settle(begun, turn, work, UpgradePhase::Following, UpgradePhase::Switched)
            .await?;
        if self.phase_now() == Some(UpgradePhase::Following) {
            while self.server.lets_clients_in() != Some(true) && begun.elapsed() < CUTOVER_WITHIN {
                tokio::time::sleep(POLL).await;
            }
            self.tell_pause(begun, &ready.remarks(passed.remarks)).await;
            agent_ports::failpoint::reach("rollback-recorded");
            turnover::reverse(&old, &new, &databases).await?;
        } else {
            turnover::leave_readers(&ready.pairs).await;
        }
        Ok(())
    }

    /// Returns the blocking obstacles, and a remark. Obstacles to port forwarding block only `--replace`; other
    /// upgrades proceed without forwarding.
    pub(super) fn weigh(&self, obstacles: Vec<Difference>) -> (Vec<Difference>, Option<String>) {
        if self.upgrade.options.replaces || obstacles.is_empty() {
            return (obstacles, None);
        }
        let why = super::gate::describe(&obstacles.iter().collect::<Vec<_>>());
        let remark = format!("clients must use the new ports, because the old ones are not forwarded: {why}");
        (Vec::new(), Some(remark))
    }

    async fn begin_with(&self, ready: &Ready, phase: UpgradePhase) -> Result<Option<Instant>, String> {
        let begun = async {
            let backends = match ready.pairs.first() {
                Some(pair) => backend_ids(&pair.from).await?,
                None => BTreeSet::new(),
            };
            self.begin(phase, backends).await
        };
        let begun = begun.await;
        if !matches!(begun, Ok(Some(_))) {
            turnover::leave_readers(&ready.pairs).await;
        }
        begun
    }

    /// Pauses the poolers and enters `phase`, which rejects clients; `None` if a pooler cannot be paused. `backends` are the
    /// process IDs of the server that clients write to.
    pub(super) async fn begin(
        &self,
        phase: UpgradePhase,
        backends: BTreeSet<i32>,
    ) -> Result<Option<Instant>, String> {
        let poolers = (self.room.poolers)();
        let paused = OptionFuture::from(poolers.as_ref().map(|poolers| poolers.pause(backends)));
        let hold = match paused.await.transpose() {
            Ok(hold) => hold,
            Err(why) => {
                let why = format!("clients were not switched: could not pause a connection pooler: {why}");
                self.note(&why, true, None).await;
                return Ok(None);
            }
        };
        let begun = Instant::now();
        self.reach(phase).await?;
        if hold.is_some() {
            // The local state must show the new phase before it decides about the pause.
            let mut states = self.room.consensus.watch();
            let applied = states.wait_for(|state| {
                state.upgrade.as_ref().map(|it| it.phase_since) != Some(self.upgrade.phase_since)
            });
            drop(tokio::time::timeout(CUTOVER_WITHIN, applied).await);
        }
        Ok(Some(begun))
    }

    /// Lets the poolers resume, because the new cluster accepts clients.
    pub(super) fn release_poolers(&self, upgrade: &Upgrade) {
        if let Some(poolers) = (self.room.poolers)() {
            poolers.new_cluster_serves(upgrade.new_turn);
        }
    }

    /// Runs `work` within the remaining pause, and records which cluster serves clients: phase `done` on success,
    /// `undone` otherwise.
    async fn settle(
        &self,
        begun: Instant,
        turn: u64,
        work: impl Future<Output = Result<(), String>>,
        done: UpgradePhase,
        undone: UpgradePhase,
    ) -> Result<(), String> {
        let left = CUTOVER_WITHIN.saturating_sub(begun.elapsed());
        let outcome = match tokio::time::timeout(left, work).await {
            Ok(outcome) => outcome,
            Err(_) => Err(format!(
                "disconnecting clients and applying the last changes took longer than {}",
                Span(CUTOVER_WITHIN)
            )),
        };
        let why = match outcome {
            Ok(()) => match self.reach_from(turn, done).await {
                Ok(()) => {
                    tracing::info!(after = %Span(begun.elapsed()), side = done.name(), "recorded which cluster serves clients");
                    return self.entered(done).await.map(drop);
                }
                // The entry may have been committed despite the error. The log accepts whichever of the two entries
                // comes first.
                Err(error) => error.to_string(),
            },
            Err(why) => why,
        };
        tracing::warn!(why, "clients were not switched");
        if let Err(error) = self.reach_from(turn, undone).await {
            // The next step sees in the state which entry, if any, was committed.
            tracing::warn!(%error, "could not immediately revert the attempt to switch clients");
        }
        self.note(&format!("clients were not switched: {why}"), false, None)
            .await;
        Ok(())
    }

    async fn tell_pause(&self, begun: Instant, more: &str) {
        let pause = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(pause_ms = pause, "switched clients to the other cluster");
        self.note(more, false, Some(pause)).await;
    }

    fn phase_now(&self) -> Option<UpgradePhase> {
        self.room
            .consensus
            .state()
            .upgrade
            .as_ref()
            .map(|upgrade| upgrade.phase)
    }

    /// Waits until this node has applied `phase`, and returns the turn number of its entry.
    async fn entered(&self, phase: UpgradePhase) -> Result<u64, String> {
        let mut states = self.room.consensus.watch();
        let there = |state: &Arc<ClusterState>| {
            let upgrade = state.upgrade.as_ref();
            upgrade.is_some_and(|upgrade| upgrade.phase == phase && upgrade.id == self.upgrade.id)
        };
        let seen = tokio::time::timeout(CUTOVER_WITHIN, states.wait_for(there)).await;
        match seen {
            Ok(Ok(state)) => Ok(state.clients.turn),
            _ => Err(format!(
                "this agent did not receive the updated cluster state within {}",
                Span(CUTOVER_WITHIN)
            )),
        }
    }

    /// The new cluster's standbys may still be joining when the phase `following` begins.
    async fn wait_until_fit(&self) -> Result<(), String> {
        self.has_no_rollout()?;
        let deadline = Instant::now() + turnover::CATCH_UP;
        loop {
            match self.is_fit_to_serve().await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(FIT_POLL).await,
                result => return result,
            }
        }
    }

    /// Checks that the new cluster's synchronous standbys are in place.
    async fn is_fit_to_serve(&self) -> Result<(), String> {
        let cluster = new_cluster(self.room, self.state, self.upgrade).await?;
        // A single-server cluster is always degraded, as the old one was.
        let data_nodes = cluster.members.iter().filter(|member| member.kind == "data");
        let has_standbys = data_nodes.count() > 1;
        match cluster.sync {
            Some(sync) if sync.changing || (sync.degraded && has_standbys) => {
                Err("the new cluster does not have its standbys in sync; run `pgctl list` against the new cluster's agents".to_owned())
            }
            _ => Ok(()),
        }
    }
}

async fn backend_ids(session: &Session) -> Result<BTreeSet<i32>, String> {
    let sql = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND client_port > 0";
    let rows = session.rows("list the backends", sql, CUTOVER_WITHIN).await;
    let pids = rows
        .map_err(|error| error.to_string())?
        .into_iter()
        .flatten()
        .flatten();
    Ok(pids.filter_map(|pid| pid.parse().ok()).collect())
}
