//! Decisions for a manually fenced node. Its server is stopped and stays down until `pgctl unfence`. A lease holder
//! first releases its lease (`tenure`).

use super::{Decision, NodeAction, NodeView, restoring};
use agent_core::catalog::check;
use agent_core::reason::Reason;

/// Returns the blocked check of a fenced node; `None` if this node is not fenced.
pub(super) fn reason(view: &NodeView<'_>) -> Option<Reason> {
    let fence = view.state.fenced.get(&view.me)?;
    Some(check::NOT_FENCED_BY_HAND.blocked(
        format!("this node was fenced manually: {}", fence.reason),
        format!("Run \"pgctl unfence {}\".", view.state.name_of(view.me)),
    ))
}

/// Returns the decision for a fenced node; `None` if this node is not fenced.
pub(super) fn decide(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let reason = reason(view)?;
    Some(match restoring::is_up(&view.pg.server) {
        true => Decision::execute("fenced-by-hand", NodeAction::Stop).with_reason(reason),
        false => Decision::wait("fenced-by-hand", reason),
    })
}
