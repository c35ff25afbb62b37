//! The running Raft node. It submits proposals locally and checks whether this node is the Raft leader.

use super::channels::PeerChannels;
use super::identity::Identity;
use super::state_machine::StateView;
use super::store::DiskHealth;
use super::types::{Proposal, Raft, RaftTypes};
use super::version_check::TooOld;
use agent_core::cluster::{Applied, Command, Membership, Rejected, Settings, SourceSite};
use agent_core::ids::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, RaftError};
use openraft::{Instant, RaftMetrics, ServerState};
use parking_lot::MutexGuard;
use proto::peer;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use units::HumanDuration;

/// Returns what this agent has last seen of a member. A starting agent uses such sightings to detect that its state
/// directory is a copy (the clone check). The `peer` and `node_id` fields are filled in by the caller.
pub type SightingSource = Box<dyn Fn(NodeId) -> peer::Sighting + Send + Sync>;

/// The Raft instance of this node, with its shared state.
pub(super) struct Node {
    pub identity: Arc<Identity>,
    pub cluster_name: String,
    /// The initial settings, if this node bootstraps the cluster.
    pub settings: Settings,
    /// If this node bootstraps the cluster, the cluster initially rejects clients.
    pub refuses_clients: bool,
    /// If this node bootstraps the cluster, the cluster waits for an existing data directory instead of running
    /// `initdb`.
    pub awaits_data: bool,
    /// The source cluster, if this node bootstraps a standby cluster.
    pub follows: Option<SourceSite>,
    pub instance: parking_lot::Mutex<RaftInstance>,
    /// The replicated state that this node has applied.
    pub view: StateView,
    /// The connections to the other agents.
    pub channels: PeerChannels,
    pub disk: Arc<DiskHealth>,
    /// Held for the duration of a membership change.
    pub membership: Mutex<()>,
    /// Whether this node is still a member.
    pub own_membership: watch::Sender<Membership>,
    /// Set if the leader has sent data that this agent is too old to understand.
    pub too_old: OnceLock<TooOld>,
    /// The agent has asked Raft to stop, so its exit is not an error.
    pub shutting_down: AtomicBool,
    /// When a Raft leader last sent entries or a heartbeat.
    pub last_append: tokio::sync::watch::Sender<Option<std::time::Instant>>,
    /// The sender of the latest entries or heartbeat, if they were rejected because this node cannot write its log.
    pub rejected_leader: watch::Sender<Option<NodeId>>,
    /// Supplies this agent's observations of the other members, which they need for their clone checks.
    pub sightings: OnceLock<SightingSource>,
}

/// One run of Raft. A change of its timing starts a new instance.
pub(super) struct RaftInstance {
    pub raft: Raft,
    /// How long a leader may rely on the last reply of a majority.
    pub lease: Duration,
    /// The instance is being replaced, so its exit is not an error.
    pub is_restarting: bool,
}

/// The reason why a proposal failed or may have failed.
#[derive(Debug)]
pub(super) enum ProposalFailure {
    /// The state machine rejected the command.
    Rejected(Rejected),
    /// This node is not the leader, or cannot confirm that it still is. Nothing was changed.
    NotLeader { leader: Option<NodeId>, detail: String },
    /// Raft accepted the proposal, but its outcome is unknown.
    Unknown { detail: String },
    /// Raft has stopped on this node. Nothing was changed.
    Stopped { detail: String },
}

impl ProposalFailure {
    /// Returns a rejection with the error ID `id`, for a request that conflicts with the cluster's state.
    pub fn conflict(id: &str, message: impl Into<String>) -> ProposalFailure {
        ProposalFailure::Rejected(Rejected::Conflict {
            id: id.to_owned(),
            message: message.into(),
        })
    }
}

impl From<ForwardToLeader<RaftTypes>> for ProposalFailure {
    fn from(forward: ForwardToLeader<RaftTypes>) -> ProposalFailure {
        let detail = match (&forward.reason, forward.leader_id) {
            (openraft::errors::ForwardReason::NotLeader, Some(leader)) => {
                format!("the request was redirected to node {leader}, which has not accepted it")
            }
            (openraft::errors::ForwardReason::NotLeader, None) => "no Raft leader is known".to_owned(),
            (openraft::errors::ForwardReason::LeadershipTransfer, _) => {
                "Raft leadership transfer is in progress".to_owned()
            }
            (openraft::errors::ForwardReason::LeaseExpired, _) => {
                "the Raft leader has lost contact with the majority".to_owned()
            }
        };
        ProposalFailure::NotLeader {
            leader: forward.leader_id.map(NodeId),
            detail,
        }
    }
}

impl Node {
    pub fn id(&self) -> NodeId {
        self.identity.node_id
    }

