//! The control loop for the local PostgreSQL server: observes it, calls the pure function `decide`, starts the
//! resulting actions, and sleeps until woken.
//!
//! Actions run in a separate task, so that the loop keeps observing. While they run, the only decision that it can make
//! is to *fence* the server, that is, to kill it so that it accepts no more writes.
//!
//! An *epoch* is a numbered period in which at most one node, the lease *holder*, may be primary.

mod decision;
mod observation;
mod receipts;
mod upkeep;

use super::action_task::ActionTask;
use super::actions::background::spawn_background;
use super::actions::config_repair::{end_seeding, restore_agent_lines};
use super::node::{ManagedServer, Node};
use super::rounds::IDLE_INTERVAL;
use super::state::BackgroundTask;
use super::{announce, copy, replay_conflicts, start, stop_reason, timeline_archive};
use crate::lease::LeaseStatus;
use agent_core::cluster::ClusterState;
use agent_core::ids::Epoch;
use agent_core::time::MonoTime;
use agent_core::view::{PgObservation, Server};
use agent_decide::node::{Conf, NodeMemory, NodeView, live_history};
use decision::Wait;
use std::borrow::Cow;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How often the server is observed while another task holds its operation lock.
const LOCKED_INTERVAL: Duration = Duration::from_millis(50);
/// How often the replication slots and the configuration files are maintained.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);
/// PostgreSQL tries `restore_command` before it streams. For this long after a change of primary the command is
/// interrupted, because the first commit waits for a standby. A server that stops meanwhile gets that time again.
const PREFER_STREAMING_WINDOW: Duration = Duration::from_secs(5);
/// The maximum age of another node's report.
pub(super) const MAX_REPORT_AGE: Duration = Duration::from_secs(3);

/// Runs until shutdown. The server keeps running, and the next agent adopts it.
pub async fn run(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    let Some(server) = &node.server else { return };
    let receipts = tokio::spawn(receipts::issue_receipts(node.clone()));
    adopt_server(&node, server).await;
    let mut node_loop = NodeLoop::new(&node, server);
    loop {
        let round = node_loop.observe().await;
        node_loop.remember(&round);
        node_loop.filter_archive(&round);
        node_loop.unblock_replication(&round);
        node_loop.maintain(&round);
        let wait = node_loop.decide(&round);
        node.rounds.start_due();
        if node_loop.sleep(&round, wait, &mut stop).await.is_break() {
            break;
        }
    }
    // Let the running actions finish.
    if node_loop.actions.describe(&node).is_some() {
        node_loop.actions.finished().await;
    }
    receipts.abort();
}

/// Takes over a running server, or records why there is none.
async fn adopt_server(node: &Arc<Node>, server: &ManagedServer) {
    if let Some(pid) = server.instance.lifecycle().adopt().await {
        tracing::info!(pid, "adopted the running server");
        match server.instance.lifecycle().stop_if_socket_has_moved() {
            // A primary must not wait, because its lease is running out.
            Ok(true) if node.consensus.state().holder != Some(node.id()) => {
                announce::wait_briefly(node).await
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "could not stop the server for its new address"),
        }
    }
    if node.lock_state().memory.adopts_running_server
        && let Err(error) = server.instance.lifecycle().allow_agent_access().await
    {
        tracing::error!(%error, "could not adopt the running server");
    }
    if server.instance.postmaster().borrow().is_none() {
        let pg = server.instance.observer().observe().await;
        stop_reason::record_stop_without_agent(node, server, &pg).await;
    }
}

/// What the loop keeps from one round to the next.
struct NodeLoop<'a> {
    node: &'a Arc<Node>,
    server: &'a ManagedServer,
    states: watch::Receiver<Arc<ClusterState>>,
    leases: watch::Receiver<LeaseStatus>,
    postmasters: watch::Receiver<Option<i32>>,
    actions: ActionTask,
    next_maintenance: MonoTime,
    /// The epoch of the previous round, or 0 in the first.
    last_epoch: Epoch,
    prefer_streaming_until: Option<MonoTime>,
    /// Whether the last decision needed nothing, and no event has occurred since.
    is_idle: bool,
}

/// The input of one round of the loop.
struct Round {
    began: MonoTime,
    /// `state` includes the Raft log at least up to this index.
    applied_index: u64,
    state: Arc<ClusterState>,
    lease: LeaseStatus,
    pg: PgObservation,
    /// Describes the actions that are still running from an earlier decision.
    running_actions: Option<String>,
}

