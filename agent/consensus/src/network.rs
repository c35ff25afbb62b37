//! Implements openraft's network traits over gRPC.

use super::channels::{CallError, PeerChannels};
use super::messages;
use super::state_machine::StateView;
use super::types::{LogId, RaftNode, RaftTypes, Snapshot, Vote};
use super::wire::{self, WireError};
use agent_core::ids::NodeId;
use futures::future::{Either, select};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use proto::peer;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// The delay before Raft retries an unreachable peer. It is constant, so that a returning peer is contacted
/// immediately.
const BACKOFF: Duration = Duration::from_millis(50);
/// The minimum timeout of a message that makes the peer write to its disk.
const MIN_WRITE_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Creates a [`PeerNetwork`] for each peer.
#[derive(Clone)]
pub struct Network(Arc<Shared>);

struct Shared {
    cluster_id: String,
    me: u64,
    channels: PeerChannels,
    view: StateView,
}

impl Network {
    pub(super) fn new(cluster_id: String, me: u64, channels: PeerChannels, view: StateView) -> Network {
        Network(Arc::new(Shared {
            cluster_id,
            me,
            channels,
            view,
        }))
    }
}

impl RaftNetworkFactory<RaftTypes> for Network {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: u64, node: &RaftNode) -> PeerNetwork {
        PeerNetwork {
            shared: Arc::clone(&self.0),
            target,
            initial_address: node.peer.clone(),
        }
    }
}

/// Sends Raft messages to one peer.
pub struct PeerNetwork {
    shared: Arc<Shared>,
    target: u64,
    /// The peer's address when it was added to the Raft group.
    initial_address: String,
}

impl PeerNetwork {
    fn route(&self) -> Option<peer::Route> {
        Some(wire::route(&self.shared.cluster_id, self.shared.me, self.target))
    }

