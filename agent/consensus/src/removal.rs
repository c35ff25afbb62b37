//! Removes a member on the Raft leader, and detects the removal of this node.
//!
//! The PostgreSQL primary may accept writes only while it renews a lease with a majority of the voters, so a voter is
//! deleted only after the lease no longer depends on it. See "Adding and removing members" in `docs/safety.md`.
//!
//! A removal that must be retried fails with `ProposalFailure::NotLeader`, even on the leader, because the caller
//! retries after that error. `hello` asks another agent for its identity and its member list.

use super::context::RpcContext;
use super::membership::{best_successor_among, change, greet, hello};
use super::node::{Node, ProposalFailure, wall_time};
use super::recovery;
use super::types::RaftTypes;
use agent_core::cluster::{Applied, ClusterState, Command, Member, Membership, RemovalStep};
use agent_core::ids::{NodeId, RequestId};
use agent_ports::durable;
use futures::future::join_all;
use openraft::{ChangeMembers, RaftMetrics};
use proto::peer::HelloReply;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// This file in the state directory records that the node has learned of its removal.
const REMOVED_FILE: &str = "removed";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The part of a deadline that is reserved for the last log entry and the reply.
const REPLY_MARGIN: Duration = Duration::from_millis(500);
/// How long a running node may take to learn of its removal before the request returns anyway.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a node without contact to a Raft leader asks whether it is still a member.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often any other node asks, because a recovery may have replaced its whole cluster.
const SUCCESSOR_CHECK_INTERVAL: Duration = Duration::from_secs(7);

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

/// Keeps `Node::own_membership` up to date, and records a removal in the state directory.
pub(super) async fn watch_own_membership(node: Arc<Node>, context: Arc<RpcContext>) {
    let marker = context.config.state_dir.join(REMOVED_FILE);
    if marker.exists() {
        return mark_removed(&node);
    }
    if wait_for_removal(&node, &context).await == WatchEnd::RaftStopped {
        return;
    }
    mark_removed(&node);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || durable::replace(&marker, b"")).await {
        tracing::warn!(%error, "could not record the removal in the state directory");
    }
}

/// Why `wait_for_removal` has returned.
#[derive(PartialEq, Eq)]
enum WatchEnd {
    Removed,
    RaftStopped,
}

/// Confirms this node's membership until the node is removed or Raft stops. Raft sends nothing to a node that was down
/// during its removal, so the node also has to ask the other members.
async fn wait_for_removal(node: &Node, context: &RpcContext) -> WatchEnd {
    let me = node.id();
    let mut next_check = Instant::now();
    loop {
        if node.shutting_down.load(Ordering::SeqCst) || node.stopped().is_some() {
            return WatchEnd::RaftStopped;
        }
        let state = node.view.state();
        let is_due = Instant::now() >= next_check || !node.is_in_contact();
        if state.was_removed(me) || (is_due && is_excluded(node, context, &state).await) {
            return WatchEnd::Removed;
        }
        if state.cluster_id.is_empty() {
            // The log has not been applied yet, so there was no member to ask.
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        if is_due {
            next_check = Instant::now() + SUCCESSOR_CHECK_INTERVAL;
        }
        node.own_membership.send_replace(Membership::Member);
        // Wait for the next check, or until the replicated state shows the removal.
        let mut states = node.view.watch();
        let is_channel_closed = async { states.wait_for(|state| state.was_removed(me)).await.is_err() };
        if tokio::time::timeout(MEMBERSHIP_CHECK_INTERVAL, is_channel_closed).await == Ok(true) {
            return WatchEnd::RaftStopped;
        }
    }
}

/// Returns whether any other member knows that this node no longer belongs to the cluster. See `check_with_member` for
/// a side effect.
async fn is_excluded(node: &Node, context: &RpcContext, state: &ClusterState) -> bool {
    let me = node.id();
    let others = state.members.iter().filter(|(id, _)| **id != me);
    let checks = others.map(|(_, member)| check_with_member(node, context, member));
    join_all(checks).await.contains(&true)
}

/// Returns whether `member` knows that this node was removed, or was left out of a *recovery*: the new cluster that
/// `pgctl recover` forms after a lost majority. If a recovery includes this node, commits this node to it.
async fn check_with_member(node: &Node, context: &RpcContext, member: &Member) -> bool {
    let (me, cluster_id) = (node.id(), &node.identity.cluster_id);
    let Some(reply) = greet(node, member).await else {
        return false;
    };
    let is_listed = reply.member_ids.contains(&me.0);
    let was_recovered = reply.former_cluster_ids.contains(cluster_id);
    if !was_recovered {
        // Node IDs are never reused, so an ID that is known to be assigned but is not listed has been removed.
        let knows_this_node = reply.cluster_id == *cluster_id && me.0 < reply.next_node_id;
        return knows_this_node && !is_listed;
    }
    if is_listed && let Err(error) = recovery::follow(context, &member.peer).await {
        tracing::warn!(%error, node = member.name, "could not join the recovered cluster");
    }
    !is_listed
}

fn mark_removed(node: &Node) {
    node.own_membership.send_replace(Membership::Removed);
    tracing::warn!(
        "this node was removed from the cluster; stop its agent, and empty its state directory before adding it again"
    );
}
