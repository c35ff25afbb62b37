//! Decides whether the lease holder may keep its lease. No other node can become primary while it does.
//!
//! [`assess`] runs before every other decision of a node: in the node loop, while an action is running, and in the
//! health monitor. See "Keeping the lease" in `docs/safety.md`.
//!
//! Invariants:
//!
//! * The lease is kept only for a stated [`Justification`]. The matches on the server's state have no wildcard, so a
//!   new state does not compile without an answer.
//! * An operator's request applies in every state, and needs no session on the server.
//! * A server that may be serving clients is never stopped merely because the agent cannot observe it.
//!
//! The *lease* is the time-limited permission to be primary during one numbered *epoch*. The *lease holder* is the node
//! that the cluster has chosen for that epoch, in a log entry called the *grant*.
//!
//! The grant reserves a timeline for the promotion (`state.timeline`). A *mark* is a comment in that timeline's history
//! file, which distinguishes it from a manual promotion to the same number. To *fence* a server is to kill it, which
//! ends the epoch on this node. A *fence receipt* confirms that to the other nodes. The epoch's *first commit* is a
//! write that the agent makes after the promotion. Once the synchronous standbys confirm it, `state.promotion` is set.

use super::stall::STEP_STALL_TIMEOUT;
use super::successor::{NoSuccessor, successor};
use super::{Decision, NodeAction, NodeView, fenced, restarts, unhealthy};
use agent_core::catalog::check;
use agent_core::cluster::{SitePhase, SyncMode};
use agent_core::ids::RequestId;
use agent_core::reason::Reason;
use agent_core::service::majority_finds;
use agent_core::view::{NodeReport, PrimaryView, Server, ServerPhase, StandbyView, WatchdogState};
use pg_formats::ControlState;
use std::time::Duration;
use units::HumanDuration;

/// How long a promoted server may wait for its first commit while no standby is catching up.
const FIRST_COMMIT_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A streaming standby that lags by more bytes than this is still catching up.
const CATCH_UP_BYTES: u64 = 16 << 20;

/// What the lease holder must do with its lease. `rule` is the released ID of the decision.
pub(super) enum Tenure {
    Keep(Justification),
    /// Shut the server down cleanly, which releases the lease.
    ShutDown {
        rule: &'static str,
        why: &'static str,
    },
    /// Restart the server for this switchover, and keep the lease meanwhile.
    Restart(RequestId),
    /// Kill the server and release the lease. `why` states the cause for the cluster's history.
    Release {
        rule: &'static str,
        why: String,
    },
}

/// Why the lease holder may keep its lease.
pub(super) enum Justification {
    /// The server answers as a primary, and has accepted writes in this epoch.
    Serves,
    /// The server runs as a primary. The agent cannot query it, but has no evidence that clients cannot.
    MayServe,
    /// The named step is making progress, and ends or times out.
    Step(String),
    /// An operator has paused the cluster, and may be working on the server.
    Paused,
    /// The server has a problem, but killing it would only do harm, because no node could take over.
    NoSuccessor { problem: String, why: NoSuccessor },
}

impl Tenure {
    /// Returns the decision that stops the server; `None` if it keeps running.
    pub(super) fn decision(&self, view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
        let epoch = view.state.epoch;
        let mut decision = match self {
            Tenure::Keep(_) => return None,
            Tenure::ShutDown { rule, .. } => Decision::execute(rule, NodeAction::Shutdown { epoch }),
            Tenure::Restart(switchover) => restarts::restart_primary(view, switchover.clone()),
            Tenure::Release { rule, why } => {
                let why = why.clone();
                Decision::execute(rule, NodeAction::Fence { epoch, why })
            }
        };
        decision.reasons.extend(fenced::reason(view));
        Some(decision)
    }

