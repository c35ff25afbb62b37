//! Handles join requests on the Raft leader.
//!
//! A node ID is assigned to only one agent, because a voter that has lost its votes must not vote again under its old
//! ID. An agent without its state therefore gets a new ID even if its name is known, and only if no other agent is
//! running under the old ID.

use super::node::{Node, ProposalFailure, wall_time};
use super::removal;
use super::wire;
use agent_core::cluster::{Applied, Command, Member};
use agent_core::ids::{NodeId, RequestId};
use proto::peer::{Admission, HelloRequest, JoinReply, JoinRequest, join_reply};
use std::time::Duration;

const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers a join request. This node must be the Raft leader.
pub(super) async fn admit(node: &Node, request: &JoinRequest) -> JoinReply {
    let answer = match assign_node_id(node, request).await {
        Ok(node_id) => join_reply::Answer::Admitted(Admission {
            cluster_id: node.identity.cluster_id.clone(),
            node_id: node_id.0,
        }),
        Err(ProposalFailure::Rejected(rejected)) => join_reply::Answer::Refused(rejected.to_string()),
        Err(
            ProposalFailure::NotLeader { detail, .. }
            | ProposalFailure::Unknown { detail }
            | ProposalFailure::Stopped { detail },
        ) => join_reply::Answer::Later(detail),
    };
    JoinReply { answer: Some(answer) }
}

/// Returns the ID that `pgctl member add` reserved, or a new ID if the member has lost its Raft state.
async fn assign_node_id(node: &Node, request: &JoinRequest) -> Result<NodeId, ProposalFailure> {
    let member: Member = wire::from_json(&request.member, "member")
        .map_err(|error| ProposalFailure::conflict("unreadable", error.to_string()))?;
    if member.http.is_empty() {
        // The HTTP address is required, because an empty one marks a node ID as unclaimed.
        return Err(ProposalFailure::conflict(
            "no-http-address",
            format!("node \"{}\" did not report its HTTP address", member.name),
        ));
    }
    let state = node.view.state();
    // The feature level is the protocol version that every agent of the cluster must understand.
    if request.feature_level < state.level {
        return Err(ProposalFailure::conflict(
            "agent-too-old",
            format!(
                "agent of node \"{}\" is too old for cluster \"{}\": it supports feature level {}, but \
                 level {} is in use; install the pgctl version of the other nodes ({})",
                member.name,
                node.cluster_name,
                request.feature_level,
                state.level,
                env!("CARGO_PKG_VERSION")
            ),
        ));
    }
    let Some((node_id, existing)) = state.member_named(&member.name) else {
        return Err(ProposalFailure::conflict(
            "unknown-member",
            format!(
                "cluster \"{}\" has no member \"{}\"; run \"pgctl member add {}\" first",
                node.cluster_name, member.name, member.name
            ),
        ));
    };
    check_name_is_free(node, existing, request.start_id).await?;
    if is_unclaimed(node, node_id, existing) {
        // Recording the addresses marks the node ID as claimed.
        node.propose_here(
            Command::AnnounceMember {
                node: node_id,
                member,
            },
            PROPOSE_TIMEOUT,
        )
        .await?;
        return Ok(node_id);
    }
    tracing::warn!(name = member.name, old = %node_id, "member has lost its Raft state; assigning a new node ID");
    let command = Command::ReplaceMember {
        request: RequestId(format!("join-{}-{}", member.name, request.start_id)),
        old: node_id,
        member,
        at: wall_time(),
    };
    match removal::revoke_vote_then_propose(node, node_id, command, PROPOSE_TIMEOUT).await? {
        Applied::Member { node: fresh } => Ok(fresh),
        _ => Err(ProposalFailure::conflict(
            "request-reused",
            "request ID was already used for a different request",
        )),
    }
}

/// Returns whether `pgctl member add` reserved the ID and no agent has claimed it yet. An agent claims the ID by
/// announcing its addresses.
fn is_unclaimed(node: &Node, node_id: NodeId, existing: &Member) -> bool {
    existing.http.is_empty()
        && node
            .metrics()
            .membership_config
            .membership()
            .get_node(&node_id.0)
            .is_none()
}

/// Rejects the request if another agent is running under the member's name at its last known address. Also rejects it
/// if that address does not respond, because such an agent cannot be ruled out.
async fn check_name_is_free(node: &Node, existing: &Member, start_id: u64) -> Result<(), ProposalFailure> {
    let (name, address) = (&existing.name, &existing.peer);
    let hello = HelloRequest {
        cluster_name: node.cluster_name.clone(),
        from: node.identity.name.clone(),
    };
    // `start_id` identifies one agent process, so a match means that the joining agent itself has replied.
    match node.channels.hello(address, hello, HELLO_TIMEOUT).await {
        Ok(reply) if reply.start_id == start_id => Ok(()),
        // The address now belongs to a different node.
        Ok(reply) if reply.name != *name || reply.cluster_name != node.cluster_name => Ok(()),
        Ok(_) => Err(ProposalFailure::conflict(
            "name-in-use",
            format!("another agent is running as node \"{name}\" at {address}; node names must be unique"),
        )),
        Err(error) => Err(ProposalFailure::conflict(
            "old-agent-silent",
            format!(
                "node \"{name}\" is already a member, and the Raft leader could not verify the identity \
                 of its agent at {address} ({error}); start the agent at that address or, if that host is \
                 permanently lost, run \"pgctl member remove {name}\" and \"pgctl member add {name}\""
            ),
        )),
    }
}
