//! Removes a member on the Raft leader.
//!
//! The PostgreSQL primary may accept writes only while it renews a lease with a majority of the voters, so a voter is
//! deleted only after the lease no longer depends on it. See "Adding and removing members" in `docs/safety.md`.
//!
//! A removal that must be retried fails with `ProposalFailure::NotLeader`, even on the leader, because the caller
//! retries after that error. `hello` asks another agent for its identity and its member list.

use super::membership::{best_successor_among, change, hello};
use super::node::{Node, ProposalFailure, wall_time};
use super::types::RaftTypes;
use agent_core::cluster::{Applied, ClusterState, Command, Member, RemovalStep};
use agent_core::ids::{NodeId, RequestId};
use futures::future::join_all;
use openraft::{ChangeMembers, RaftMetrics};
use proto::peer::HelloReply;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The part of a deadline that is reserved for the last log entry and the reply.
const REPLY_MARGIN: Duration = Duration::from_millis(500);
/// How long a running node may take to learn of its removal before the request returns anyway.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(3);

/// Removes a member. This node must be the Raft leader.
pub(super) async fn remove_as_leader(
    node: &Node,
    request: RequestId,
    leaving: NodeId,
    time_limit: Duration,
) -> Result<(), ProposalFailure> {
    let command = Command::RemoveMember {
        request,
        node: leaving,
        at: wall_time(),
    };
    revoke_vote_then_propose(node, leaving, command, time_limit)
        .await
        .map(drop)
}

/// Revokes the vote of `leaving`, waits until the lease no longer needs it, and proposes `command`, which deletes the
/// member. If this stops halfway, `leaving` is still a member, and the Raft leader restores its vote.
pub(super) async fn revoke_vote_then_propose(
    node: &Node,
    leaving: NodeId,
    command: Command,
    time_limit: Duration,
) -> Result<Applied, ProposalFailure> {
    let expires_at = Instant::now() + time_limit;
    let _membership_lock = tokio::time::timeout(time_limit, node.membership.lock())
        .await
        .map_err(|_| another_change_in_progress(node))?;
    require_leadership(node)?;
    let initial_state = node.view.state();
    let responding = responding(node, &initial_state).await;
    // Each round performs the step that the replicated state calls for, until the member may be deleted.
    loop {
        let metrics = node.metrics();
        let state = node.view.state();
        // Try the command on a copy of the state, so that no vote is revoked for a command that would be rejected.
        (*state)
            .clone()
            .apply(&command)
            .map_err(ProposalFailure::Rejected)?;
        if is_membership_changing(&metrics) {
            return Err(another_change_in_progress(node));
        }
        let step = state.next_removal_step(leaving, &responding);
        match step.map_err(ProposalFailure::Rejected)? {
            // A leader that is leaving hands over first. Its successor then revokes the vote.
            RemovalStep::RevokeVote if leaving == node.id() => {
                return Err(transfer_leadership(node, &responding).await);
            }
            RemovalStep::RevokeVote => {
                tracing::info!(node = %leaving, name = state.name_of(leaving), "revoking the node's Raft vote");
                change(node, &metrics, ChangeMembers::RemoveVoters([leaving.0].into())).await?;
            }
            // The primary has yet to renew its lease with the remaining voters. Give up when time runs out.
            RemovalStep::AwaitLease if Instant::now() + REPLY_MARGIN >= expires_at => {
                return Err(lease_not_renewed(&state.name_of(leaving)));
            }
            RemovalStep::AwaitLease => require_leadership(node)?,
            RemovalStep::Delete => break,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let applied = node.propose_here(command, time_limit).await?;
    if let Some(member) = initial_state.members.get(&leaving)
        && responding.contains(&leaving)
    {
        let remaining = expires_at.saturating_duration_since(Instant::now() + REPLY_MARGIN);
        let notified = wait_until_notified(node, leaving, member);
        drop(tokio::time::timeout(NOTIFY_TIMEOUT.min(remaining), notified).await);
    }
    Ok(applied)
}

/// Waits until the node `removed` has learned of its removal. It receives the log as a learner for as long as the
/// membership lock is held. Older agents report no members, so they are not waited for.
async fn wait_until_notified(node: &Node, removed: NodeId, member: &Member) {
    while let Some(reply) = hello(node, member).await
        && reply.member_ids.contains(&removed.0)
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether Raft's latest membership is not applied yet, or is a joint configuration, which has both the old and
/// the new set of voters.
fn is_membership_changing(metrics: &RaftMetrics<RaftTypes>) -> bool {
    let group = &metrics.membership_config;
    let is_applied = *group.log_id() <= metrics.last_applied;
    !is_applied || group.membership().get_joint_config().len() > 1
}

fn another_change_in_progress(node: &Node) -> ProposalFailure {
    ProposalFailure::NotLeader {
        leader: Some(node.id()),
        detail: "another membership change is in progress".to_owned(),
    }
}

fn lease_not_renewed(name: &str) -> ProposalFailure {
    ProposalFailure::conflict(
        "voters-unsettled",
        format!(
            "could not remove node \"{name}\": the primary did not renew its lease with the remaining \
             voters; the node is still a member, so keep its agent running and run \"pgctl explain\""
        ),
    )
}

fn require_leadership(node: &Node) -> Result<(), ProposalFailure> {
    match node.leads() {
        true => Ok(()),
        false => Err(ProposalFailure::NotLeader {
            leader: node.raft_leader().filter(|leader| *leader != node.id()),
            detail: "this node is not the Raft leader".to_owned(),
        }),
    }
}

/// Queries the other members directly, because Raft's heartbeat metrics would still list a node that has just failed.
async fn ask_members(node: &Node, state: &ClusterState) -> Vec<HelloReply> {
    let others = state.members.iter().filter(|(id, _)| **id != node.id());
    let replies = join_all(others.map(|(_, member)| hello(node, member))).await;
    replies.into_iter().flatten().collect()
}

/// Returns this node and the members that answer a request now.
async fn responding(node: &Node, state: &ClusterState) -> BTreeSet<NodeId> {
    let replies = ask_members(node, state).await;
    let others = replies.iter().map(|reply| NodeId(reply.node_id));
    others.chain([node.id()]).collect()
}

/// Transfers leadership to a responding voter. The returned error makes the caller retry at the new leader.
async fn transfer_leadership(node: &Node, responding: &BTreeSet<NodeId>) -> ProposalFailure {
    let next = best_successor_among(&node.metrics(), |id| id != node.id() && responding.contains(&id));
    let Some(next) = next else {
        return ProposalFailure::NotLeader {
            leader: None,
            detail: "no other voter can become the Raft leader now".to_owned(),
        };
    };
    tracing::info!(to = %next, "transferring Raft leadership before leaving the group");
    drop(node.raft().trigger().transfer_leader(next.0).await);
    ProposalFailure::NotLeader {
        leader: Some(next),
        detail: "Raft leadership transfer is in progress".to_owned(),
    }
}