    pub fn instance(&self) -> MutexGuard<'_, RaftInstance> {
        self.instance.lock()
    }

    pub fn raft(&self) -> Raft {
        self.instance().raft.clone()
    }

    /// Returns a copy of Raft's metrics. The borrow is released immediately, because it blocks Raft's core.
    pub fn metrics(&self) -> RaftMetrics<RaftTypes> {
        self.raft().metrics().borrow_watched().clone()
    }

    /// Returns the known Raft leader. While Raft receives no messages because of a write error, that is the node that
    /// sends them, so that this node's reports and proposals still reach it.
    pub fn raft_leader(&self) -> Option<NodeId> {
        let rejected_leader = *self.rejected_leader.borrow();
        rejected_leader
            .filter(|_| self.disk.write_error().is_some())
            .or_else(|| self.metrics().current_leader.map(NodeId))
    }

    /// Returns whether this node is the Raft leader, has heard from a majority within its Raft lease, and has applied
    /// an entry of its own term. Only then is its state at least as new as any state ever exposed.
    pub fn leads(&self) -> bool {
        let metrics = self.metrics();
        let is_working = metrics.running_state.is_ok() && self.disk.write_error().is_none();
        let is_elected =
            metrics.state == ServerState::Leader && metrics.vote.leader_id.node_id == self.id().0;
        let has_applied_own_entry = metrics
            .last_applied
            .is_some_and(|applied| applied.leader_id == metrics.vote.leader_id);
        is_working && is_elected && self.has_recent_majority(&metrics) && has_applied_own_entry
    }

    /// Returns whether a majority has replied to this leader within its Raft lease.
    fn has_recent_majority(&self, metrics: &RaftMetrics<RaftTypes>) -> bool {
        self.is_sole_voter(metrics)
            || metrics
                .last_quorum_acked
                .is_some_and(|acked| acked.elapsed() < self.instance().lease)
    }

    /// Returns whether this node leads or has recently heard from a leader. [`Node::raft_leader`] can name a dead one.
    pub fn is_in_contact(&self) -> bool {
        const RECENT: Duration = Duration::from_secs(3);
        let last_append = *self.last_append.borrow();
        self.leads() || last_append.is_some_and(|at| at.elapsed() < RECENT)
    }

    /// Returns whether this node is the only voter, which needs no replies.
    fn is_sole_voter(&self, metrics: &RaftMetrics<RaftTypes>) -> bool {
        let mut voters = metrics.membership_config.membership().voter_ids().peekable();
        voters.peek().is_some() && voters.all(|voter| voter == self.id().0)
    }

    /// Returns the reason if Raft has stopped on this node.
    pub fn stopped(&self) -> Option<String> {
        if let Some(too_old) = self.too_old.get() {
            return Some(format!("the Raft leader has sent {too_old}"));
        }
        if let Some(failure) = self.disk.failure() {
            return Some(failure);
        }
        let instance = self.instance();
        let state = instance.raft.metrics().borrow_watched().running_state.clone();
        state
            .err()
            .filter(|_| !instance.is_restarting)
            .map(|fatal| fatal.to_string())
    }

    /// Proposes `command` and waits until it is applied. This node must be the Raft leader.
    pub async fn propose_here(
        &self,
        command: Command,
        time_limit: Duration,
    ) -> Result<Applied, ProposalFailure> {
        if let Some(detail) = self.stopped() {
            return Err(ProposalFailure::Stopped { detail });
        }
        if let Some(detail) = self.disk.write_error() {
            return Err(ProposalFailure::NotLeader { leader: None, detail });
        }
        if self.instance().is_restarting {
            return Err(ProposalFailure::NotLeader {
                leader: None,
                detail: "Raft is restarting with new timeouts".to_owned(),
            });
        }
        let raft = self.raft();
        let write = raft.client_write(Proposal(command));
        match tokio::time::timeout(time_limit, write).await {
            Err(_) => Err(ProposalFailure::Unknown {
                detail: format!(
                    "request was not acknowledged by a majority of the agents within {}",
                    HumanDuration(time_limit)
                ),
            }),
            // The state machine returns a result for every command, and none for Raft's own entries.
            Ok(Ok(response)) => match response.data.0 {
                Some(outcome) => outcome.map_err(ProposalFailure::Rejected),
                None => Err(ProposalFailure::Unknown {
                    detail: "the state machine returned no result".to_owned(),
                }),
            },
            Ok(Err(error)) => Err(to_proposal_failure(error)),
        }
    }
}

/// Converts an openraft error into the outcome of the proposal.
pub(super) fn to_proposal_failure(
    error: RaftError<RaftTypes, ClientWriteError<RaftTypes>>,
) -> ProposalFailure {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => forward.into(),
        // The membership change is no longer valid. Nothing was written, so `NotLeader` lets the caller retry.
        RaftError::APIError(
            error @ (ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)),
        ) => ProposalFailure::NotLeader {
            leader: None,
            detail: error.to_string(),
        },
        RaftError::APIError(error @ ClientWriteError::LogEntryDiscarded(_)) => ProposalFailure::Unknown {
            detail: error.to_string(),
        },
        // Raft stopped after accepting the proposal.
        RaftError::Fatal(fatal) => ProposalFailure::Unknown {
            detail: format!("Raft has stopped: {fatal}"),
        },
    }
}

pub(super) use agent_ports::wall_time::stamp as wall_time;
