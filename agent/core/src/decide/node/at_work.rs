//! Decisions while an operation is running on the server. The operation is not disturbed unless the server must be
//! stopped.

use super::{Decision, NodeAction, NodeView, ailing, fenced, give_way, primary};
use crate::reason::Reason;

/// Decides while the operation `doing` is running. Observations may show a partial change, so no action is derived from
/// them. Only a stop that an operator requested or the probes require is not postponed.
#[must_use]
pub fn decide_at_work(view: &NodeView<'_>, doing: &str) -> Decision<NodeAction> {
    let holds = view.state.holder == Some(view.me) && view.lease.fenced < view.state.epoch;
    let by_hand = || {
        let fence = view.state.fenced.get(&view.me)?;
        Some(fenced::decide(view, fence))
    };
    let end = holds.then(|| {
        give_way(view)
            .or_else(by_hand)
            .or_else(|| primary::turned_off(view))
            .or_else(|| primary::yields(view))
    });
    let mut decision = end.flatten().unwrap_or_else(|| {
        Decision::wait(
            "server-at-work",
            Reason::shut(
                "server-free",
                format!("an operation is in progress: {doing}"),
                "Wait for the operation to finish.",
            ),
        )
    });
    decision.reasons.extend(ailing::reasons(view));
    decision
}
