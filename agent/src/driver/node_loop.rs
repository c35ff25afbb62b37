//! The control loop for the local server: observes it, decides, starts the actions, and sleeps until woken.

use super::at_work::{self, AtWork};
use super::copying;
use super::node::{Errand, Node, ServerSide};
use super::perform::{errand, restore_agent_lines};
use super::retry_log::warn_if;
use crate::neighbours::Moment;
use agent_core::cluster::{ClusterState, Membership};
use agent_core::decide::node::{
    Conf, LOOK_FOR_A_BACKUP, NodeAction, NodeView, Presence, decide, decide_at_work,
};
use agent_core::ids::Epoch;
use agent_core::time::MonoTime;
use agent_core::view::{FenceReceipt, PgObservation, Server, Upstream};
use agent_fencing::Fenced;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long the loop sleeps if nothing wakes it.
const CALM: Duration = Duration::from_millis(250);
/// How long the loop sleeps while it waits for a change that raises no event.
const BUSY: Duration = Duration::from_millis(10);
/// How often the replication slots are maintained.
const SLOTS: Duration = Duration::from_secs(2);
/// How long a standby must stream at every observation before it counts as streaming. A WAL receiver whose WAL was
/// removed from the primary appears to stream briefly on each attempt.
const STEADY: Duration = Duration::from_secs(3);
/// How long a standby that is not streaming is polled at the short interval.
const CONNECTS: Duration = Duration::from_secs(10);
/// PostgreSQL tries `restore_command` before it streams. For this long after a change of primary the command is interrupted,
/// because the first commit waits for a standby.
const STREAM_FIRST: Duration = Duration::from_secs(5);
/// The maximum age of another node's report.
pub(super) const REPORT_FRESH: Duration = Duration::from_secs(3);

/// Runs until shutdown. The server keeps running, and the next agent adopts it.
pub async fn run(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    let Some(server) = &node.server else { return };
    let receipts = tokio::spawn(give_receipts(node.clone()));
    if let Some(pid) = server.instance.adopt().await {
        tracing::info!(pid, "adopted the running server");
    }
    if node.desk().memory.keeps_running
        && let Err(error) = server.instance.enter().await
    {
        tracing::error!(%error, "could not adopt the running server");
    }
    let mut state = node.consensus.watch();
    let mut lease = node.lease.watch();
    let mut postmaster = server.instance.postmaster();
    let mut slots_at = node.clock.now();
    let mut last_epoch = Epoch(0);
    let mut stream_first_until = None;
    let mut work = AtWork::default();
    loop {
        let now = node.clock.now();
        node.heartbeat.send_replace(now);
        // Read the index first, so that the state is at least as new.
        let index = node.consensus.applied_index();
        let current = state.borrow_and_update().clone();
        lease.borrow_and_update();
        postmaster.borrow_and_update();
        server
            .instance
            .set_granted(current.granted_at.filter(|_| current.holder == Some(node.id())));
        let doing = work.what(&node);
        let pg = look(&node, server, now, doing.is_some()).await;
        if current.epoch != last_epoch {
            stream_first_until = Some(now.plus(STREAM_FIRST)).filter(|_| last_epoch != Epoch(0));
            last_epoch = current.epoch;
            forget_epoch(&node);
        }
        let connects = match &pg.server {
            Server::Standby(standby) => !standby.receiver.as_ref().is_some_and(|it| it.streaming),
            _ => false,
        };
        if connects && stream_first_until.is_some_and(|until| now < until) {
            server.instance.interrupt_restore_command();
        }
        if doing.is_none() && matches!(pg.server, Server::Standby(_) | Server::Primary(_)) {
            node.desk().memory.stopped_by_agent = false;
        }
        remember(&node, &current, &pg);
        let has_ended = matches!(pg.server, Server::Down | Server::NoData | Server::Standby(_));
        if has_ended && node.hooks.get().is_some_and(|hooks| hooks.take_missed_demotion()) {
            let node = node.clone();
            tokio::spawn(async move { node.tell(Moment::Demotion).await });
        }
        super::replay_conflicts::resolve(&node, &current, &pg);
        let is_standby = matches!(pg.server, Server::Standby(_));
        // An earlier agent may have left the kernel lease blocking clients. A standby that should be readable needs no
        // lease: it was not promoted, and any epoch that its node still holds has ended.
        let restored = current.restores.running.is_some() && node.desk().memory.restored.is_some();
        let elsewhere = current.holder.is_some_and(|holder| holder != node.id());
        let to_be_read = restored || elsewhere || current.follows_another_site();
        if doing.is_none() && matches!(pg.server, Server::Standby(_)) && to_be_read {
            node.lease.needs_no_lease(current.epoch);
        }
        let mut sleep = turn(&node, server, &current, index, pg, doing.as_deref(), &mut work);
        super::promoting::archive_history(&node, server, &current);
        if doing.is_none() && node.clock.now() >= slots_at {
            slots_at = node.clock.now().plus(SLOTS);
            look_after_slots(&node, server, &current);
            errand(
                &node,
                Errand::RestoreAgentLines,
                restore_agent_lines(node.clone()),
            );
            if is_standby {
                server.instance.prepare_first_commit();
            }
        }
        let goes_on = loop {
            tokio::select! {
                () = tokio::time::sleep(sleep) => break true,
                rest = work.ended() => sleep = rest,
                () = node.look_now.notified() => break true,
                changed = state.changed() => break changed.is_ok(),
                _ = lease.changed() => break true,
                _ = postmaster.changed() => break true,
                _ = stop.wait_for(|stop| *stop) => break false,
            }
        };
        if !goes_on {
            break;
        }
    }
    if work.what(&node).is_some() {
        // Finish the running actions. No new ones start after the loop.
        work.ended().await;
    }
    receipts.abort();
}

