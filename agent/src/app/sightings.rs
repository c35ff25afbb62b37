//! Supplies the observations that another agent needs for its clone check, which detects two agents running from copies
//! of one state directory. See "Clone check" in `docs/safety.md`.

use crate::driver::node::Node;
use agent_consensus::SightingSource;
use proto::peer::{LastReport, Sighting};
use std::sync::Arc;

/// Returns a callback that reports a member's latest report and whether it is renewing the lease.
pub(super) fn source(node: &Arc<Node>) -> SightingSource {
    // A strong reference would form a cycle: the node owns the consensus handle, which owns this closure.
    let node = Arc::downgrade(node);
    Box::new(move |member| {
        let Some(node) = node.upgrade() else {
            return Sighting::default();
        };
        let state = node.consensus.state();
        let voter = node.lease.voter_report(state.epoch.next());
        let view = node.reports.view();
        let report = view.reports.get(&member).map(|(at, report)| LastReport {
            age_ms: node.clock.now().0.saturating_sub(at.0),
            incarnation: report.incarnation,
            applied: report.applied,
        });
        let promise = state.settings.timing.promise();
        Sighting {
            report,
            holds_lease: state.holder == Some(member)
                && voter.epoch == state.epoch
                && voter.silent_for.is_some_and(|silence| silence < promise),
            ..Sighting::default()
        }
    })
}
