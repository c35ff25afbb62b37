//! Decisions while the agent is running an operation on the server, or its node loop is blocked. The operation is not
//! disturbed unless the lease must be released.

use super::{Decision, NodeAction, NodeView, tenure, unhealthy};
use agent_core::catalog::check;

/// Decides while `operation` is running. Observations may show a partial change, so ordinary decisions are postponed.
/// The exception is killing the primary, when an operator's request, a recorded power-off or the health probes require
/// it.
#[must_use]
pub fn decide_while_busy(view: &NodeView<'_>, operation: &str) -> Decision<NodeAction> {
    let tenure = tenure::assess(view, Some(operation));
    let release = tenure.as_ref().and_then(|tenure| tenure.decision(view));
    let mut decision = release.unwrap_or_else(|| {
        Decision::wait(
            "server-at-work",
            check::SERVER_FREE.waiting(
                format!("an operation is in progress: {}", operation.trim_end_matches(',')),
                "Wait for the operation to finish.",
            ),
        )
    });
    decision.reasons.extend(tenure.map(|tenure| tenure.reason()));
    decision.reasons.extend(unhealthy::reasons(view));
    decision
}

/// Decides for the health monitor whether the primary must be killed, as [`decide_while_busy`] does.
///
/// This needs no [`NodeMemory`](super::NodeMemory) and tolerates an outdated observation, so it can be called while the
/// node loop is blocked on a disk.
#[must_use]
pub fn fence_if_unhealthy(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    tenure::assess(view, Some("a health check"))?.decision(view)
}
