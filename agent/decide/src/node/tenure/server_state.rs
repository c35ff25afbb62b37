//! Decides from the state of its server whether the lease holder keeps its *lease*: the time-limited permission to be
//! primary during one numbered *epoch*. To *release* the lease is to kill the server, so that a failover can follow.
//!
//! The lease is kept while the server serves clients, or is making progress toward that: it starts as a standby, is
//! promoted, and makes its first commit. The matches have no wildcard, so a new state needs an answer.
//!
//! | Term | Meaning |
//! |---|---|
//! | grant | The log entry that chose this node for the epoch, and reserved `state.timeline` for its promotion. |
//! | mark | A comment in that timeline's history file, which a manual promotion to the same number lacks. |
//! | first commit | The agent's write after the promotion. Once it is acknowledged, `state.promotion` is set. |
//! | adoption | A restarted agent obtains the lease for a primary that it has found running. |

use super::first_commit::{FIRST_COMMIT_STALL_TIMEOUT, await_first_commit, blocks_commits};
use super::{Justification, Tenure, keep_during, release, release_to_successor};
use crate::node::failed_start::WAL_RESET;
use crate::node::stall::STEP_STALL_TIMEOUT;
use crate::node::{NodeView, foreign_timeline, restarts, unhealthy};
use agent_core::view::{PrimaryView, Server, ServerPhase, StandbyView, WatchdogState};
use pg_formats::ControlState;
use std::time::Duration;
use units::HumanDuration;

/// The reason for a stop, if the control file is from before the promotion. It then says nothing about that stop.
pub const REPLACED_DATA: &str = "PostgreSQL has stopped, and its data directory was replaced with older data";

pub(super) fn by_server_state(view: &NodeView<'_>) -> Tenure {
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
            keep_during("waiting for the suspended lease to resume")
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

/// A standby keeps the lease only if it can still be promoted in this epoch.
fn when_standby(view: &NodeView<'_>, standby: &StandbyView) -> Tenure {
    let state = &view.state;
    if let Some(released) = release_if_data_changed(view, standby) {
        return released;
    }
    if !view.has_lease() {
        // The lease thread ends an epoch that the voters do not confirm.
        return keep_during("asking the voters to confirm the lease");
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
        !state.was_granted(standby.position.timeline) || foreign_timeline(view).is_some();
    // A grant without a mark may follow a restore, whose timelines the history of grants does not list.
    let grant_has_mark = state.mark_of(state.timeline).is_some();
    if is_on_ungranted_timeline && grant_has_mark {
        let why = "the server was promoted outside pgctl after it had reported its position";
        return Some(release("not-the-data-that-were-granted", why));
    }
    None
}

fn when_primary(view: &NodeView<'_>, primary: &PrimaryView) -> Tenure {
    if foreign_timeline(view).is_some() {
        let why = "the server was promoted outside pgctl";
        return release("not-promoted-under-this-epoch", why);
    }
    // `pg_resetwal` has run. If an operator accepts that, the server returns on a new timeline.
    if view.wal_reset().is_some() {
        return release("wal-was-reset", WAL_RESET);
    }
    if !view.has_lease() {
        return when_adopting(view);
    }
    if primary.position.timeline < view.state.timeline {
        let why = "the server is writable on the timeline of an earlier epoch";
        return release("not-promoted-under-this-epoch", why);
    }
    // A restarted primary must make a first commit too.
    let is_resuming = restarts::completed_restart(view).is_some() && !has_first_commit(view);
    // Clients that connect directly do not wait for the agent's first commit. Their activity proves nothing, though,
    // while all their commits must wait.
    let served_ago = view.pg.probes.client_served_ms_ago.map(Duration::from_millis);
    let has_served_clients =
        served_ago.is_some_and(|ago| ago < FIRST_COMMIT_STALL_TIMEOUT) && !blocks_commits(view, primary);
    if (has_accepted_writes(view) && !is_resuming) || has_served_clients {
        return Tenure::Keep(Justification::Serves);
    }
    await_first_commit(view, primary)
}

/// A restarted agent may keep a running primary only if a majority confirms its epoch in time.
fn when_adopting(view: &NodeView<'_>) -> Tenure {
    let timeout = view.adoption_timeout();
    let since = view.memory.adopting_since;
    if since.is_none_or(|since| view.now.since(since) <= timeout) {
        return keep_during("asking the voters to confirm the lease");
    }
    let why = format!(
        "a majority of the voters did not confirm epoch {} within {}",
        view.state.epoch,
        HumanDuration(timeout)
    );
    release("adoption-failed", why)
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
        return keep_during(name);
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
    view.state.promotion.is_some() || has_first_commit(view)
}

/// Returns whether this agent has made a first commit since it promoted, adopted or restarted the server.
fn has_first_commit(view: &NodeView<'_>) -> bool {
    view.memory.client_gate_epoch == Some(view.state.epoch)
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