/// Observes the server and publishes the result.
///
/// If no postmaster runs while `at_work` is set, the server is being started or replaced. The last observation is then
/// returned and left to age.
async fn look(node: &Arc<Node>, server: &ServerSide, now: MonoTime, at_work: bool) -> PgObservation {
    if at_work
        && server.instance.postmaster().borrow().is_none()
        && let Some((_, last)) = node.observed.borrow().as_ref()
    {
        return last.as_ref().clone();
    }
    let state = node.consensus.state();
    let mut pg = match state.holder.is_some() && state.promotion.is_none() {
        true => server.instance.observe_patiently().await,
        false => server.instance.observe().await,
    };
    pg.vitals = server.vitals.borrow().clone();
    pg.wal_scan = super::bootstrap::wal_scan(node, server, &state, &pg);
    let desk = node.desk();
    if let Some(job) = &desk.job {
        pg.server = Server::Busy { job: job.clone() };
    }
    if pg.trouble.is_none() {
        pg.trouble.clone_from(&desk.trouble);
    }
    drop(desk);
    let changed = node.observed.send_if_modified(|seen| {
        let differs = seen
            .as_ref()
            .is_none_or(|(_, old)| !same_condition(&old.server, &pg.server));
        *seen = Some((now, Arc::new(pg.clone())));
        differs
    });
    if changed {
        node.report_now.notify_one();
    }
    pg
}

/// Returns whether two observations agree on everything that other nodes must learn immediately.
fn same_condition(old: &Server, new: &Server) -> bool {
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
        (old, new) => std::mem::discriminant(old) == std::mem::discriminant(new),
    }
}

