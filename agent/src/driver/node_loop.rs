//! The control loop for the local PostgreSQL server: observes it, calls the pure function `decide`, starts the
//! resulting actions, and sleeps until woken.
//!
//! Actions run in a separate task, so that the loop keeps observing. While they run, the only decision that it can make
//! is to *fence* the server, that is, to kill it so that it accepts no more writes. This module also issues *fence
//! receipts*, which confirm to the other agents that the server has stopped.
//!
//! An *epoch* is a numbered period in which at most one node, the lease *holder*, may be primary.

use super::action_task::{self, ActionTask};
use super::actions::background::spawn_background;
use super::actions::restore_agent_lines;
use super::copy;
use super::error::TaskError;
use super::node::{ManagedServer, Node};
use super::retry_log::warn_if;
use super::rounds::IDLE_INTERVAL;
use super::state::BackgroundTask;
use crate::integrations::HookEvent;
use crate::lease::LeaseStatus;
use agent_core::cluster::{ClusterState, Command, Membership};
use agent_core::ids::Epoch;
use agent_core::time::MonoTime;
use agent_core::view::{FenceReceipt, PgObservation, Server, ServerPhase};
use agent_decide::Poll;
use agent_decide::node::{
    Conf, FIND_BACKUP_RULE, NodeAction, NodeMemory, NodeView, Observation, Outcome, Upkeep, decide,
    decide_while_busy,
};
use agent_fencing::FenceOutcome;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long the loop sleeps while it waits for a change that raises no event.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);
/// How often the replication slots are maintained.
const SLOT_INTERVAL: Duration = Duration::from_secs(2);
/// PostgreSQL tries `restore_command` before it streams. For this long after a change of primary the command is
/// interrupted, because the first commit waits for a standby.
const PREFER_STREAMING_WINDOW: Duration = Duration::from_secs(5);
/// The maximum age of another node's report.
pub(super) const MAX_REPORT_AGE: Duration = Duration::from_secs(3);

