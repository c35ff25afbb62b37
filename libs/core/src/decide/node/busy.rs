//! Decisions while the agent is running an operation on the server. The operation is not disturbed unless the server
//! must be stopped.

use super::{Decision, NodeAction, NodeView, fence_if_unhealthy, fenced, primary, unhealthy};
use crate::reason::Reason;

/// Decides while `operation` is running. Observations may show a partial change, so ordinary decisions are postponed.
/// The exception is killing the primary, when an operator's request, a recorded power-off or the health probes require
/// it.
#[must_use]
pub fn decide_while_busy(view: &NodeView<'_>, operation: &str) -> Decision<NodeAction> {
    // This node is the primary (`holder`) of the current epoch, its numbered term, and has not yet fenced its server in
    // that epoch. To fence a server is to kill it, so that it acknowledges no more writes.
    let is_holder = view.state.holder == Some(view.me) && view.lease.fenced < view.state.epoch;
    let manual_fence = || {
        let fence = view.state.fenced.get(&view.me)?;
        Some(fenced::decide(view, fence))
    };
    let stop = is_holder.then(|| {
        fence_if_unhealthy(view)
            .or_else(manual_fence)
            .or_else(|| primary::fence_if_powered_off(view))
            .or_else(|| primary::yield_to_manual_failover(view))
    });
    let mut decision = stop.flatten().unwrap_or_else(|| {
        Decision::wait(
            "server-at-work",
            Reason::blocked(
                "server-free",
                format!("an operation is in progress: {operation}"),
                "Wait for the operation to finish.",
            ),
        )
    });
    decision.reasons.extend(unhealthy::reasons(view));
    decision
}