/// Decides, starts the resulting actions and returns how long to sleep. `doing` describes the actions already in
/// progress.
fn turn(
    node: &Arc<Node>,
    server: &ServerSide,
    state: &ClusterState,
    index: u64,
    pg: PgObservation,
    doing: Option<&str>,
    work: &mut AtWork,
) -> Duration {
    // A job holds the operation lock for minutes. No decision that depends on the configuration is made meanwhile.
    let busy = node.desk().job.is_some();
    // A standby's configuration depends on the primary's values of some settings.
    let outdated = matches!(pg.server, Server::Standby(_)) && server.instance.limits_have_changed();
    let hands = server.hands.try_lock();
    let hands = hands.map(|hands| hands.conf.clone().filter(|_| !outdated));
    let (doing, conf) = match (doing, hands) {
        (Some(doing), _) => (Some(doing), None),
        (None, Ok(conf)) => (None, conf),
        (None, Err(_)) if busy => (None, None),
        // The only other holder of the lock is a pledge, which is disconnecting the server from its upstream.
        (None, Err(_)) => (Some("a pledge"), None),
    };
    let decision = {
        let view = view(node, state, pg, conf);
        match doing {
            Some(doing) => decide_at_work(&view, doing),
            None => {
                let decision = decide(&view);
                record_progress(node, &view, &decision.actions, index);
                decision
            }
        }
    };
    if let Some(doing) = doing {
        node.desk().explain.clone_from(&decision.reasons);
        if !decision.actions.is_empty() {
            let running = server.instance.postmaster().borrow().is_some();
            warn_if!(
                running,
                rule = decision.rule,
                doing,
                "fencing the server while another action is in progress"
            );
            at_work::end(node, decision.actions);
        }
        return if doing == "a pledge" { BUSY } else { CALM };
    }
    let now = node.clock.now();
    let mut sleep = match &decision.wake_at {
        Some((at, _)) => at.since(now).max(Duration::from_millis(1)).min(CALM),
        None => CALM,
    };
    {
        let mut desk = node.desk();
        let copies =
            |action: &NodeAction| matches!(action, NodeAction::Copy { .. } | NodeAction::Restore { .. });
        if decision.actions.iter().any(copies) {
            desk.copied_because.clone_from(&decision.reasons);
        }
        desk.explain.clone_from(&decision.reasons);
        if desk.job.is_some() {
            // During a copy, operators want to know why its source was chosen.
            let because = desk.copied_because.clone();
            desk.explain.extend(because);
        } else if decision.actions.is_empty() {
            desk.copied_because.clear();
        }
    }
    if decision.rule == LOOK_FOR_A_BACKUP {
        copying::look_for_backup(node, state);
    }
    if !decision.actions.is_empty() {
        tracing::debug!(rule = decision.rule, actions = ?decision.actions, "deciding");
    }
    let moving = matches!(
        decision.rule.as_str(),
        "server-starting" | "wait-for-the-mark" | "no-lease-yet" | "server-not-free"
    );
    // Limit the fast polling, because catching up from the archive may take hours.
    let connecting = decision.rule == "not-streaming"
        && node
            .desk()
            .without_stream_since
            .is_some_and(|since| now.since(since) < CONNECTS);
    // A silent standby's WAL sender exits only at its timeout.
    if (moving && node.desk().memory.presence.silent.is_empty()) || connecting {
        sleep = sleep.min(BUSY);
    }
    if !decision.actions.is_empty() {
        work.begin(node, &decision.rule, decision.actions);
    }
    sleep
}

/// Records that the log up to `index` has taken effect, unless the server still has to be reconfigured or stopped.
fn record_progress(node: &Node, view: &NodeView<'_>, actions: &[NodeAction], index: u64) {
    let pending = |action: &NodeAction| {
        matches!(
            action,
            NodeAction::Configure { .. } | NodeAction::Stop | NodeAction::Fence { .. }
        )
    };
    if actions.iter().any(pending) || super::passwords::are_pending(node, view) {
        return;
    }
    let settings = &view.state.settings;
    let has_settings = match view.pg.server {
        Server::Primary(_) | Server::Standby(_) => view
            .conf
            .as_ref()
            .is_some_and(|conf| conf.settings == settings.postgres),
        Server::Starting | Server::Unresponsive { .. } => false,
        // The next start applies them.
        Server::NoData | Server::Down | Server::Busy { .. } | Server::Unusable { .. } => true,
    };
    let mut desk = node.desk();
    desk.progress.rotation = view.state.procedures.rotation_record().map(|record| record.id);
    desk.progress.settings_version = has_settings.then_some(settings.version);
    if std::mem::replace(&mut desk.progress.effective, index) != index {
        node.report_now.notify_one();
    }
}