    /// Returns the address that the peer announced last.
    fn address(&self) -> String {
        let state = self.shared.view.state();
        state
            .members
            .get(&NodeId(self.target))
            .map_or_else(|| self.initial_address.clone(), |member| member.peer.clone())
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<RaftTypes> {
        Timeout {
            action,
            id: self.shared.me,
            target: self.target,
            timeout,
        }
    }

    fn to_rpc_error(&self, action: RPCTypes, error: CallError) -> RPCError<RaftTypes> {
        match error {
            CallError::Timeout { waited, .. } => self.timeout(action, waited).into(),
            error
            @ (CallError::Unreachable { .. } | CallError::Refused { .. } | CallError::Broken { .. }) => {
                Unreachable::new(&error).into()
            }
        }
    }
}

fn decode_error(error: WireError) -> RPCError<RaftTypes> {
    NetworkError::new(&error).into()
}

impl RaftNetworkV2<RaftTypes> for PeerNetwork {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<AppendResult<RaftTypes>, RPCError<RaftTypes>> {
        // A late heartbeat is useless. Entries that a slow disk delays are not, and resending them would only add to
        // its load.
        let deadline = if rpc.entries.is_empty() {
            option.soft_ttl()
        } else {
            option.soft_ttl().max(MIN_WRITE_TIMEOUT)
        };
        let request = peer::AppendRequest {
            route: self.route(),
            vote: Some(wire::encode_vote(&rpc.vote)),
            previous: rpc.prev_log_id.as_ref().map(wire::encode_log_id),
            entries: rpc.entries.iter().map(wire::encode_entry).collect(),
            leader_commit: rpc.leader_commit.as_ref().map(wire::encode_log_id),
        };
        let reply = self
            .shared
            .channels
            .call(&self.address(), deadline, |mut peer| async move {
                peer.append_entries(request).await
            })
            .await
            .map_err(|error| self.to_rpc_error(RPCTypes::AppendEntries, error))?;
        messages::decode_append_reply(reply, rpc.prev_log_id, rpc.last_log_id()).map_err(decode_error)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>> {
        let request = self.vote_request(&rpc);
        let reply = self
            .shared
            .channels
            .call(&self.address(), option.soft_ttl(), |mut peer| async move {
                peer.request_vote(request).await
            })
            .await
            .map_err(|error| self.to_rpc_error(RPCTypes::Vote, error))?;
        decode_vote_reply(reply).map_err(decode_error)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>> {
        let request = self.vote_request(&rpc);
        let reply = self
            .shared
            .channels
            .call(&self.address(), option.soft_ttl(), |mut peer| async move {
                peer.pre_vote(request).await
            })
            .await
            .map_err(|error| self.to_rpc_error(RPCTypes::Vote, error))?;
        decode_vote_reply(reply).map_err(decode_error)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<RaftTypes>, StreamingError<RaftTypes>> {
        let request = peer::SnapshotRequest {
            route: self.route(),
            vote: Some(wire::encode_vote(&vote)),
            snapshot: Some(wire::encode_snapshot(&snapshot)),
        };
        let address = self.address();
        let call = self
            .shared
            .channels
            .call(&address, option.soft_ttl(), |mut peer| async move {
                peer.install_snapshot(request).await
            });
        let reply = match select(pin!(call), pin!(cancel)).await {
            Either::Right((closed, _)) => return Err(StreamingError::Closed(closed)),
            Either::Left((Ok(reply), _)) => reply,
            Either::Left((Err(CallError::Timeout { waited, .. }), _)) => {
                return Err(self.timeout(RPCTypes::InstallSnapshot, waited).into());
            }
            Either::Left((Err(error), _)) => return Err(Unreachable::new(&error).into()),
        };
        let vote = wire::required(reply.vote, "vote").and_then(wire::decode_vote);
        Ok(SnapshotResponse::new(
            vote.map_err(|error| NetworkError::new(&error))?,
        ))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<RaftTypes>, RPCError<RaftTypes>> {
        let request = peer::TransferRequest {
            route: self.route(),
            from_leader: Some(wire::encode_vote(req.from_leader())),
            last_log: req.last_log_id().map(wire::encode_log_id),
        };
        let reply = self
            .shared
            .channels
            .call(&self.address(), option.soft_ttl(), |mut peer| async move {
                peer.transfer_leader(request).await
            })
            .await
            .map_err(|error| self.to_rpc_error(RPCTypes::TransferLeader, error))?;
        decode_transfer_reply(reply).map_err(decode_error)
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}

impl PeerNetwork {
    fn vote_request(&self, rpc: &VoteRequest<RaftTypes>) -> peer::VoteRequest {
        peer::VoteRequest {
            route: self.route(),
            vote: Some(wire::encode_vote(&rpc.vote)),
            last_log: rpc.last_log_id.as_ref().map(wire::encode_log_id),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
        }
    }
}

fn decode_vote_reply(reply: peer::VoteReply) -> Result<VoteResponse<RaftTypes>, WireError> {
    let vote = wire::decode_vote(wire::required(reply.vote, "vote")?)?;
    let last_log: Option<LogId> = reply.last_log.map(wire::decode_log_id).transpose()?;
    Ok(VoteResponse::new(vote, last_log, reply.granted))
}

fn decode_transfer_reply(reply: peer::TransferReply) -> Result<TransferLeaderResponse<RaftTypes>, WireError> {
    use peer::transfer_reply::Outcome;
    Ok(match wire::required(reply.outcome, "outcome")? {
        Outcome::Accepted(_) => Ok(()),
        Outcome::VoteChanged(changed) => Err(TransferLeaderError::VoteChanged {
            expected: wire::decode_vote(wire::required(changed.expected, "vote")?)?,
            actual: wire::decode_vote(wire::required(changed.actual, "vote")?)?,
        }),
        Outcome::NotFlushed(behind) => Err(TransferLeaderError::LogNotFlushed {
            expected: behind.expected.map(wire::decode_log_id).transpose()?,
            actual: behind.actual.map(wire::decode_log_id).transpose()?,
        }),
    })
}
