//! A node that was removed from the cluster: its server stays down, and its data directory is left as it is.

use super::{Decision, NodeAction, NodeView};
use agent_core::catalog::check;
use agent_core::view::Server;

/// Returns the decision for a removed node; `None` while the node is a member.
pub(super) fn decide(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    if !view.memory.removed && !view.state.was_removed(view.me) {
        return None;
    }
    let reason = check::NODE_IS_A_MEMBER.blocked(
        "this node was removed from the cluster",
        "Stop its agent. To add the node again, empty its \"state_dir\" and join it as a new machine.",
    );
    Some(match &view.pg.server {
        Server::NoData | Server::Down | Server::Unusable { .. } | Server::Busy { .. } => {
            Decision::wait("removed", reason)
        }
        Server::Starting { .. } | Server::Standby(_) | Server::Primary(_) | Server::Unresponsive { .. } => {
            Decision::execute("removed", NodeAction::Stop).with_reason(reason)
        }
    })
}