/// Runs until shutdown. The server keeps running, and the next agent adopts it.
pub async fn run(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    let Some(server) = &node.server else { return };
    let receipts = tokio::spawn(issue_receipts(node.clone()));
    if let Some(pid) = server.instance.lifecycle().adopt().await {
        tracing::info!(pid, "adopted the running server");
        if let Err(error) = server.instance.lifecycle().stop_if_socket_has_moved() {
            tracing::error!(%error, "could not stop the server for its new address");
        }
    }
    if node.lock_state().memory.adopts_running_server
        && let Err(error) = server.instance.lifecycle().allow_agent_access().await
    {
        tracing::error!(%error, "could not adopt the running server");
    }
    if server.instance.postmaster().borrow().is_none() {
        let pg = server.instance.observer().observe().await;
        super::stop_reason::record_stop_without_agent(&node, server, &pg).await;
    }
    // A change in any of these three wakes the loop.
    let mut state_updates = node.consensus.watch();
    let mut lease = node.lease.watch();
    let mut postmaster = server.instance.postmaster();
    let mut next_slot_check = node.clock.now();
    let mut last_epoch = Epoch(0);
    let mut prefer_streaming_until = None;
    let mut action_task = ActionTask::default();
    // Whether the last decision needed nothing, and no event has occurred since.
    let mut is_idle = false;
    loop {
        let now = node.clock.now();
        node.heartbeat.send_replace(now);
        // Read the index first, so that the state is at least as new.
        let applied_index = node.consensus.applied_index();
        let cluster_state = state_updates.borrow_and_update().clone();
        // Mark the current values as seen, so that only later changes wake the loop.
        let seen_lease = *lease.borrow_and_update();
        postmaster.borrow_and_update();
        // If this node was chosen as primary, tell the instance which WAL position it had then (`granted_at`).
        server.instance.standby().set_granted(
            cluster_state
                .granted_at
                .filter(|_| cluster_state.holder == Some(node.id())),
        );
        // This describes the actions that are still running from an earlier decision, if any.
        let running_actions = action_task.describe(&node);
        let pg = observe_server(&node, server, now, running_actions.is_some(), is_idle).await;
        // A new epoch means a change of primary, unless it is the first one that this agent sees.
        if cluster_state.epoch != last_epoch {
            prefer_streaming_until =
                Some(now.plus(PREFER_STREAMING_WINDOW)).filter(|_| last_epoch != Epoch(0));
            node.lock_state().primary.epoch_seen =
                (last_epoch != Epoch(0)).then_some((cluster_state.epoch, now));
            last_epoch = cluster_state.epoch;
        }
        // Just after a change of primary, keep a standby from waiting for the archive instead of streaming.
        let not_streaming = match &pg.server {
            Server::Standby(standby) => !standby
                .receiver
                .as_ref()
                .is_some_and(|receiver| receiver.streaming),
            _ => false,
        };
        if not_streaming && prefer_streaming_until.is_some_and(|until| now < until) {
            server.instance.standby().interrupt_restore_command();
        }
        update_memory(&node, server, &cluster_state, &pg, running_actions.is_some());
        super::start::record_control(&node, server, &cluster_state, &pg);
        // Catch up on a demotion hook that did not run when the server stopped being the primary.
        let is_not_primary = matches!(pg.server, Server::Down | Server::NoData | Server::Standby(_));
        if is_not_primary && node.hooks.get().is_some_and(|hooks| hooks.take_missed_demotion()) {
            let node = node.clone();
            tokio::spawn(async move { node.run_hooks(HookEvent::Demotion).await });
        }
        // Terminate queries that block the WAL replay for which a change of primary is waiting.
        super::replay_conflicts::resolve(&node, &cluster_state, &pg);
        let is_standby = matches!(pg.server, Server::Standby(_));
        let is_upkeep_due = running_actions.is_none() && node.clock.now() >= next_slot_check;
        if is_upkeep_due {
            maintain_slots(&node, server, &view(&node, &cluster_state, pg.clone(), None));
        }
        let mut sleep = decide_and_start(
            &node,
            server,
            &cluster_state,
            applied_index,
            pg,
            running_actions.as_deref(),
            &mut action_task,
        );
        node.rounds.start_due();
        // On a primary, complete the timeline history files in the operator's archive.
        super::promote::archive_history(&node, server, &cluster_state);
        // Restore the agent's lines in configuration files that were replaced.
        // A standby also opens the session for its first commit, in case it is promoted.
        if is_upkeep_due {
            next_slot_check = node.clock.now().plus(SLOT_INTERVAL);
            spawn_background(
                &node,
                BackgroundTask::RestoreAgentLines,
                restore_agent_lines(node.clone()),
            );
            if is_standby {
                server.instance.promotion().prepare_first_commit();
            }
        }
        // Sleep until something changes. When the running actions finish, they set the remaining sleep time.
        let needs_nothing = sleep == IDLE_INTERVAL
            && running_actions.is_none()
            && action_task.describe(&node).is_none()
            && cluster_state.switchover.is_none();
        // The renewal of a valid lease changes no decision of an idle node. With a fast profile, it sets the pace.
        let ignores_renewals = needs_nothing && seen_lease.timing.renew() > IDLE_INTERVAL;
        let is_event = |new: &LeaseStatus| {
            let renewed = LeaseStatus {
                deadline: new.deadline,
                renewed: new.renewed,
                kill_at: new.kill_at,
                ..seen_lease
            };
            *new != seen_lease && !(ignores_renewals && seen_lease.valid() && new.valid() && *new == renewed)
        };
        is_idle = false;
        let keep_running = loop {
            tokio::select! {
                () = tokio::time::sleep(sleep) => {
                    is_idle = needs_nothing;
                    break true;
                }
                pause = action_task.finished() => sleep = pause,
                () = node.wake_loop.notified() => break true,
                changed = state_updates.changed() => break changed.is_ok(),
                _ = lease.wait_for(is_event) => break true,
                _ = postmaster.changed() => break true,
                _ = stop.wait_for(|stop| *stop) => break false,
            }
        };
        if !keep_running {
            break;
        }
    }
    if action_task.describe(&node).is_some() {
        // Finish the running actions. No new ones start after the loop.
        action_task.finished().await;
    }
    receipts.abort();
}

