//! Derives Raft's timeouts from the replicated lease timing. They are fixed while Raft runs, and affect only
//! availability, so nodes may differ.

use super::config::RaftTiming;
use super::state_machine::StateView;
use super::store::LogContent;
use super::types::Payload;
use agent_core::cluster::ClusterState;
use agent_core::timing::Timing;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// A starting node passes through old settings while it applies its log.
const SETTLE: Duration = Duration::from_secs(2);

/// The latest lease timing in the snapshot and the log, or `None` on a node that has received neither.
pub(super) fn stored_lease(snapshot: &StateView, log: &LogContent) -> Option<Timing> {
    let mut state = ClusterState::clone(&snapshot.state());
    let mut known = snapshot.applied_index() > 0;
    for (_, entry) in log.entries.range(snapshot.applied_index() + 1..) {
        if let Payload::Normal(proposal) = &entry.payload {
            known |= state.apply(&proposal.0).is_ok();
        }
    }
    known.then_some(state.settings.timing)
}

/// Logs a warning whenever the lease timing stops matching the `running` Raft timing.
pub(super) async fn warn_if_outdated(mut state: watch::Receiver<Arc<ClusterState>>, running: RaftTiming) {
    let matches = |state: &Arc<ClusterState>| RaftTiming::for_lease(&state.settings.timing) == running;
    while state.wait_for(|state| !matches(state)).await.is_ok() {
        tokio::time::sleep(SETTLE).await;
        if !matches(&state.borrow()) {
            tracing::warn!("the timing profile needs other Raft timeouts; restart this agent to apply them");
            if state.wait_for(matches).await.is_err() {
                return;
            }
        }
    }
}