fn view<'a>(node: &Node, state: &'a ClusterState, pg: PgObservation, conf: Option<Conf>) -> NodeView<'a> {
    let now = node.clock.now();
    let lease = node.lease.status();
    // This locks the driver state, so it must precede the lock below.
    let backup = copying::known_backup(node, now);
    let reports = node.reports.view();
    let holder = state
        .holder
        .and_then(|holder| reports.fresh(holder, now, REPORT_FRESH))
        .cloned();
    NodeView {
        me: node.id(),
        state: Cow::Borrowed(state),
        now,
        pledge: lease.pledge,
        lease: lease.view(node.lease.guard_trouble()),
        pg,
        conf,
        holder,
        peers: node.peers(now, REPORT_FRESH),
        memory: node.desk().memory.clone(),
        watchdog: node.watchdog.as_ref().map(|watchdog| watchdog.report()),
        backup,
    }
}

/// Clears the memory that is valid only within one epoch.
fn forget_epoch(node: &Node) {
    let mut desk = node.desk();
    desk.memory.absent_since.clear();
    desk.memory.presence = Presence::default();
    desk.memory.not_streaming_since = None;
    desk.memory.adopting_since = None;
    desk.memory.sync_mark = None;
    desk.memory.failed_rungs.clear();
}

/// Updates the timestamps and other memory that decisions use.
fn remember(node: &Arc<Node>, state: &ClusterState, pg: &PgObservation) {
    let now = node.clock.now();
    let holds = state.holder == Some(node.id());
    let lease = node.lease.status();
    let reports = node.reports.view();
    let mut desk = node.desk();
    desk.keep_mark_only_for(state.sync_rule());
    desk.memory.removed = node.consensus.membership() == Membership::Removed;
    desk.memory.recovery.track(pg, now);
    if desk.memory.rewound && matches!(pg.server, Server::Standby(_) | Server::Primary(_)) {
        drop(desk);
        // A failure is retried. Until it succeeds, a restart would merely wait for a primary.
        let marking = node.clone();
        errand(node, Errand::MarkConsistent, async move {
            marking.mark_consistent().await.map_err(|error| error.to_string())
        });
        desk = node.desk();
    }
    match &pg.server {
        Server::Primary(primary) if holds => {
            desk.memory
                .track_standbys(state, primary, &reports, lease.left(), now);
            let held = (lease.valid() || lease.suspended) && lease.epoch == state.epoch;
            let since = desk.memory.adopting_since.get_or_insert(now);
            let since = *since;
            desk.memory.adopting_since = (!held).then_some(since);
        }
        Server::Standby(standby) => {
            let streaming = standby
                .receiver
                .as_ref()
                .is_some_and(|receiver| receiver.streaming);
            desk.streaming_since = streaming.then(|| desk.streaming_since.unwrap_or(now));
            let steady = desk
                .streaming_since
                .is_some_and(|since| now.since(since) >= STEADY);
            // A standby that replays WAL from the archive makes progress without streaming.
            let end = standby.position.lsn.max(standby.replay);
            let nearer = desk.reached.replace(end).is_none_or(|before| end > before);
            if steady {
                desk.came_by = None;
                // A standby cluster's epoch never changes.
                desk.rewind_failures.1 = 0;
                desk.memory.failed_rungs.clear();
            }
            if steady || standby.upstream.is_none() {
                desk.memory.not_streaming_since = None;
                desk.without_stream_since = None;
            } else {
                desk.without_stream_since.get_or_insert(now);
                if nearer {
                    desk.memory.not_streaming_since = Some(now);
                }
                desk.memory.not_streaming_since.get_or_insert(now);
            }
        }
        _ => {
            desk.streaming_since = None;
            desk.reached = None;
            desk.without_stream_since = None;
            desk.memory.not_streaming_since = None;
        }
    }
}