/// Observes the server and publishes the result.
///
/// If no postmaster runs while `action_running` is set, the server is being started or replaced. The last observation
/// is then returned and left to age.
async fn observe_server(
    node: &Arc<Node>,
    server: &ManagedServer,
    now: MonoTime,
    action_running: bool,
    is_idle: bool,
) -> PgObservation {
    if action_running
        && server.instance.postmaster().borrow().is_none()
        && let Some((_, last)) = node.observed.borrow().as_ref()
    {
        return last.as_ref().clone();
    }
    let state = node.consensus.state();
    // A holder without a recorded `promotion` is still being promoted. That needs the answer, so wait longer for it.
    let mut pg = match state.holder.is_some() && state.promotion.is_none() {
        true => server.instance.observer().observe_with_long_timeout().await,
        false if is_idle => server.instance.observer().observe_changes().await,
        false => server.instance.observer().observe().await,
    };
    // Add the health probes' results and, during bootstrap, the end of WAL that a scan of the files has found.
    pg.probes = server.probe_results.borrow().clone();
    pg.wal_scan = super::bootstrap::wal_scan(node, server, &state, &pg);
    let driver_state = node.lock_state();
    if let Some(job) = driver_state.work.job() {
        pg.server = Server::Busy { job: job.to_owned() };
    }
    if pg.last_error.is_none() {
        pg.last_error.clone_from(&driver_state.work.last_error);
    }
    drop(driver_state);
    // Always store the observation, but wake its watchers and report at once only after a significant change.
    let changed = node.observed.send_if_modified(|observed| {
        let differs = observed
            .as_ref()
            .is_none_or(|(_, old)| !agree_on_urgent_facts(&old.server, &pg.server));
        *observed = Some((now, Arc::new(pg.clone())));
        differs
    });
    if changed {
        if let Server::Unusable { why } = &pg.server {
            tracing::error!("cannot use the data directory: {why}");
        }
        node.report_now.notify_one();
    }
    pg
}

/// Returns whether two observations agree on everything that other nodes must learn immediately.
fn agree_on_urgent_facts(old: &Server, new: &Server) -> bool {
    match (old, new) {
        (Server::Standby(old), Server::Standby(new)) => {
            old.receiver.is_some() == new.receiver.is_some()
                && old.upstream == new.upstream
                && old.position.timeline == new.position.timeline
        }
        (Server::Primary(old), Server::Primary(new)) => {
            let names = |standbys: &[agent_core::view::StandbyConnection]| {
                standbys
                    .iter()
                    .map(|s| (s.application_name.clone(), s.streaming))
                    .collect::<Vec<_>>()
            };
            old.position.timeline == new.position.timeline && names(&old.standbys) == names(&new.standbys)
        }
        (Server::Unusable { why: old }, Server::Unusable { why: new }) => old == new,
        (old, new) => std::mem::discriminant(old) == std::mem::discriminant(new),
    }
}

