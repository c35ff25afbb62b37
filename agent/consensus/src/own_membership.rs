//! Detects that this node is no longer a member of its cluster.
//!
//! That has two causes: the node was removed, or it was left out of a *recovery*, the new cluster that `pgctl recover`
//! forms after a lost majority. The node learns of either from the replicated state, or by asking the other members.

use super::context::RpcContext;
use super::membership::greet;
use super::node::Node;
use super::recovery;
use agent_core::cluster::{ClusterState, Member, Membership};
use agent_ports::durable;
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// This file in the state directory records that the node has learned of its removal.
const REMOVED_FILE: &str = "removed";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a node without contact to a Raft leader asks whether it is still a member.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often any other node asks, because a recovery may have replaced its whole cluster.
const SUCCESSOR_CHECK_INTERVAL: Duration = Duration::from_secs(7);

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

/// Returns whether `member` knows that this node was removed, or was left out of a recovery. If a recovery includes
/// this node, commits this node to it.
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