fn look_after_slots(node: &Arc<Node>, server: &ServerSide, state: &ClusterState) {
    let up = node
        .observed
        .borrow()
        .as_ref()
        .is_some_and(|(_, pg)| matches!(pg.server, Server::Primary(_) | Server::Standby(_)));
    if !up || state.system_id.is_none() {
        return;
    }
    let reports = node.reports.view();
    // The primary retains WAL for any node that may have diverged. A node that streams on the current timeline, even
    // through another standby, has not.
    let counts = |pg: &PgObservation| match &pg.server {
        Server::Standby(standby) if state.holder == Some(node.id()) => {
            let streams = standby
                .receiver
                .as_ref()
                .is_some_and(|receiver| receiver.streaming);
            streams && standby.position.timeline == state.timeline
        }
        _ => state.holder != Some(node.id()),
    };
    let seen = reports.reports.iter().filter_map(|(id, (_, report))| {
        let pg = report.pg.as_ref().filter(|pg| counts(pg))?;
        Some((*id, pg.position()?.lsn))
    });
    let positions = seen.collect();
    let wanted = agent_core::decide::node::wanted_slots(node.id(), state, &positions);
    let instance = server.instance.clone();
    let holder = state.holder.filter(|holder| *holder != node.id());
    let holder = holder.and_then(|holder| reports.fresh(holder, node.clock.now(), REPORT_FRESH));
    let outside = holder.and_then(|report| report.pg.as_ref()?.outside_slots.clone());
    errand(node, Errand::Slots, async move {
        instance
            .keep_slots(&wanted, outside.as_ref())
            .await
            .map_err(|error| error.to_string())
    });
    let primary = state.holder.filter(|holder| *holder != node.id());
    let primary = primary.and_then(|holder| Some((holder, state.replication_address(holder)?)));
    if let Some((holder, (host, port))) = primary {
        let primary = Upstream {
            host: host.to_owned(),
            port,
            outside: false,
            application_name: String::new(),
            certified: reports
                .reports
                .get(&holder)
                .is_some_and(|(_, report)| report.pg.as_ref().is_some_and(|pg| pg.certified == Some(true))),
        };
        let instance = server.instance.clone();
        errand(node, Errand::LogicalSlots, async move {
            let kept = instance.keep_logical_slots(&primary).await;
            kept.map_err(|error| error.to_string())
        });
    }
}

/// Turns each completed fence into a receipt, whether the driver or the lease thread requested it.
async fn give_receipts(node: Arc<Node>) {
    let Some(server) = &node.server else { return };
    let mut fenced = server.fencer.watch();
    // The lease thread starts before this task, so it may already have fenced the server.
    if fenced.borrow().epoch > Epoch(0) {
        fenced.mark_changed();
    }
    while fenced.changed().await.is_ok() {
        let Fenced { epoch, clean_end, .. } = *fenced.borrow_and_update();
        node.lease.fenced(epoch);
        node.turn_gate(None);
        let was_primary = node.desk().promoted.take();
        if was_primary.is_some() {
            let node = node.clone();
            // Run the hooks in the background, so that they do not delay the receipt.
            tokio::spawn(async move { node.tell(Moment::Demotion).await });
        }
        node.give_receipt(FenceReceipt {
            epoch,
            node: node.id(),
            incarnation: node.incarnation,
            clean_end: clean_end.map(|end| end.at),
            data: clean_end.and_then(|end| end.data),
        });
        node.look_now.notify_one();
    }
}