/// Decides, starts the resulting actions and returns how long to sleep. `doing` describes the actions already in
/// progress.
fn decide_and_start(
    node: &Arc<Node>,
    server: &ManagedServer,
    state: &ClusterState,
    applied_index: u64,
    pg: PgObservation,
    doing: Option<&str>,
    action_task: &mut ActionTask,
) -> Duration {
    // A job holds the operation lock for minutes. No decision that depends on the configuration is made meanwhile.
    let job_running = node.lock_state().work.has_job();
    let has_actions = doing.is_some();
    // A standby's configuration depends on the primary's values of some settings.
    let conf_is_outdated =
        matches!(pg.server, Server::Standby(_)) && server.instance.observer().limits_have_changed();
    // The operation lock holds the configuration that was last applied. An error means that the lock is taken.
    let applied = server.operation_lock.try_lock();
    let applied = applied.map(|applied| applied.conf.clone().filter(|_| !conf_is_outdated));
    // Outside actions and jobs, the lock is held by a password change, or by a pledge, which disconnects the standby
    // from the old primary before a failover.
    let is_pledging = doing.is_none() && applied.is_err() && !job_running;
    // Determine what is in progress, and the server's configuration if it is known. A pledge counts like an action.
    let (doing, conf) = match (doing, applied) {
        (Some(doing), _) => (Some(doing), None),
        (None, Ok(conf)) => (None, conf),
        (None, Err(_)) if job_running => (None, None),
        (None, Err(_)) => (Some("a pledge or a password change"), None),
    };
    let decision = {
        let view = view(node, state, pg, conf);
        if !has_actions {
            start_upkeep(node, server, state, view.upkeep());
        }
        match doing {
            Some(doing) => decide_while_busy(&view, doing),
            None => {
                let decision = decide(&view);
                record_progress(node, &view, &decision.actions, applied_index);
                forget_resolved_errors(node, server, &view.pg, &decision.actions);
                decision
            }
        }
    };
    // While something is in progress, the decision can only be to fence the server.
    if let Some(doing) = doing {
        node.lock_state().explanation.record_while_busy(&decision.reasons);
        if !decision.actions.is_empty() {
            let running = server.instance.postmaster().borrow().is_some();
            warn_if!(
                running,
                rule = decision.rule,
                doing,
                "fencing the server while another action is in progress"
            );
            action_task::fence_now(node, decision.actions);
        }
        return if is_pledging { BUSY_INTERVAL } else { IDLE_INTERVAL };
    }
    let now = node.clock.now();
    // Nothing is in progress. Record the decision, choose the sleep time, and start the actions.
    let mut sleep = match &decision.wake_at {
        Some((at, _)) => at.since(now).max(Duration::from_millis(1)).min(IDLE_INTERVAL),
        None => IDLE_INTERVAL,
    };
    {
        let mut driver_state = node.lock_state();
        let has_job = driver_state.work.has_job();
        driver_state
            .explanation
            .record(&decision.reasons, &decision.actions, has_job);
    }
    if decision.rule == FIND_BACKUP_RULE {
        copy::start_backup_search(node, state);
    }
    if !decision.actions.is_empty() {
        tracing::debug!(rule = decision.rule, actions = ?decision.actions, "deciding");
    }
    if decision.poll == Poll::Fast {
        sleep = sleep.min(BUSY_INTERVAL);
    }
    if !decision.actions.is_empty() {
        action_task.begin(node, &decision.rule, decision.actions);
    }
    sleep
}

/// Records that the log up to `index` has taken effect, unless the server still has to be reconfigured or stopped.
fn record_progress(node: &Node, view: &NodeView<'_>, actions: &[NodeAction], index: u64) {
    let changes_server = |action: &NodeAction| {
        matches!(
            action,
            NodeAction::Configure { .. }
                | NodeAction::Stop
                | NodeAction::Fence { .. }
                | NodeAction::Propose(Command::SyncBegin { .. })
        )
    };
    if actions.iter().any(changes_server) || super::passwords::are_pending(node, view) {
        return;
    }
    let settings = &view.state.settings;
    let has_settings = match view.pg.server {
        Server::Primary(_)
        | Server::Standby(_)
        | Server::Starting {
            phase: ServerPhase::Replaying,
        } => view
            .conf
            .as_ref()
            .is_some_and(|conf| conf.settings == settings.postgres),
        Server::Starting { .. } | Server::Unresponsive { .. } => false,
        // The next server start applies the settings.
        Server::NoData | Server::Down | Server::Busy { .. } | Server::Unusable { .. } => true,
    };
    let mut driver_state = node.lock_state();
    // The status report also shows which password rotation and which version of the settings this node has applied.
    driver_state.applied.progress.rotation = view.state.procedures.rotation_record().map(|record| record.id);
    driver_state.applied.progress.settings_version = has_settings.then_some(settings.version);
    if driver_state.applied.advance_to(index) {
        node.report_now.notify_one();
    }
}

