//! This node's part in a rolling restart.

use super::{NodeAction, NodeView};
use crate::decide::Decision;

/// Restarts the server if it is this node's turn and it has not been restarted yet.
pub(super) fn restart_if_due(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let rolling = view.state.restart.as_ref()?;
    let is_pending = is_this_nodes_turn(view) && view.memory.restarted_for.as_ref() != Some(&rolling.request);
    // During a pause, the server would not be started again.
    (is_pending && view.state.pause.is_none())
        .then(|| Decision::execute("restart-as-ordered", NodeAction::Restart))
}

/// Returns whether the rolling restart is at this node. A server that was stopped for it is started again, even if the
/// cluster was paused meanwhile.
pub(super) fn is_this_nodes_turn(view: &NodeView<'_>) -> bool {
    let rolling = view.state.restart.as_ref();
    rolling.is_some_and(|rolling| rolling.turn == Some(view.me))
}
