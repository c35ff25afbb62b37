//! Completes a shutdown that the agent did not begin, such as one by `pg_ctl stop`, in any role.
//!
//! PostgreSQL cannot cancel a shutdown, and accepts no connection until it has been restarted. A smart shutdown would
//! never end, because it waits for the agent's own sessions.

use super::{Decision, NodeAction, NodeView, standby, unhealthy};
use agent_core::catalog::check;
use agent_core::view::ServerPhase;
use std::time::Duration;

/// Returns the decision for a server that is shutting down; `None` for any other.
pub(super) fn decide(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    if view.pg.server.phase() != Some(ServerPhase::Stopping) {
        return None;
    }
    let (entry, detail) = (check::SERVER_IS_NOT_STOPPING, "PostgreSQL is shutting down");
    // Sessions survive in a smart shutdown. They may write only under the lease, even during a pause.
    let writes_without_lease = standby::was_writable(view) && !view.has_lease();
    let is_requested = view.state.fenced.contains_key(&view.me);
    if view.state.pause.is_some() && !writes_without_lease && !is_requested {
        let hint = "The cluster is paused. If the shutdown does not end, run \"pg_ctl stop -m fast\" or \"pgctl resume\".";
        return Some(Decision::wait("paused", entry.blocked(detail, hint)));
    }
    let limit = Duration::from_millis(view.state.settings.hang_after_ms);
    let is_stalled =
        view.memory.stall.stalled_for(view.now) >= limit && !unhealthy::is_waiting_for_disk(&view.pg.probes);
    let decision = if is_stalled {
        Decision::execute("shutdown-stalls", NodeAction::AbortShutdown)
    } else if view.memory.hastened_postmaster != view.pg.postmaster_pid {
        Decision::execute("hasten-the-shutdown", NodeAction::HastenShutdown)
    } else {
        Decision::idle("server-stopping")
    };
    Some(decision.with_reason(entry.waiting(
        detail,
        "No action is needed. The agent kills the server if the shutdown stalls, and then starts it again.",
    )))
}