/// Clears the errors of earlier attempts once the server runs and nothing is left to retry. No successful action does
/// that if the cause went away otherwise, for example because an operator started the server.
fn forget_resolved_errors(node: &Node, server: &ManagedServer, pg: &PgObservation, actions: &[NodeAction]) {
    if actions.is_empty() && matches!(pg.server, Server::Primary(_) | Server::Standby(_)) {
        server.instance.data_directory().forget_error();
        let mut driver_state = node.lock_state();
        driver_state.work.last_error = None;
        driver_state.memory.record(Outcome::Running, node.clock.now());
    }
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

fn start_upkeep(node: &Arc<Node>, server: &ManagedServer, state: &ClusterState, upkeep: Upkeep) {
    node.lease.close_port(upkeep.close_port);
    if upkeep.disarm_kernel_lease {
        node.lease.disarm_kernel_lease(state.epoch);
    }
    if upkeep.checkpoint {
        let instance = server.instance.clone();
        spawn_background(node, BackgroundTask::TimelineCheckpoint, async move {
            Ok(instance.checkpoints().checkpoint().await?)
        });
    }
    if upkeep.mark_consistent {
        // A failure is retried. Until it succeeds, a restart would merely wait for a primary.
        let task_node = node.clone();
        spawn_background(node, BackgroundTask::MarkConsistent, async move {
            task_node.mark_consistent().await.map_err(TaskError::DataState)
        });
    }
}

fn update_memory(
    node: &Node,
    server: &ManagedServer,
    state: &ClusterState,
    pg: &PgObservation,
    is_busy: bool,
) {
    let is_holder = state.holder == Some(node.id());
    let lease = node.lease.status();
    // Sample the server's processes only while a decision may depend on their progress.
    let is_settled = match pg.server {
        Server::Primary(_) => state.promotion.is_some(),
        Server::Standby(_) => !is_holder,
        _ => false,
    };
    let idle = match is_settled {
        true => Duration::ZERO,
        false => server.instance.observer().idle_for(),
    };
    let observation = Observation {
        me: node.id(),
        state,
        pg,
        lease: &lease.view(None, node.kernel_lease.handle().is_some()),
        lease_left: lease.left(),
        reports: &node.reports.view(),
        idle,
        is_busy,
        is_removed: node.consensus.membership() == Membership::Removed,
        now: node.clock.now(),
    };
    node.lock_state().memory.observe(&observation);
}

/// Starts the background tasks that maintain the members' physical slots and, on a standby, the copies of the primary's
/// logical slots.
fn maintain_slots(node: &Arc<Node>, server: &ManagedServer, view: &NodeView<'_>) {
    let state = &*view.state;
    let is_running = matches!(view.pg.server, Server::Primary(_) | Server::Standby(_));
    // A slot's `xmin` is cleared over TCP.
    if !is_running || view.pg.socket_only || state.system_id.is_none() {
        return;
    }
    let reports = node.reports.view();
    let wanted = view.wanted_slots();
    let instance = server.instance.clone();
    // On a standby, also pass on the external slots that the primary reports.
    let holder = state.holder.filter(|holder| *holder != node.id());
    let holder = holder.and_then(|holder| reports.fresh(holder, node.clock.now(), MAX_REPORT_AGE));
    let external_slots = holder.and_then(|report| report.pg.as_ref()?.external_slots.clone());
    spawn_background(node, BackgroundTask::Slots, async move {
        Ok(instance
            .slots()
            .maintain_slots(&wanted, external_slots.as_ref())
            .await?)
    });
    match state.holder {
        Some(holder) if holder == node.id() => super::consumer_slots::protect(node, server, view, &reports),
        Some(holder) => super::consumer_slots::copy_from(node, server, state, &reports, holder),
        None => {}
    }
}

/// Turns each completed fence into a receipt, whether the driver or the lease thread requested it.
async fn issue_receipts(node: Arc<Node>) {
    let Some(server) = &node.server else { return };
    let mut fenced = server.fencer.watch();
    // The lease thread starts before this task, so it may already have fenced the server.
    if fenced.borrow().epoch > Epoch(0) {
        fenced.mark_changed();
    }
    while fenced.changed().await.is_ok() {
        // After a clean shutdown, `clean_end` has the end of WAL (`at`) and the data directory's ID (`data`).
        let FenceOutcome { epoch, clean_end, .. } = *fenced.borrow_and_update();
        node.lease.record_fenced(epoch);
        node.set_write_gate(None);
        let was_primary = node.lock_state().primary.promoted.take();
        super::stop_reason::record_fence(&node, epoch, was_primary.is_some(), clean_end.is_some());
        if was_primary.is_some() {
            let node = node.clone();
            // Run the hooks in the background, so that they do not delay the receipt.
            tokio::spawn(async move { node.run_hooks(HookEvent::Demotion).await });
        }
        node.record_receipt(FenceReceipt {
            epoch,
            node: node.id(),
            incarnation: node.incarnation,
            clean_end: clean_end.map(|end| end.at),
            data: clean_end.and_then(|end| end.data),
        });
        node.wake_loop.notify_one();
    }
}
