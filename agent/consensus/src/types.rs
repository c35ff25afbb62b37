//! pgctl's type parameters for openraft.

use agent_core::cluster::{Applied, Command, Member, Rejected};

use openraft::{ChangeMembers, RaftTypeConfig};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The candidate or leader that a vote names: a term and a node ID.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
/// An entry's index, and the leader that appended it.
pub type LogId = openraft::LogId<LeaderId>;
/// A node's persistent vote.
pub type Vote = openraft::impls::Vote<LeaderId>;
/// The content of an entry: a command, a membership, or nothing.
pub type Payload = openraft::EntryPayload<Proposal, Membership>;
/// One entry of the log.
pub type Entry = openraft::Entry<LeaderId, Payload>;
/// The voters and learners of the Raft group.
pub type Membership = openraft::Membership<u64, RaftNode>;
/// A membership and the entry that holds it.
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
/// The last entry and the membership that a snapshot covers.
pub type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
/// The replicated state as JSON, with its metadata.
pub type Snapshot = openraft::Snapshot<LeaderId, Membership, Vec<u8>>;

openraft::declare_raft_types!(
    /// The types with which the agent runs Raft.
    pub RaftTypes:
        D = Proposal,
        R = ApplyResult,
        NodeId = u64,
        Node = RaftNode,
        Term = u64,
        LeaderId = LeaderId,
        Vote = Vote,
        Payload = Payload,
        Entry = Entry,
);

/// The agent's Raft node.
pub type Raft = openraft::Raft<RaftTypes, super::StateMachine>;

/// Any Raft type configuration that differs from [`RaftTypes`] at most in its runtime. The simulator has its own
/// runtime.
pub trait PgctlRaftTypes:
    RaftTypeConfig<
        D = Proposal,
        R = ApplyResult,
        NodeId = u64,
        Node = RaftNode,
        Term = u64,
        LeaderId = LeaderId,
        Vote = Vote,
        Membership = Membership,
        MembershipEdit = ChangeMembers<u64, RaftNode>,
        Payload = Payload,
        Entry = Entry,
    >
{
}

impl<C> PgctlRaftTypes for C where
    C: RaftTypeConfig<
            D = Proposal,
            R = ApplyResult,
            NodeId = u64,
            Node = RaftNode,
            Term = u64,
            LeaderId = LeaderId,
            Vote = Vote,
            Membership = Membership,
            MembershipEdit = ChangeMembers<u64, RaftNode>,
            Payload = Payload,
            Entry = Entry,
        >
{
}

/// A command as the payload of a Raft entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Proposal(pub Command);

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Show only the variant's name, because a command may contain passwords.
        let debug = format!("{:?}", self.0);
        let name = debug
            .split(|c: char| !c.is_alphanumeric())
            .next()
            .unwrap_or_default();
        f.write_str(name)
    }
}

/// The state machine's result for an entry. `None` for an entry without a command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ApplyResult(pub Option<Result<Applied, Rejected>>);

/// A node as the Raft membership lists it.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftNode {
    pub name: String,
    /// The `host:port` of the agent's gRPC port when the node joined. The replicated state has the current address.
    pub peer: String,
}

impl From<&Member> for RaftNode {
    fn from(member: &Member) -> RaftNode {
        RaftNode {
            name: member.name.clone(),
            peer: member.peer.clone(),
        }
    }
}
