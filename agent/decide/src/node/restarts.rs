//! This node's part in a rolling restart, and in the switchover that moves or restarts its primary.
//!
//! Neither depends on a session with the server, because an operator often requests them when logins fail.
//!
//! The nodes of a rolling restart take *turns*. The primary's node holds the *lease*, the time-limited permission to
//! write during one numbered *epoch*. A restart *in place* is a switchover from the primary to itself, which keeps
//! both. To *fence* a server is to kill it and end its epoch.

use super::{Conf, NodeAction, NodeView, unhealthy};
use crate::Decision;
use agent_core::cluster::{Command, RestartCommand, SwitchoverPhase};
use agent_core::ids::RequestId;
use agent_core::time::WallTime;
use agent_core::view::{PrimaryView, Server};
use std::time::Duration;

/// The delay between the starts of a crash-looping server during its restart. The operator is waiting for the outcome.
const REQUESTED_START_DELAY: Duration = Duration::from_secs(1);

/// Restarts the server if it is this node's turn and it has not been restarted yet.
pub(super) fn restart_if_due(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let rolling = view.state.restart.as_ref()?;
    let is_pending = is_this_nodes_turn(view) && view.memory.restarted_for.as_ref() != Some(&rolling.request);
    // A stalled disk makes a node unresponsive even if no server runs.
    let has_nothing_to_stop =
        matches!(view.pg.server, Server::Unresponsive { .. }) && view.pg.postmaster_pid.is_none();
    // During a pause, the server would not be started again.
    (is_pending && !has_nothing_to_stop && view.state.pause.is_none())
        .then(|| Decision::execute("restart-as-ordered", NodeAction::Restart))
}

/// Restarts the primary within its epoch. The lease may expire before the new server exists, and a fence would then miss
/// it. So it starts with an unsatisfiable synchronous rule and rejects clients, until it is found running under the
/// lease. See "Restart in place" in `docs/safety.md`.
pub(super) fn restart_primary(view: &NodeView<'_>, switchover: RequestId) -> Decision<NodeAction> {
    let conf = Conf {
        refuse_clients: true,
        ..view.without_upstream()
    };
    let epoch = view.state.epoch;
    Decision::execute(
        "restart-in-place",
        NodeAction::RestartInPlace {
            epoch,
            switchover,
            conf,
        },
    )
}

/// Returns the current switchover if this node has already restarted its primary for it.
pub(super) fn completed_restart<'a>(view: &'a NodeView<'_>) -> Option<&'a RequestId> {
    let request = &view.state.restart_in_place(view.me)?.request;
    view.memory
        .restarted_in_place
        .as_ref()
        .filter(|done| *done == request)
}

/// Returns the proposal that ends such a switchover, for a primary that accepts writes again.
pub(super) fn record_resumption(view: &NodeView<'_>, primary: &PrimaryView) -> Option<NodeAction> {
    let action = RestartCommand::Resumed {
        switchover: completed_restart(view)?.clone(),
        lsn: primary.position.lsn,
    };
    Some(NodeAction::Propose(Command::Restart {
        request: None,
        action,
        // The caller sets the time.
        at: WallTime(0),
    }))
}

/// Returns whether the rolling restart is at this node. A server that was stopped for it is started again, even if the
/// cluster was paused meanwhile.
pub(super) fn is_this_nodes_turn(view: &NodeView<'_>) -> bool {
    let rolling = view.state.restart.as_ref();
    rolling.is_some_and(|rolling| rolling.turn == Some(view.me))
}

/// Returns the remaining delay before a crash-looping server may be started. A requested restart shortens it.
pub(super) fn start_delay(view: &NodeView<'_>) -> Option<Duration> {
    let usual_delay = unhealthy::restart_delay(&view.pg.probes)?;
    if !is_this_nodes_turn(view) {
        return Some(usual_delay);
    }
    let since_crash = Duration::from_millis(view.pg.probes.crashed_ms_ago?);
    Some(REQUESTED_START_DELAY.saturating_sub(since_crash)).filter(|left| !left.is_zero())
}

/// Adds the checkpoint that precedes a switchover to the primary's `decision`. That lacks it if the server cannot be
/// observed or configured, or has not made its first commit.
pub(super) fn prepare_switchover(
    view: &NodeView<'_>,
    mut decision: Decision<NodeAction>,
) -> Decision<NodeAction> {
    let Some(request) = unprepared_switchover(view) else {
        return decision;
    };
    // `lease.fenced` is the latest epoch in which this node has stopped its server.
    let has_lease = view.has_lease() && view.lease.fenced < view.state.epoch;
    let may_be_primary = matches!(
        view.pg.server,
        Server::Primary(_) | Server::Unresponsive { .. } | Server::Starting { .. }
    );
    let checkpoints_or_stops = decision.actions.iter().any(|action| {
        matches!(
            action,
            NodeAction::Checkpoint { .. } | NodeAction::Fence { .. } | NodeAction::Shutdown { .. }
        )
    });
    if has_lease && may_be_primary && !checkpoints_or_stops {
        // It comes first, because an action that fails cancels those after it.
        decision.actions.insert(0, NodeAction::Checkpoint { request });
    }
    decision
}

/// Returns the request of a switchover that is waiting for this node's checkpoint.
fn unprepared_switchover(view: &NodeView<'_>) -> Option<RequestId> {
    let switchover = view.state.switchover.as_ref()?;
    let is_preparing_here = switchover.from == view.me
        && switchover.epoch == view.state.epoch
        && switchover.phase == SwitchoverPhase::Preparing;
    let has_checkpoint = view.memory.checkpoint_for.as_ref() == Some(&switchover.request);
    (is_preparing_here && !has_checkpoint).then(|| switchover.request.clone())
}