    /// Returns the check that `pgctl explain` shows.
    pub(super) fn reason(&self) -> Reason {
        let ending = "Wait for the next primary to be chosen.";
        match self {
            Tenure::ShutDown { why, .. } => check::HOLDER_MAY_KEEP_LEASE.waiting(*why, ending),
            Tenure::Release { why, .. } => check::HOLDER_MAY_KEEP_LEASE.waiting(why, ending),
            Tenure::Restart(_) => {
                check::HOLDER_MAY_KEEP_LEASE.passed("in progress: restarting the primary in place")
            }
            Tenure::Keep(Justification::Serves) => {
                check::HOLDER_MAY_KEEP_LEASE.passed("PostgreSQL is serving as the primary")
            }
            Tenure::Keep(Justification::MayServe) => check::HOLDER_MAY_KEEP_LEASE
                .passed("the agent cannot query PostgreSQL, but has no evidence that clients cannot"),
            Tenure::Keep(Justification::Step(step)) => {
                check::HOLDER_MAY_KEEP_LEASE.passed(format!("in progress: {step}"))
            }
            Tenure::Keep(Justification::Paused) => {
                check::HOLDER_MAY_KEEP_LEASE.passed("PostgreSQL is not serving, but the cluster is paused")
            }
            Tenure::Keep(Justification::NoSuccessor { problem, why }) => check::HOLDER_MAY_KEEP_LEASE
                .blocked(
                    format!("{problem}; the lease is kept because {why}"),
                    "Fix the problem on this node, or restore a standby that can take over.",
                ),
        }
    }
}

/// Returns whether this node may keep its lease; `None` if it holds no epoch, or has already ended it.
///
/// `operation` names the work in progress on the server, if any. The observation may then be outdated or show a partial
/// change, so only requests and probe results count. Each operation has its own timeout.
pub(super) fn assess(view: &NodeView<'_>, operation: Option<&str>) -> Option<Tenure> {
    if !holds_epoch(view) {
        return None;
    }
    let requested = requested_release(view).or_else(|| planned_stop(view, operation));
    if requested.is_some() {
        return requested;
    }
    // The server's state comes first. A health problem may be tolerated, which must not hide a reason to release.
    Some(match operation.map_or_else(|| by_server_state(view), step) {
        kept @ Tenure::Keep(_) => health_problem(view).unwrap_or(kept),
        ended @ (Tenure::ShutDown { .. } | Tenure::Restart(_) | Tenure::Release { .. }) => ended,
    })
}

/// Returns whether this node is the lease holder, and has not ended its epoch.
fn holds_epoch(view: &NodeView<'_>) -> bool {
    // `lease.fenced` is the latest epoch in which this node has stopped its server.
    let has_ended_epoch = view.lease.fenced >= view.state.epoch;
    view.state.holder == Some(view.me) && !has_ended_epoch && !has_uncommitted_restore(view)
}

/// Returns whether the data directory belongs to an in-place restore that is still running, or was aborted.
///
/// A restore replaces the data only after a majority has released the epoch. A restarted agent does not remember that
/// release, and must not kill the restored server for it.
fn has_uncommitted_restore(view: &NodeView<'_>) -> bool {
    let Some(restored) = &view.memory.restored else {
        return false;
    };
    let is_committed = view.state.restores.was_committed(&restored.id).unwrap_or(false);
    !is_committed
}

fn step(name: &str) -> Tenure {
    Tenure::Keep(Justification::Step(name.to_owned()))
}

fn release(rule: &'static str, why: impl Into<String>) -> Tenure {
    let why = why.into();
    Tenure::Release { rule, why }
}

/// Releases the lease if another node can take over. Otherwise the server is left running, because it may recover.
fn release_to_successor(view: &NodeView<'_>, rule: &'static str, problem: String) -> Tenure {
    match successor(view) {
        Ok(_) => release(rule, problem),
        Err(why) => Tenure::Keep(Justification::NoSuccessor { problem, why }),
    }
}

/// Executes a manual fence or failover, and honors a recorded power-off, on which other nodes may have relied.
fn requested_release(view: &NodeView<'_>) -> Option<Tenure> {
    let state = &view.state;
    if state.fenced.contains_key(&view.me) {
        return Some(release("fenced-by-hand", "an operator fenced this node"));
    }
    if state.holder_power_off_proof().is_some() {
        let why = format!("this machine was powered off by STONITH in epoch {}", state.epoch);
        return Some(release("turned-off-in-this-epoch", why));
    }
    let request = state.manual_failover.as_ref();
    let request = request.filter(|request| request.epoch == state.epoch && request.to != view.me)?;
    // Yielding to a node that has just died would leave the cluster without a primary.
    let target = view.peers.iter().find(|report| report.node == request.to)?;
    matches!(target.pg.as_ref()?.server, Server::Standby(_)).then(|| {
        let to = state.name_of(request.to);
        let why = format!("a manual failover to node \"{to}\" was requested");
        release("ordered-to-yield", why)
    })
}

