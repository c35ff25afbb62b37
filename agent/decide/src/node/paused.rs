//! While the cluster is paused, the agent restarts no standby on its own and starts no server that an operator stopped.
//!
//! A server that the agent has stopped is started again, because commits may be waiting for it.

use super::{Decision, NodeAction, NodeView, restarts};
use agent_core::catalog::check;
use agent_core::view::Server;

/// Replaces `decision` if the pause forbids it.
pub(super) fn restrict(view: &NodeView<'_>, decision: Decision<NodeAction>) -> Decision<NodeAction> {
    let Some(pause) = &view.state.pause else {
        return decision;
    };
    let stops_standby = decision.actions.iter().any(NodeAction::stops_standby);
    let may_start = view.memory.stopped_by_agent
        || restarts::is_this_nodes_turn(view)
        || view.state.is_stopped_by_switchover(view.me);
    let (detail, hint) = match view.pg.server {
        Server::Down | Server::NoData if !may_start => (
            "PostgreSQL is not running",
            "Run \"pgctl resume\", or start PostgreSQL manually.",
        ),
        Server::Standby(_) if stops_standby && !view.reinit_is_due() => {
            ("the standby needs a restart", "Run \"pgctl resume\".")
        }
        _ => return decision,
    };
    let detail = format!("{detail}, and the cluster is paused: {}", pause.reason);
    let mut waiting = Decision::wait("paused", check::AUTOMATION_IS_ON.blocked(detail, hint));
    if stops_standby {
        waiting.reasons.extend(decision.reasons);
    }
    waiting
}
