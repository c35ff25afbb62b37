//! The second step of a failover: asks the members to release the old epoch.
//!
//! Each member first records a pledge on disk that it will never support that epoch again, and then replies with a
//! `Release` that has its WAL position.

use super::{Coordinator, encode_json};
use crate::driver::peers::{PeerError, call_with_timeout, envelope};
use crate::driver::supervision::release::{PledgeRequest, ReleaseError, ReleaseOutcome, release};
use agent_core::cluster::{ClusterState, Release};
use agent_core::ids::{DataId, Epoch, NodeId};
use agent_decide::cluster::PrimaryWalReport;
use pg_formats::{Lsn, Position, TimelineId};
use proto::supervision::{ReleaseRequest, release_reply};
use std::sync::Arc;
use std::time::Duration;

/// How long a member may take to pledge and disconnect its standby.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(3_000);

impl Coordinator {
    /// Asks every member to release the old epoch, by pledging to the new one.
    ///
    /// Replies are recorded asynchronously. A repeated request for the same epoch continues the round, and keeps the
    /// releases received so far.
    pub(super) fn request_releases(self: &Arc<Self>, state: &ClusterState, request: PledgeRequest) {
        let epoch = request.epoch;
        let now = self.node.clock.now();
        let members: Vec<NodeId> = state.members.keys().copied().collect();
        if self
            .lock_inner()
            .memory
            .record_release_request(state, epoch, request.catch_up, now)
        {
            let receipt = request.receipt.is_some();
            tracing::info!(%epoch, receipt, "asking the members to release the old epoch");
        }
        for member in members {
            let coordinator = self.clone();
            let state = state.clone();
            tokio::spawn(async move {
                let answer = coordinator.request_release(&state, member, request).await;
                coordinator.record_release(member, epoch, answer);
            });
        }
    }

    /// Asks one member to release the old epoch: this node directly, and any other through an RPC.
    async fn request_release(
        &self,
        state: &ClusterState,
        node: NodeId,
        request: PledgeRequest,
    ) -> Result<ReleaseOutcome, ReleaseError> {
        if node == self.node.id() {
            return release(&self.node, request).await;
        }
        let PledgeRequest {
            epoch,
            receipt,
            wait_for,
            catch_up,
        } = request;
        let mut client = self.peers.client(state, node).ok_or(PeerError::UnknownAddress)?;
        let request = ReleaseRequest {
            envelope: Some(envelope(state, self.node.id(), node)),
            epoch: epoch.0,
            receipt: encode_json(receipt),
            // On the wire, 0 means that there is no LSN to wait for.
            wait_for_lsn: wait_for.map_or(0, |lsn| lsn.0),
            catch_up: encode_json(catch_up.filter(|catch_up| catch_up.target == node)),
        };
        let reply = call_with_timeout(RELEASE_TIMEOUT, client.release(request)).await?;
        match reply.answer {
            Some(release_reply::Answer::Pledged(pledged)) => {
                // Older agents send no bytes.
                if let Ok(primary_wal) = serde_json::from_slice(&pledged.primary_wal) {
                    self.record_primary_wal(epoch, primary_wal);
                }
                let position = pledged.position.map(|position| Position {
                    timeline: TimelineId(position.timeline),
                    lsn: Lsn(position.lsn),
                });
                // `data` identifies the data directory from which the position was read.
                Ok(ReleaseOutcome::Pledged(Release {
                    data: pledged.data.map(DataId),
                    newest_timeline: pledged.newest_timeline.map(TimelineId),
                    ..Release::at(position)
                }))
            }
            // The member has not pledged, because its promise lasts for this many more nanoseconds.
            Some(release_reply::Answer::BoundNs(bound)) => {
                Ok(ReleaseOutcome::Bound(Duration::from_nanos(bound)))
            }
            Some(release_reply::Answer::Failed(message)) => Err(PeerError::Reported(message).into()),
            None => Err(PeerError::EmptyReply.into()),
        }
    }

    fn record_primary_wal(&self, next: Epoch, report: PrimaryWalReport) {
        let now = self.node.clock.now();
        self.lock_inner().memory.record_primary_wal(next, report, now);
    }

    fn record_release(&self, node: NodeId, epoch: Epoch, answer: Result<ReleaseOutcome, ReleaseError>) {
        let release = match &answer {
            Ok(ReleaseOutcome::Pledged(release)) => Some(*release),
            Ok(ReleaseOutcome::Bound(_)) | Err(_) => None,
        };
        if !self.lock_inner().memory.record_release(node, epoch, release) {
            return;
        }
        match answer {
            Ok(ReleaseOutcome::Pledged(_)) => {}
            Ok(ReleaseOutcome::Bound(bound)) => {
                tracing::debug!(%node, ?bound, "voter is still bound by its promise")
            }
            Err(error) => {
                tracing::debug!(%node, error = error.to_string(), "could not obtain a pledge from the voter")
            }
        }
        self.node.reports.notify_watchers();
    }
}
