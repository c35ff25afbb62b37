//! The first step of a failover: asks the voters how long their promises still last.
//!
//! With each lease renewal, a voter promises to support no new primary for a fixed time. In the protocol's names,
//! `bound` is the remaining time. A fence receipt, which confirms that the old primary has stopped, ends a promise early.

use super::{Coordinator, encode_json};
use crate::driver::peers::{call_with_timeout, envelope};
use agent_core::cluster::ClusterState;
use agent_core::ids::{Epoch, NodeId};
use agent_core::view::FenceReceipt;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto::supervision::BoundRequest;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a voter may take to report the remaining time of its promise.
const BOUND_TIMEOUT: Duration = Duration::from_millis(300);

impl Coordinator {
    /// Asks the voters how long their promises still keep them from supporting epoch `next`.
    pub(super) async fn query_promises(
        self: &Arc<Self>,
        state: &ClusterState,
        next: Epoch,
        receipt: Option<FenceReceipt>,
    ) {
        let own_remaining = self.node.lease.bound_for(next, receipt.as_ref());
        self.record_promise(self.node.id(), next, own_remaining);
        let others = state
            .voters
            .all()
            .into_iter()
            .filter(|node| *node != self.node.id());
        let mut queries: FuturesUnordered<_> = others
            .map(|node| self.query_promise(state, node, next, receipt))
            .collect();
        // A dead voter never answers, so stop as soon as a majority is no longer bound by a promise.
        let mut unbound_voters: BTreeSet<NodeId> = own_remaining
            .is_zero()
            .then(|| self.node.id())
            .into_iter()
            .collect();
        while !state.voters.is_majority(&unbound_voters)
            && let Some(answer) = queries.next().await
        {
            unbound_voters.extend(answer);
        }
        // Wake the loop to evaluate the replies immediately.
        self.node.reports.notify_watchers();
    }

    /// Asks the voter `node` how long its promise still lasts, and records the answer. Returns `node` if the promise
    /// has ended.
    async fn query_promise(
        &self,
        state: &ClusterState,
        node: NodeId,
        next: Epoch,
        receipt: Option<FenceReceipt>,
    ) -> Option<NodeId> {
        let mut client = self.peers.client(state, node)?;
        let request = BoundRequest {
            envelope: Some(envelope(state, self.node.id(), node)),
            next_epoch: next.0,
            receipt: encode_json(receipt),
        };
        let reply = call_with_timeout(BOUND_TIMEOUT, client.bound(request)).await;
        let reply = reply.inspect_err(|error| {
            tracing::debug!(%node, error = error.to_string(), "could not query the remaining time of the voter's promise");
        });
        let remaining = Duration::from_nanos(reply.ok()?.bound_ns);
        self.record_promise(node, next, remaining);
        remaining.is_zero().then_some(node)
    }

    fn record_promise(&self, node: NodeId, next: Epoch, remaining: Duration) {
        let now = self.node.clock.now();
        self.lock_inner()
            .memory
            .record_promise(node, next, remaining, now);
    }
}
