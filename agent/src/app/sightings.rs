//! Answers the *clone check* of another agent, which detects two agents running from copies of one state directory.
//!
//! A starting agent asks its peers for a *sighting*: what they last saw of its node. If that node is still active,
//! another copy must be running. See "Clone check" in `docs/safety.md`.

use crate::driver::node::Node;
use agent_consensus::SightingSource;
use proto::peer::{LastReport, Sighting};
use std::sync::Arc;

/// Returns a callback that describes a member: the age of its latest status report, its start counter (`incarnation`)
/// and applied Raft index in that report, and whether it is renewing the lease that lets it be primary.
pub(super) fn source(node: &Arc<Node>) -> SightingSource {
    // A strong reference would form a cycle: the node owns the consensus handle, which owns this closure.
    let node = Arc::downgrade(node);
    Box::new(move |member| {
        let Some(node) = node.upgrade() else {
            return Sighting::default();
        };
        let state = node.consensus.state();
        // Each node is a voter on the primary's lease. Its voter report tells which epoch's renewals it has seen, and
        // how long ago the last one arrived (`silent_for`).
        let voter = node.lease.voter_report(state.epoch.next());
        let view = node.reports.view();
        let report = view.reports.get(&member).map(|(at, report)| LastReport {
            age_ms: node.clock.now().0.saturating_sub(at.0),
            incarnation: report.incarnation,
            applied: report.applied,
        });
        // A lease counts as held if this node has seen a renewal within the promise, the time for which a renewal binds
        // it.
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
