//! Passes each newly applied cluster state to the thread that maintains the lease, the primary's time-limited
//! permission to accept writes. A majority of the Raft voters renews the lease.
//!
//! After a change of voters, this module reports to the cluster when the lease no longer relies on the former voters.
//! The change is then "settled" (see "Voter changes" in `docs/safety.md`).
//!
//! Invariant: a new epoch (the period of a new primary) takes effect immediately. Disk writes, name resolution and
//! proposals run in the background.

use super::node::Node;
use crate::lease::LeaseStatus;
use agent_core::cluster::{ClusterState, Command};
use agent_core::ids::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// How often to check for silent voters, whose addresses may have changed. The lease holder does so in every round.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of one Raft proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until shutdown, or until Raft stops.
pub async fn follow_state(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    let mut states = node.consensus.watch();
    let mut leases = node.lease.watch();
    let mut resolved_addresses = agent_ports::resolver::AddressCache::default().watch();
    let mut promise_task = TaskSlot::default();
    let mut settle_task = TaskSlot::default();
    loop {
        let state = states.borrow_and_update().clone();
        let lease = *leases.borrow_and_update();
        resolved_addresses.borrow_and_update();
        if !state.cluster_id.is_empty() {
            node.lease.apply_cluster_state(node.id(), &state);
            node.lease.refresh_addresses();
            let promise = state.settings.timing.promise();
            if !node.lease.allows_promise(promise) {
                promise_task.spawn_if_idle(|| persist_promise_duration(node.clone(), promise));
            }
        }
        if let Some(version) = settled_version(&state, node.id(), &lease) {
            settle_task.spawn_if_idle(|| complete_voter_change(node.clone(), version));
        }
        let unsettled = state.voters.has_old_sets();
        let is_holder = state.holder == Some(node.id());
        tokio::select! {
            () = node.rounds.wait(), if is_holder => {}
            () = tokio::time::sleep(IDLE_POLL_INTERVAL) => {}
            changed = states.changed() => if changed.is_err() { return },
            // Renewals matter here only during a change of voters.
            _ = leases.changed(), if unsettled => {}
            _ = resolved_addresses.changed() => {}
            () = promise_task.finished() => {}
            () = settle_task.finished() => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

/// Stores a newly configured promise duration on disk, which must happen before this voter uses it. A promise is the
/// time after a lease renewal during which the voter supports no new primary.
async fn persist_promise_duration(node: Arc<Node>, promise: Duration) {
    let allowed = tokio::task::spawn_blocking(move || node.lease.allow_promises(promise)).await;
    let why = match allowed {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::error!(
        error = why,
        "this voter cannot accept the latest lease timing parameters"
    );
    tokio::time::sleep(RETRY_INTERVAL).await;
}

async fn complete_voter_change(node: Arc<Node>, version: u64) {
    let settled = Command::VotersSettled { version };
    if let Err(error) = node.consensus.propose(settled, PROPOSAL_TIMEOUT).await {
        tracing::debug!(%error, "could not complete the change of voters yet");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// A background task of which at most one instance runs at a time.
#[derive(Default)]
struct TaskSlot(Option<JoinHandle<()>>);

impl TaskSlot {
    fn spawn_if_idle<F: Future<Output = ()> + Send + 'static>(&mut self, work: impl FnOnce() -> F) {
        if self.0.is_none() {
            self.0 = Some(tokio::spawn(work()));
        }
    }

    /// Waits for the running task to end. Never completes if there is none.
    async fn finished(&mut self) {
        match &mut self.0 {
            Some(work) => {
                // The only possible error is a panic, which aborts the agent.
                let _ = work.await;
                self.0 = None;
            }
            None => std::future::pending().await,
        }
    }
}

/// Returns the voter set version whose former voters are no longer needed, if this node may report it.
///
/// The lease holder reports it once no deadline still in use relies on the former voters. Without a lease holder, any
/// node may.
fn settled_version(state: &ClusterState, me: NodeId, lease: &LeaseStatus) -> Option<u64> {
    let version = state.voters.version;
    let relies_on_new_voters = lease.valid() && lease.epoch == state.epoch && lease.voters == version;
    let settled = match state.holder {
        None => true,
        Some(holder) => holder == me && relies_on_new_voters,
    };
    (state.voters.has_old_sets() && settled).then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::ids::Epoch;
    use agent_fencing::clock;

    const ME: NodeId = NodeId(1);

    /// Returns a state in which this node holds the lease, and the voters have changed from version 7 to version 8.
    fn unsettled() -> ClusterState {
        let mut state = ClusterState {
            epoch: Epoch(4),
            holder: Some(ME),
            ..ClusterState::default()
        };
        state.apply_voters(7, &[[1, 2, 3].map(NodeId).into()]);
        state.apply_voters(8, &[[1, 4, 5].map(NodeId).into()]);
        state
    }

    /// Returns a valid lease that relies on the voter set with version `voters`.
    fn lease(voters: u64) -> LeaseStatus {
        LeaseStatus {
            epoch: Epoch(4),
            deadline: Some(clock::read().plus(Duration::from_secs(60))),
            voters,
            ..LeaseStatus::default()
        }
    }

    #[test]
    fn former_voters_stay_until_lease_relies_on_new_ones() {
        let state = unsettled();
        assert_eq!(settled_version(&state, ME, &lease(7)), None);
        assert_eq!(settled_version(&state, ME, &lease(8)), Some(8));
        assert_eq!(
            settled_version(&state, NodeId(2), &lease(8)),
            None,
            "only the lease holder may report it"
        );
        let expired = LeaseStatus {
            deadline: None,
            ..lease(8)
        };
        assert_eq!(settled_version(&state, ME, &expired), None);
    }

    #[test]
    fn any_node_settles_once_without_a_holder() {
        let mut state = unsettled();
        state.holder = None;
        assert_eq!(
            settled_version(&state, NodeId(2), &LeaseStatus::default()),
            Some(8)
        );
        state.voters.drop_old_sets(8);
        assert_eq!(settled_version(&state, NodeId(2), &LeaseStatus::default()), None);
    }
}
