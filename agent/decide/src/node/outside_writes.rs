//! Keeps the data of a server that has run as a primary outside the agent's control.
//!
//! Diverged WAL can normally be discarded, because no commit in it was acknowledged. That does not hold for a server
//! which had no lease, and may have waited for no standby.

use super::{NodeAction, NodeView};
use crate::Decision;
use agent_core::catalog::check;

/// Returns `decision`, unless it would discard such commits without an operator's request.
pub(super) fn protect(view: &NodeView<'_>, decision: Decision<NodeAction>) -> Decision<NodeAction> {
    let discards = |action: &NodeAction| match action {
        NodeAction::Rewind { .. } => true,
        NodeAction::SetDataAside { .. } => !view.reinit_is_due(),
        _ => false,
    };
    if !view.pg.has_outside_writes || !decision.actions.iter().any(discards) {
        return decision;
    }
    let reason = check::OUTSIDE_WRITES_ARE_KEPT.blocked(
        "the server has run as a primary outside pgctl, and cannot follow the primary without discarding WAL",
        format!(
            "Copy any rows that you need from a copy of its data directory. Then run \"pgctl reinit {}\", which sets \
             the directory aside.",
            view.state.name_of(view.me)
        ),
    );
    Decision::wait("keep-outside-writes", reason)
}
