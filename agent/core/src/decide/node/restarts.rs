//! This node's part in a rolling restart.

use super::{NodeAction, NodeView};
use crate::decide::Decision;

/// Restarts the server if it is this node's turn and it has not been restarted yet.
pub(super) fn take_turn(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let order = view.state.restart.as_ref()?;
    let waits = is_at_work(view) && view.memory.restarted_for.as_ref() != Some(&order.request);
    // During a pause, the server would not be started again.
    (waits && view.state.pause.is_none()).then(|| Decision::act("restart-as-ordered", NodeAction::Restart))
}

/// Returns whether the rolling restart is at this node. A server that was stopped for it is started again, even if the
/// cluster was paused meanwhile.
pub(super) fn is_at_work(view: &NodeView<'_>) -> bool {
    let order = view.state.restart.as_ref();
    order.is_some_and(|order| order.turn == Some(view.me))
}