/// Stops the primary for a procedure, as soon as no `operation` is in progress on the server. The shutdown has its own
/// timeout, so the health probes do not interrupt it.
fn planned_stop(view: &NodeView<'_>, operation: Option<&str>) -> Option<Tenure> {
    if let Some(why) = cluster_stop_reason(view) {
        return Some(operation.map_or_else(|| stop_with_cluster(view, why), step));
    }
    if switchover_needs_stop(view) && view.has_lease() {
        return Some(operation.map_or_else(|| stop_for_switchover(view), step));
    }
    None
}

/// Returns whether a switchover has requested a stop of this primary, which a restart has not yet fulfilled.
fn switchover_needs_stop(view: &NodeView<'_>) -> bool {
    view.state.is_stopped_by_switchover(view.me) && restarts::completed_restart(view).is_none()
}

fn stop_with_cluster(view: &NodeView<'_>, why: &'static str) -> Tenure {
    if !can_shut_down_cleanly(view) {
        return release("end-the-epoch", why);
    }
    let rule = "stop-the-primary";
    Tenure::ShutDown { rule, why }
}

/// A switchover from this node to itself is a restart in place, which keeps the lease.
fn stop_for_switchover(view: &NodeView<'_>) -> Tenure {
    let (rule, why) = ("stop-for-switchover", "the primary is stopped for a switchover");
    if !can_shut_down_cleanly(view) {
        return release("end-the-epoch", why);
    }
    match view.state.restart_in_place(view.me) {
        Some(switchover) if is_known_primary(view) => Tenure::Restart(switchover.request.clone()),
        _ => Tenure::ShutDown { rule, why },
    }
}

/// Returns whether a planned stop uses a clean shutdown. Otherwise the server is killed.
fn can_shut_down_cleanly(view: &NodeView<'_>) -> bool {
    // A clean shutdown reports the end of WAL from the data directory, so that must be the cluster's.
    if view.foreign_system_id().is_some() {
        return false;
    }
    let is_switchover = switchover_needs_stop(view);
    match &view.pg.server {
        // A switchover hands over this epoch's WAL, so the server must be on this epoch's timeline.
        Server::Primary(primary) if is_switchover => primary.position.timeline >= view.state.timeline,
        Server::Primary(_) => true,
        // Operators often request a switchover because the primary rejects logins, so it needs no session.
        Server::Starting { .. } | Server::Unresponsive { .. } => is_switchover,
        Server::Standby(_) | Server::Busy { .. } => false,
        Server::NoData | Server::Unusable { .. } | Server::Down => false,
    }
}

