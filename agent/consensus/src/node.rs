//! Raft at work on this node: proposing here, and knowing whether this node leads.

use super::channels::PeerChannels;
use super::clone_check::SightingSource;
use super::identity::Identity;
use super::state_machine::StateView;
use super::store::DiskHealth;
use super::too_old::TooOld;
use super::types::{Proposal, Raft, RaftTypes};
use agent_core::cluster::{Applied, Command, Membership, OtherSite, Rejected, Settings};
use agent_core::ids::NodeId;
use agent_core::units::Span;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, RaftError};
use openraft::{Instant, RaftMetrics, ServerState};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{Mutex, watch};

/// Raft on this node, and what belongs to it.
pub(super) struct Node {
    pub identity: Arc<Identity>,
    pub cluster_name: String,
    /// The settings of a cluster that this node founds.
    pub settings: Settings,
    /// That cluster lets no client in.
    pub refuses_clients: bool,
    /// Its database is brought, and none is made.
    pub awaits_data: bool,
    /// It follows that one from its beginning.
    pub follows: Option<OtherSite>,
    pub instance: std::sync::Mutex<Instance>,
    pub view: StateView,
    pub channels: PeerChannels,
    pub disk: Arc<DiskHealth>,
    /// Held by whoever changes the membership.
    pub membership: Mutex<()>,
    /// Whether this node is still a member.
    pub own_membership: watch::Sender<Membership>,
    /// What its leader has sent and this agent does not understand.
    pub too_old: OnceLock<TooOld>,
    /// The agent has asked Raft to stop, so its exit is not an error.
    pub shutting_down: AtomicBool,
    /// When a Raft leader last sent entries or a heartbeat.
    pub last_append: tokio::sync::watch::Sender<Option<std::time::Instant>>,
    pub sightings: OnceLock<SightingSource>,
}

/// One run of Raft. A change of its timing starts another.
pub(super) struct Instance {
    pub raft: Raft,
    /// How long a leader may count on the last answer of a majority.
    pub lease: Duration,
    /// It is being replaced, so its exit is not an error.
    pub is_restarting: bool,
}

/// Why a proposal to this node came to nothing, or may have.
#[derive(Debug)]
pub(super) enum Refusal {
    /// The state machine said no.
    Rejected(Rejected),
    /// This node does not lead, or is not sure that it still does: nothing was done.
    NotLeader { leader: Option<NodeId>, detail: String },
    /// The proposal was taken, and its outcome is not known.
    Unknown { detail: String },
    /// Raft has stopped on this node: nothing was done.
    Stopped { detail: String },
}

impl Refusal {
    pub fn conflict(id: &str, message: impl Into<String>) -> Refusal {
        Refusal::Rejected(Rejected::Conflict {
            id: id.to_owned(),
            message: message.into(),
        })
    }
}

impl From<ForwardToLeader<RaftTypes>> for Refusal {
    fn from(forward: ForwardToLeader<RaftTypes>) -> Refusal {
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
        Refusal::NotLeader {
            leader: forward.leader_id.map(NodeId),
            detail,
        }
    }
}

impl Node {
    pub fn id(&self) -> NodeId {
        self.identity.node_id
    }

    pub fn instance(&self) -> MutexGuard<'_, Instance> {
        self.instance.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn raft(&self) -> Raft {
        self.instance().raft.clone()
    }

    /// Raft's metrics as they are now. The guard is let go at once: Raft's core waits for it.
    pub fn metrics(&self) -> RaftMetrics<RaftTypes> {
        self.raft().metrics().borrow_watched().clone()
    }

    pub fn raft_leader(&self) -> Option<NodeId> {
        self.metrics().current_leader.map(NodeId)
    }

    /// Whether this node is the Raft leader, a majority has answered it within the lease, and it has applied an entry
    /// of its own term: only then is its state as new as any that was ever shown.
    pub fn leads(&self) -> bool {
        let metrics = self.metrics();
        metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && metrics.vote.leader_id.node_id == self.id().0
            && (self.is_the_majority(&metrics)
                || metrics
                    .last_quorum_acked
                    .is_some_and(|acked| acked.elapsed() < self.instance().lease))
            && metrics
                .last_applied
                .is_some_and(|applied| applied.leader_id == metrics.vote.leader_id)
    }

    /// Whether this node leads or has recently heard from a leader. [`Node::raft_leader`] can name a dead one.
    pub fn is_in_contact(&self) -> bool {
        const RECENT: Duration = Duration::from_secs(3);
        let last_append = *self.last_append.borrow();
        self.leads() || last_append.is_some_and(|at| at.elapsed() < RECENT)
    }

    /// Whether this node is the only voter: then nobody answers it, and nobody has to.
    fn is_the_majority(&self, metrics: &RaftMetrics<RaftTypes>) -> bool {
        let mut voters = metrics.membership_config.membership().voter_ids().peekable();
        voters.peek().is_some() && voters.all(|voter| voter == self.id().0)
    }

    /// Why Raft no longer runs here, if so.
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

    /// Has `command` committed and applied, if this node leads.
    pub async fn propose_here(&self, command: Command, deadline: Duration) -> Result<Applied, Refusal> {
        if let Some(detail) = self.stopped() {
            return Err(Refusal::Stopped { detail });
        }
        if self.instance().is_restarting {
            return Err(Refusal::NotLeader {
                leader: None,
                detail: "Raft is restarting with new timeouts".to_owned(),
            });
        }
        let raft = self.raft();
        let write = raft.client_write(Proposal(command));
        match tokio::time::timeout(deadline, write).await {
            Err(_) => Err(Refusal::Unknown {
                detail: format!(
                    "request was not acknowledged by a majority of the agents within {}",
                    Span(deadline)
                ),
            }),
            Ok(Ok(response)) => match response.data.0 {
                Some(outcome) => outcome.map_err(Refusal::Rejected),
                None => Err(Refusal::Unknown {
                    detail: "the state machine returned no result".to_owned(),
                }),
            },
            Ok(Err(error)) => Err(refusal(error)),
        }
    }
}

/// What Raft's own error means for whoever proposed.
pub(super) fn refusal(error: RaftError<RaftTypes, ClientWriteError<RaftTypes>>) -> Refusal {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => forward.into(),
        // A membership change that does not fit any more; nothing was written.
        RaftError::APIError(
            error @ (ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)),
        ) => Refusal::NotLeader {
            leader: None,
            detail: error.to_string(),
        },
        RaftError::APIError(error @ ClientWriteError::LogEntryDiscarded(_)) => Refusal::Unknown {
            detail: error.to_string(),
        },
        // Raft stopped with the proposal in its hands.
        RaftError::Fatal(fatal) => Refusal::Unknown {
            detail: format!("Raft has stopped: {fatal}"),
        },
    }
}

pub(super) use agent_ports::wall_time::stamp as wall_time;
