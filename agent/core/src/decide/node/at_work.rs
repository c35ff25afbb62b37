//! A server that something is being done to: it is left to that, unless it has to end.

use super::{Decision, NodeAction, NodeView, ailing, fenced, give_way, primary};
use crate::reason::Reason;

/// What to do while `doing` is at work on the server. What was seen of the server may be half of a change, so nothing is
/// concluded from it; an end that was ordered, or that the probes ask for, does not wait.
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