/// Describes the procedure that stops the whole cluster, if there is one.
fn cluster_stop_reason(view: &NodeView<'_>) -> Option<&'static str> {
    let state = &view.state;
    let site_phase = state.following.as_ref().map(|following| following.phase);
    if state.restores.running.is_some() {
        Some("the cluster is stopped for an in-place restore")
    } else if site_phase == Some(SitePhase::Stopping) {
        Some("the cluster is stopped to become a standby cluster")
    } else if state.stopped_by_upgrade().is_some() {
        Some("the cluster is stopped for a major upgrade")
    } else {
        None
    }
}

/// Returns whether the server is known to be this epoch's primary. Only then may it start as one again.
fn is_known_primary(view: &NodeView<'_>) -> bool {
    matches!(view.pg.server, Server::Primary(_))
        && view.state.promotion.is_some()
        && view.state.was_granted_with(view.pg.data)
        && !view.data_is_damaged()
}

/// Acts on evidence from the probes that the server serves no client.
fn health_problem(view: &NodeView<'_>) -> Option<Tenure> {
    // The lease would expire anyway. A fence receipt makes the failover quicker.
    let peers: Vec<&NodeReport> = view.peers.iter().map(|report| &**report).collect();
    if majority_finds(&view.state, &peers, |service| service.withholds_lease) {
        return Some(release(
            "cannot-serve",
            "a majority of the voters stopped renewing the lease",
        ));
    }
    let (rule, problem) = unhealthy::fatal_problem(view)?;
    Some(release_to_successor(view, rule, problem))
}

fn by_server_state(view: &NodeView<'_>) -> Tenure {
    match &view.pg.server {
        Server::NoData => release_unless_paused(
            view,
            "holder-lost-its-data",
            "the data directory is empty or missing",
        ),
        Server::Unusable { why } => {
            let why = format!("PostgreSQL is not running, and its data directory is unusable: {why}");
            release_unless_paused(view, "holder-data-unusable", &why)
        }
        Server::Busy { job } => {
            let why = format!("PostgreSQL is not running, and its data directory is in use: {job}");
            release_unless_paused(view, "holder-data-unusable", &why)
        }
        Server::Down => when_down(view),
        Server::Primary(_) | Server::Unresponsive { .. } | Server::Starting { .. }
            if view.lease.suspended =>
        {
            step("waiting for the suspended lease to resume")
        }
        Server::Starting { phase } => when_not_serving(view, *phase),
        Server::Standby(standby) => when_standby(view, standby),
        Server::Primary(primary) => when_primary(view, primary),
        Server::Unresponsive { .. } if may_serve(view) => Tenure::Keep(Justification::MayServe),
        Server::Unresponsive { why } => {
            let problem = format!("PostgreSQL is not responding ({why})");
            keep_until_stalled(
                view,
                "waiting for PostgreSQL to respond",
                &problem,
                STEP_STALL_TIMEOUT,
            )
        }
    }
}

/// Returns whether a server that the agent cannot query may be serving as the primary: its postmaster is running, and
/// either the control file or the epoch's first commit shows that it has left recovery.
fn may_serve(view: &NodeView<'_>) -> bool {
    let has_left_recovery = match view.pg.control {
        Some(control) => control.state == ControlState::InProduction,
        None => has_accepted_writes(view),
    };
    view.pg.postmaster_pid.is_some() && has_left_recovery
}

/// Returns whether the replicated state or this agent's memory has recorded the epoch's first commit.
fn has_accepted_writes(view: &NodeView<'_>) -> bool {
    view.state.promotion.is_some() || view.memory.client_gate_epoch == Some(view.state.epoch)
}

/// Releases the lease of a server that is not running, unless an operator may have stopped it during a pause.
fn release_unless_paused(view: &NodeView<'_>, rule: &'static str, why: &str) -> Tenure {
    let pgctl_caused_stop = view.state.manual_failover.is_some()
        || view.memory.stopped_by_agent
        || restarts::is_this_nodes_turn(view);
    match view.state.promotion_pause().is_some() && !pgctl_caused_stop {
        true => Tenure::Keep(Justification::Paused),
        false => release(rule, why),
    }
}

/// Keeps the lease for the step `name` until that has made no progress for `limit`. The server serves no client, so it
/// is killed even if no node can take over: it then restarts, and can be granted the next epoch. A restart does not
/// repair a disk, though.
fn keep_until_stalled(view: &NodeView<'_>, name: &str, problem: &str, limit: Duration) -> Tenure {
    if view.memory.stall.stalled_for(view.now) < limit {
        return step(name);
    }
    if view.state.promotion_pause().is_some() {
        return Tenure::Keep(Justification::Paused);
    }
    let why = format!("{problem}, and has made no progress for {}", HumanDuration(limit));
    match unhealthy::is_waiting_for_disk(&view.pg.probes) {
        true => release_to_successor(view, "holder-stalls", why),
        false => release("holder-stalls", why),
    }
}

/// The reason for a stop, if the control file is from before the promotion. It then says nothing about that stop.
pub const REPLACED_DATA: &str = "PostgreSQL has stopped, and its data directory was replaced with older data";

/// A stopped server keeps the lease only to be started for its promotion.
fn when_down(view: &NodeView<'_>) -> Tenure {
    let pg = &view.pg;
    let (rule, why) = if view.foreign_system_id().is_some() {
        ("holder-data-unusable", unhealthy::FOREIGN_DATA)
    } else if has_accepted_writes(view) || has_promoted_data(view) {
        ("server-died", describe_primary_stop(view))
    } else if view.data_is_damaged() {
        ("holder-cannot-start", "the data directory is inconsistent")
    } else if view.memory.job_failed_at.is_some() {
        ("holder-cannot-start", "PostgreSQL could not be started")
    } else if pg.probes.is_crash_looping() {
        (
            "holder-crash-loops",
            "PostgreSQL repeatedly exited shortly after startup",
        )
    } else {
        return keep_until_stalled(
            view,
            "starting PostgreSQL",
            "PostgreSQL is not running",
            STEP_STALL_TIMEOUT,
        );
    };
    release_unless_paused(view, rule, why)
}

/// Returns whether the control file has reached this epoch's timeline.
fn has_promoted_data(view: &NodeView<'_>) -> bool {
    view.pg
        .control
        .is_some_and(|control| control.newest_timeline() >= view.state.timeline)
}

fn describe_primary_stop(view: &NodeView<'_>) -> &'static str {
    match view.pg.control.map(|control| control.state) {
        Some(ControlState::ShutDown) if has_promoted_data(view) => "PostgreSQL was shut down",
        Some(ControlState::ShutDown) => REPLACED_DATA,
        _ => "PostgreSQL exited unexpectedly",
    }
}

fn when_not_serving(view: &NodeView<'_>, phase: ServerPhase) -> Tenure {
    let limit = match phase {
        ServerPhase::RefusingAgent | ServerPhase::Unknown if may_serve(view) => {
            return Tenure::Keep(Justification::MayServe);
        }
        ServerPhase::Stopping => Duration::from_millis(view.state.settings.hang_after_ms),
        ServerPhase::Startup | ServerPhase::WaitingForWal | ServerPhase::Replaying => STEP_STALL_TIMEOUT,
        ServerPhase::RefusingAgent | ServerPhase::Unknown => STEP_STALL_TIMEOUT,
    };
    let state = format!("PostgreSQL is {}", phase.describe());
    keep_until_stalled(view, &state, &state, limit)
}

/// Releases the lease of a standby whose data is no longer that with which it was granted the epoch.
fn release_if_data_changed(view: &NodeView<'_>, standby: &StandbyView) -> Option<Tenure> {
    let state = &view.state;
    if standby.position.timeline >= state.timeline {
        // Its writes may be on other nodes, so it needs a new epoch and timeline.
        let why = "the server restarted after its promotion";
        return Some(release("promoted-once-already", why));
    }
    let is_replaced = !state.was_granted_with(view.pg.data) || view.foreign_system_id().is_some();
    if is_replaced || view.pg.diverged.is_some() {
        // The data directory that is gone may already have accepted writes in this epoch.
        let why = "the data directory was replaced after the epoch was granted";
        return Some(release("not-the-data-that-were-granted", why));
    }
    let is_on_ungranted_timeline =
        !state.was_granted(standby.position.timeline) || super::foreign_timeline(view).is_some();
    // A grant without a mark may follow a restore, whose timelines the history of grants does not list.
    let grant_has_mark = state.mark_of(state.timeline).is_some();
    if is_on_ungranted_timeline && grant_has_mark {
        let why = "the server was promoted outside pgctl after it had reported its position";
        return Some(release("not-the-data-that-were-granted", why));
    }
    None
}

/// A standby keeps the lease only if it can still be promoted in this epoch.
fn when_standby(view: &NodeView<'_>, standby: &StandbyView) -> Tenure {
    let state = &view.state;
    if let Some(released) = release_if_data_changed(view, standby) {
        return released;
    }
    if !view.has_lease() {
        // The lease thread ends an epoch that the voters do not confirm.
        return step("asking the voters to confirm the lease");
    }
    if state.granted_at.is_some_and(|granted| standby.position < granted) {
        return release(
            "behind-its-grant",
            "the server has less WAL than when the epoch was granted",
        );
    }
    let watchdog = view.watchdog.as_ref().filter(|watchdog| watchdog.required);
    if let Some(watchdog) = watchdog.filter(|watchdog| watchdog.state == WatchdogState::Absent) {
        let why = format!(
            "could not arm the watchdog that \"fencing.watchdog\" requires: {}",
            watchdog.detail
        );
        return release("watchdog-cannot-be-armed", why);
    }
    keep_until_stalled(
        view,
        "promoting the standby",
        "PostgreSQL is still in recovery",
        STEP_STALL_TIMEOUT,
    )
}

fn when_primary(view: &NodeView<'_>, primary: &PrimaryView) -> Tenure {
    if super::foreign_timeline(view).is_some() {
        let why = "the server was promoted outside pgctl";
        return release("not-promoted-under-this-epoch", why);
    }
    // `pg_resetwal` has run. If an operator accepts that, the server returns on a new timeline.
    if view.wal_reset().is_some() {
        return release("wal-was-reset", super::failed_start::WAL_RESET);
    }
    if !view.has_lease() {
        return when_adopting(view);
    }
    if primary.position.timeline < view.state.timeline {
        let why = "the server is writable on the timeline of an earlier epoch";
        return release("not-promoted-under-this-epoch", why);
    }
    // Clients that connect directly do not wait for the agent's first commit.
    let served_ago = view.pg.probes.client_served_ms_ago.map(Duration::from_millis);
    if has_accepted_writes(view) || served_ago.is_some_and(|ago| ago < FIRST_COMMIT_STALL_TIMEOUT) {
        return Tenure::Keep(Justification::Serves);
    }
    await_first_commit(view, primary)
}

/// Keeps the lease of a promoted server until its first commit has stalled, and another node could do better.
fn await_first_commit(view: &NodeView<'_>, primary: &PrimaryView) -> Tenure {
    let limit = first_commit_limit(view, primary);
    let is_stalled = view.memory.stall.stalled_for(view.now) >= limit;
    if !is_stalled || view.peers.iter().any(|peer| is_catching_up(view, primary, peer)) {
        return step("waiting for the first commit to be acknowledged");
    }
    if view.state.promotion_pause().is_some() {
        return Tenure::Keep(Justification::Paused);
    }
    let problem = format!(
        "the first commit of the new primary was not acknowledged within {}",
        HumanDuration(limit)
    );
    if lacks_synchronous_standbys(view) {
        let why = NoSuccessor::TooFewStandbys;
        return Tenure::Keep(Justification::NoSuccessor { problem, why });
    }
    release_to_successor(view, "holder-stalls", problem)
}

/// Returns how long the first commit may make no progress. The voters replace an established `strict` primary that has
/// lacked its standbys for `service_window_ms`, so a new one that its standbys do not reach gets no longer than that.
fn first_commit_limit(view: &NodeView<'_>, primary: &PrimaryView) -> Duration {
    let state = &view.state;
    let streaming = state.members_streaming(&primary.standbys);
    let lacks_standbys = streaming.len() < state.required_standbys() as usize;
    if state.settings.sync_mode == SyncMode::Strict && lacks_standbys {
        FIRST_COMMIT_STALL_TIMEOUT.min(Duration::from_millis(state.settings.service_window_ms()))
    } else {
        FIRST_COMMIT_STALL_TIMEOUT
    }
}

/// Returns whether fewer standbys are running than a commit needs. Any other primary would then wait too.
fn lacks_synchronous_standbys(view: &NodeView<'_>) -> bool {
    let running = view.peers.iter().filter(|peer| {
        let server = peer.pg.as_ref().map(|pg| &pg.server);
        matches!(server, Some(Server::Standby(_))) && view.state.may_be_synchronous(peer.node)
    });
    let required = view.state.sync_rule().map_or(0, |rule| rule.k);
    // After a failover, this node would be a standby and the successor would not. That normally leaves the count
    // unchanged. It adds one if this node may be synchronous, and the successor may not and so was not counted.
    let failover_adds_standby = view.state.may_be_synchronous(view.me)
        && successor(view).is_ok_and(|it| !view.state.may_be_synchronous(it));
    running.count() + usize::from(failover_adds_standby) < required as usize
}

/// Returns whether a standby has WAL to replay or receive before it can acknowledge a commit of any primary.
fn is_catching_up(view: &NodeView<'_>, primary: &PrimaryView, peer: &NodeReport) -> bool {
    let Some(Server::Standby(standby)) = peer.pg.as_ref().map(|pg| &pg.server) else {
        return false;
    };
    let is_streaming = standby.receiver.as_ref().is_some_and(|it| it.streaming);
    let backlog = match is_streaming {
        true => primary.position.lsn.bytes_since(standby.position.lsn),
        false => standby.position.lsn.bytes_since(standby.replay),
    };
    backlog > CATCH_UP_BYTES && view.state.may_be_synchronous(peer.node)
}

/// A restarted agent may keep a running primary only if a majority confirms its epoch in time.
fn when_adopting(view: &NodeView<'_>) -> Tenure {
    let timeout = view.adoption_timeout();
    let since = view.memory.adopting_since;
    if since.is_none_or(|since| view.now.since(since) <= timeout) {
        return step("asking the voters to confirm the lease");
    }
    let why = format!(
        "a majority of the voters did not confirm epoch {} within {}",
        view.state.epoch,
        HumanDuration(timeout)
    );
    release("adoption-failed", why)
}
