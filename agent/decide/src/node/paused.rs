//! Limits a node's decisions while an operator has paused the cluster (`pgctl pause`).
//!
//! During a pause, the agent restarts no standby on its own and starts no server that an operator stopped. There are
//! two exceptions:
//!
//! * A server that the agent itself has stopped is started again, because commits may be waiting for it.
//! * A node is not restricted if a *requested change* of primary (a switchover or manual failover) needs it.

use super::{Decision, NodeAction, NodeView, former_primary, restarts};
use agent_core::catalog::check;
use agent_core::cluster::Pause;
use agent_core::view::Server;
use pg_formats::ControlState;

/// Replaces `decision` if the pause forbids it.
pub(super) fn restrict(view: &NodeView<'_>, decision: Decision<NodeAction>) -> Decision<NodeAction> {
    let Some(pause) = &view.state.pause else {
        return decision;
    };
    if is_needed_by_change(view) {
        return decision;
    }
    let stops_standby = decision.actions.iter().any(NodeAction::stops_standby);
    let mut waiting = match view.pg.server {
        Server::Down | Server::NoData if !was_stopped_by_pgctl(view) => wait_for_resume(
            pause,
            "PostgreSQL is not running",
            "Run \"pgctl resume\", or start PostgreSQL manually.",
        ),
        Server::Standby(_) if stops_standby && !view.reinit_is_due() => {
            wait_for_resume(pause, "the standby needs a restart", "Run \"pgctl resume\".")
        }
        _ => return decision,
    };
    if stops_standby {
        // These checks explain why the standby would be stopped.
        waiting.reasons.extend(decision.reasons);
    }
    waiting
}

fn wait_for_resume(pause: &Pause, detail: &str, hint: &str) -> Decision<NodeAction> {
    let detail = format!("{detail}, and the cluster is paused: {}", pause.reason);
    Decision::wait("paused", check::AUTOMATION_IS_ON.blocked(detail, hint))
}

/// Returns whether the agent, a rolling restart or a switchover has stopped the server.
fn was_stopped_by_pgctl(view: &NodeView<'_>) -> bool {
    view.memory.stopped_by_agent
        || restarts::is_this_nodes_turn(view)
        || view.state.is_stopped_by_switchover(view.me)
}

/// Returns whether a requested change of primary is in progress, and writes may not resume without this node.
fn is_needed_by_change(view: &NodeView<'_>) -> bool {
    let Some(change) = &view.state.requested_change else {
        return false;
    };
    // An operator may be working on a data directory that was shut down cleanly, unless the change itself did that.
    let was_shut_down_by_change = change.shut_down == Some(view.me);
    if is_shut_down(view) && !was_shut_down_by_change {
        return false;
    }
    // `promotion` records the old primary's first write, and is cleared when the next primary is chosen.
    let is_next_primary_chosen = view.state.promotion.is_none();
    if is_next_primary_chosen {
        is_needed_for_first_commit(view)
    } else {
        is_needed_to_choose_primary(view)
    }
}

/// Returns whether the control file shows a clean shutdown, or is missing.
fn is_shut_down(view: &NodeView<'_>) -> bool {
    view.pg.control.is_none_or(|control| {
        matches!(
            control.state,
            ControlState::ShutDown | ControlState::ShutDownInRecovery
        )
    })
}

/// Returns whether the choice of the next primary needs this node's WAL position: either the request has failed, or
/// this node acknowledged commits without a standby, so that only it can show that nothing is lost.
fn is_needed_to_choose_primary(view: &NodeView<'_>) -> bool {
    let request_has_failed = view.state.abandoned_change().is_some();
    let has_acknowledged_alone = view
        .state
        .sync
        .iter()
        .any(|rule| rule.k == 0 && rule.primary == view.me);
    takes_part_in_failover(view) && (request_has_failed || has_acknowledged_alone)
}

/// Returns whether this node is the chosen primary, helps to replace it, or must confirm its commits.
fn is_needed_for_first_commit(view: &NodeView<'_>) -> bool {
    let is_chosen_primary = view.state.holder == Some(view.me);
    is_chosen_primary || takes_part_in_failover(view) || !former_primary::others_can_confirm(view)
}

/// Returns whether this node has pledged to a later epoch, that is, durably abandoned the current primary.
fn takes_part_in_failover(view: &NodeView<'_>) -> bool {
    view.pledge > view.state.epoch
}