impl<'a> NodeLoop<'a> {
    fn new(node: &'a Arc<Node>, server: &'a ManagedServer) -> NodeLoop<'a> {
        NodeLoop {
            node,
            server,
            states: node.consensus.watch(),
            leases: node.lease.watch(),
            postmasters: server.instance.postmaster(),
            actions: ActionTask::default(),
            next_maintenance: node.clock.now(),
            last_epoch: Epoch(0),
            prefer_streaming_until: None,
            is_idle: false,
        }
    }

    /// Reads the cluster state, the lease and the server. Only later changes wake the loop.
    async fn observe(&mut self) -> Round {
        let (node, server, began) = (self.node, self.server, self.node.clock.now());
        node.heartbeat.send_replace(began);
        let applied_index = node.consensus.applied_index();
        let state = self.states.borrow_and_update().clone();
        let lease = *self.leases.borrow_and_update();
        self.postmasters.mark_unchanged();
        // If this node was chosen as the primary, pass on the end of WAL that it had reported for that choice.
        let granted_at = state.granted_at.filter(|_| state.holder == Some(node.id()));
        server.instance.standby().set_granted(granted_at);
        let running_actions = self.actions.describe(node);
        let activity = observation::LoopActivity {
            has_running_actions: running_actions.is_some(),
            is_idle: self.is_idle,
        };
        let pg = observation::observe_server(node, server, began, activity).await;
        Round {
            began,
            applied_index,
            state,
            lease,
            pg,
            running_actions,
        }
    }

    /// Records what later rounds need to know about this one.
    fn remember(&mut self, round: &Round) {
        let (node, server, epoch) = (self.node, self.server, round.state.epoch);
        let previous = std::mem::replace(&mut self.last_epoch, epoch);
        // The first epoch that this agent sees is no change of primary.
        if previous != epoch && previous != Epoch(0) {
            self.prefer_streaming_until = Some(round.began.plus(PREFER_STREAMING_WINDOW));
            node.lock_state().primary.epoch_seen = Some((epoch, round.began));
        }
        if self.prefers_streaming(round) && matches!(round.pg.server, Server::Down | Server::Busy { .. }) {
            self.prefer_streaming_until = Some(round.began.plus(PREFER_STREAMING_WINDOW));
        }
        observation::update_memory(
            node,
            server,
            &round.state,
            &round.pg,
            round.running_actions.is_some(),
        );
        start::record_control(node, server, &round.state, &round.pg);
    }

    fn prefers_streaming(&self, round: &Round) -> bool {
        self.prefer_streaming_until
            .is_some_and(|until| round.began < until)
    }

    /// Limits the operator's `restore_command` to the running primary's history.
    fn filter_archive(&self, round: &Round) {
        let (node, instance) = (self.node, &self.server.instance);
        let is_outdated = {
            let (reports, now) = (node.reports.view(), node.clock.now());
            let holder = round
                .state
                .holder
                .and_then(|it| reports.fresh(it, now, MAX_REPORT_AGE));
            let history = live_history(&round.state, holder.map(|report| &**report));
            instance.wal_files().set_live_history(history)
        };
        if is_outdated {
            let instance = instance.clone();
            spawn_background(node, BackgroundTask::ArchiveFilter, async move {
                Ok(instance.wal_files().update_archive_filter().await?)
            });
        }
    }

    /// Interrupts a `restore_command` or a query that delays a change of primary.
    fn unblock_replication(&self, round: &Round) {
        let awaits_wal = match &round.pg.server {
            Server::Standby(standby) => !standby.receiver.as_ref().is_some_and(|it| it.streaming),
            // Recovery runs the command even for the segments in `pg_wal`.
            Server::Starting { .. } => true,
            _ => false,
        };
        if awaits_wal && self.prefers_streaming(round) {
            self.server.instance.standby().interrupt_restore_command();
        }
        replay_conflicts::resolve(self.node, &round.state, &round.pg);
    }

    /// Starts the background work that is due.
    fn maintain(&mut self, round: &Round) {
        let (node, server) = (self.node, self.server);
        upkeep::run_missed_demotion_hook(node, &round.pg.server);
        timeline_archive::archive_history(node, server, &round.state);
        if round.running_actions.is_some() || node.clock.now() < self.next_maintenance {
            return;
        }
        self.next_maintenance = node.clock.now().plus(MAINTENANCE_INTERVAL);
        upkeep::maintain_slots(node, server, &view(node, &round.state, round.pg.clone(), None));
        spawn_background(
            node,
            BackgroundTask::RestoreAgentLines,
            restore_agent_lines(node.clone()),
        );
        let is_primary = matches!(round.pg.server, Server::Primary(_));
        let mut is_streaming = false;
        if let Server::Standby(standby) = &round.pg.server {
            server.instance.promotion().prepare_first_commit();
            is_streaming = standby.receiver.as_ref().is_some_and(|it| it.streaming);
            // Only a stream carries replay past a segment that was received in part.
            if is_streaming {
                timeline_archive::archive_replayed_segments(node, server, standby);
            }
        }
        if is_primary || is_streaming {
            spawn_background(
                node,
                BackgroundTask::EndSeeding,
                end_seeding(node.clone(), is_primary),
            );
        }
    }

    /// Sleeps until the next round is due, or something changes. Breaks if the agent or Raft is stopping.
    async fn sleep(
        &mut self,
        round: &Round,
        wait: Wait,
        stop: &mut watch::Receiver<bool>,
    ) -> ControlFlow<()> {
        let needs_nothing = wait == Wait::For(IDLE_INTERVAL)
            && self.actions.describe(self.node).is_none()
            && round.state.switchover.is_none();
        let is_event = |new: &LeaseStatus| is_lease_event(&round.lease, new, needs_nothing);
        let mut pause = match wait {
            Wait::For(pause) => pause,
            Wait::UntilUnlocked => LOCKED_INTERVAL,
        };
        self.is_idle = false;
        loop {
            tokio::select! {
                () = tokio::time::sleep(pause) => self.is_idle = needs_nothing,
                after_actions = self.actions.finished() => {
                    pause = after_actions;
                    continue;
                }
                _ = self.server.operation_lock.lock(), if wait == Wait::UntilUnlocked => {}
                () = self.node.wake_loop.notified() => {}
                changed = self.states.changed() => if changed.is_err() { return ControlFlow::Break(()) },
                _ = self.leases.wait_for(is_event) => {}
                _ = self.postmasters.changed() => {}
                _ = stop.wait_for(|stop| *stop) => return ControlFlow::Break(()),
            }
            return ControlFlow::Continue(());
        }
    }
}

