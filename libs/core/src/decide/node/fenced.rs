//! Decisions for a manually fenced node. Its server is stopped and stays down until `pgctl unfence`.

use super::{Decision, NodeAction, NodeView};
use crate::cluster::ManualFence;
use crate::reason::Reason;
use crate::view::Server;

pub(super) fn decide(view: &NodeView<'_>, fence: &ManualFence) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    let reason = Reason::blocked(
        "not-fenced-by-hand",
        format!("this node was fenced manually: {}", fence.reason),
        format!("Run \"pgctl unfence {}\".", view.state.name_of(view.me)),
    );
    // This node is the primary (`holder`) of the current epoch, its numbered term, and has not yet killed its server in
    // that epoch.
    if view.state.holder == Some(view.me) && view.lease.fenced < epoch {
        // `Fence` also notifies the other nodes that the server has stopped, so they can fail over immediately.
        let why = "an operator fenced this node".to_owned();
        return Decision::execute("fenced-by-hand", NodeAction::Fence { epoch, why }).with_reason(reason);
    }
    match &view.pg.server {
        Server::NoData | Server::Down => Decision::wait("fenced-by-hand", reason),
        Server::Unusable { .. } | Server::Busy { .. } => Decision::wait("fenced-by-hand", reason),
        Server::Starting { .. } | Server::Standby(_) | Server::Primary(_) | Server::Unresponsive { .. } => {
            Decision::execute("fenced-by-hand", NodeAction::Stop).with_reason(reason)
        }
    }
}
