//! Decisions while an operation is running on the server. The operation is not disturbed unless the server must be
//! stopped.

use super::{Decision, NodeAction, NodeView, fence_if_unhealthy, fenced, primary, unhealthy};
use crate::reason::Reason;

/// Decides while the operation `operation` is running. Observations may show a partial change, so no action is derived from
/// them. Only a stop that an operator requested or the probes require is not postponed.
#[must_use]
pub fn decide_while_busy(view: &NodeView<'_>, operation: &str) -> Decision<NodeAction> {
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