/// Returns whether the change of the lease from `old` to `new` wakes the loop.
fn is_lease_event(old: &LeaseStatus, new: &LeaseStatus, is_idle: bool) -> bool {
    if new == old {
        return false;
    }
    // The renewal of a valid lease changes no decision of an idle node. But if renewals are at least as frequent as
    // idle rounds, they set the pace of the loop.
    let renewals_set_pace = old.timing.renew() <= IDLE_INTERVAL;
    !is_idle || renewals_set_pace || !is_renewal(old, new)
}

/// Returns whether `new` only extends the valid lease `old`.
fn is_renewal(old: &LeaseStatus, new: &LeaseStatus) -> bool {
    let renewed = LeaseStatus {
        deadline: new.deadline,
        renewed: new.renewed,
        kill_at: new.kill_at,
        ..*old
    };
    old.valid() && new.valid() && *new == renewed
}

/// Collects the input of a decision. `conf` is the configuration that the server is known to have in effect.
pub(super) fn view<'a>(
    node: &Node,
    state: &'a ClusterState,
    pg: PgObservation,
    conf: Option<Conf>,
) -> NodeView<'a> {
    let now = node.clock.now();
    let lease = node.lease.status();
    // This locks the driver state, so it must precede the lock below.
    let backup = copy::cached_backup(node, now);
    let reports = node.reports.view();
    let holder = state
        .holder
        .and_then(|holder| reports.fresh(holder, now, MAX_REPORT_AGE))
        .cloned();
    NodeView {
        me: node.id(),
        state: Cow::Borrowed(state),
        now,
        pledge: lease.pledge,
        lease: lease.view(node.lease.guard_error(), node.kernel_lease.handle().is_some()),
        pg,
        conf,
        holder,
        peers: node.peers(now, MAX_REPORT_AGE),
        memory: NodeMemory::clone(&node.lock_state().memory),
        watchdog: node.watchdog.as_ref().map(|watchdog| watchdog.report()),
        backup,
    }
}
