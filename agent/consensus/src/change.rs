//! The changes that a node submits to the Raft leader, and their encoding for forwarding.

use super::wire::{self, WireError};
use agent_core::cluster::{Command, Member};
use agent_core::ids::{NodeId, RequestId};
use proto::peer;

/// A change that only the Raft leader can make.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Change {
    Propose(Box<Command>),
    AddMember { request: RequestId, member: Member },
    RemoveMember { request: RequestId, node: NodeId },
}

impl Change {
    /// Returns whether the state machine applies the change only once, however often it is sent.
    pub fn is_idempotent(&self) -> bool {
        match self {
            Change::Propose(command) => command.request().is_some(),
            Change::AddMember { .. } | Change::RemoveMember { .. } => true,
        }
    }

    pub fn to_message(&self) -> peer::forward_request::Change {
        use peer::forward_request::Change as Message;
        match self {
            Change::Propose(command) => Message::Command(wire::to_json(command)),
            Change::AddMember { request, member } => Message::AddMember(peer::AddMember {
                request: request.0.clone(),
                member: wire::to_json(member),
            }),
            Change::RemoveMember { request, node } => Message::RemoveMember(peer::RemoveMember {
                request: request.0.clone(),
                node_id: node.0,
            }),
        }
    }

    pub fn from_message(message: peer::forward_request::Change) -> Result<Change, WireError> {
        use peer::forward_request::Change as Message;
        Ok(match message {
            Message::Command(json) => Change::Propose(Box::new(wire::decode_command(&json)?)),
            Message::AddMember(add) => Change::AddMember {
                request: RequestId(add.request),
                member: wire::from_json(&add.member, "member")?,
            },
            Message::RemoveMember(remove) => Change::RemoveMember {
                request: RequestId(remove.request),
                node: NodeId(remove.node_id),
            },
        })
    }
}
