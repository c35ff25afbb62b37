//! Reconciles Raft's membership with the members of the replicated state.
//!
//! The replicated state is authoritative. The Raft leader changes the Raft group one step at a time until the two
//! match. No progress needs to be stored: if a leader fails midway, the next one sees the remaining difference.

use super::node::{Node, ProposalFailure, to_proposal_failure, wall_time};
use super::types::{RaftNode, RaftTypes};
use agent_core::cluster::{AUTO, Applied, ClusterState, Command, EventKind, Member};
use agent_core::ids::{NodeId, RequestId};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, RaftMetrics};
use proto::peer::{HelloReply, HelloRequest};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use units::HumanDuration;

/// A change that a majority has not acknowledged within this time is left to the next round.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// A learner that is at most this many entries behind becomes a voter.
const MAX_LEARNER_LAG: u64 = 100;
/// How often the Raft group is compared with the member list while the replicated state does not change.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

/// A step that brings the Raft group closer to the replicated member list.
#[derive(Debug, PartialEq, Eq)]
enum MembershipStep {
    /// Complete a change that was left in a joint configuration. Agents up to 0.3.0 use one for every change of the
    /// voters. Newer agents add or remove a voter with a single entry.
    FinishJointChange,
    /// Remove a node that is no longer a member.
    Remove { node: NodeId },
    /// Add a member as a learner, once its agent responds.
    Admit { node: NodeId },
    /// Make a learner that has caught up a voter.
    Promote { node: NodeId },
}

/// Runs until the agent exits. Acts only while this node is the Raft leader.
pub(super) async fn reconcile_loop(node: Arc<Node>) {
    let mut states = node.view.watch();
    loop {
        // Also wake up periodically, because a learner catches up without any state change.
        drop(tokio::time::timeout(RECONCILE_INTERVAL, states.changed()).await);
        if states.has_changed().is_err() {
            return;
        }
        states.mark_unchanged();
        if node.stopped().is_some() {
            return;
        }
        while node.leads() {
            match reconcile_once(&node).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(refused) => {
                    tracing::debug!(?refused, "Raft membership change postponed");
                    break;
                }
            }
        }
    }
}

/// Makes one change. Returns `false` if none is possible now.
async fn reconcile_once(node: &Node) -> Result<bool, ProposalFailure> {
    if node.view.state().cluster_id.is_empty() {
        return propose_bootstrap(node).await;
    }
    // Hold the lock that serializes membership changes. Then try the pending steps until one succeeds.
    let _changing = node.membership.lock().await;
    let metrics = node.metrics();
    let state = node.view.state();
    for step in pending_steps(&state, &metrics) {
        if try_step(node, &state, &metrics, step).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Performs `step`. Returns `false` if it is not possible now, for example because the node does not respond.
async fn try_step(
    node: &Node,
    state: &ClusterState,
    metrics: &RaftMetrics<RaftTypes>,
    step: MembershipStep,
) -> Result<bool, ProposalFailure> {
    match step {
        MembershipStep::FinishJointChange => {
            // An empty change makes openraft leave the joint configuration.
            change(node, metrics, ChangeMembers::AddVoterIds(BTreeSet::new())).await?;
            Ok(true)
        }
        MembershipStep::Remove { node: removed } => {
            change(node, metrics, removal_change(metrics, removed)).await?;
            Ok(true)
        }
        MembershipStep::Promote { node: ready } => match state.members.get(&ready) {
            Some(member) => promote(node, ready, member).await,
            None => Ok(false),
        },
        MembershipStep::Admit { node: new } => match state.members.get(&new) {
            Some(member) if agent_responds(node, new, member).await => {
                tracing::info!(node = %new, name = member.name, "adding node to the Raft group");
                let nodes = BTreeMap::from([(new.0, RaftNode::from(member))]);
                change(node, metrics, ChangeMembers::AddNodes(nodes)).await?;
                Ok(true)
            }
            _ => Ok(false),
        },
    }
}

/// Returns the next change toward the removal of `removed`. A voter first becomes a learner, which a later round
/// removes.
fn removal_change(metrics: &RaftMetrics<RaftTypes>, removed: NodeId) -> ChangeMembers<u64, RaftNode> {
    let is_voter = metrics
        .membership_config
        .membership()
        .voter_ids()
        .any(|id| id == removed.0);
    match is_voter {
        true => ChangeMembers::RemoveVoters([removed.0].into()),
        false => ChangeMembers::RemoveNodes([removed.0].into()),
    }
}

/// Lists the steps for each difference between the Raft group and the replicated state.
fn pending_steps(state: &ClusterState, metrics: &RaftMetrics<RaftTypes>) -> Vec<MembershipStep> {
    let group = metrics.membership_config.membership();
    if group.get_joint_config().len() > 1 {
        return vec![MembershipStep::FinishJointChange];
    }
    let voters: BTreeSet<u64> = group.voter_ids().collect();
    let voters_and_learners: BTreeSet<u64> = group.nodes().map(|(id, _)| *id).collect();
    let removed = voters_and_learners
        .iter()
        .copied()
        .map(NodeId)
        .filter(|id| !state.members.contains_key(id));
    let mut steps: Vec<MembershipStep> = removed.map(|node| MembershipStep::Remove { node }).collect();
    for node in state.members.keys().copied() {
        if voters.contains(&node.0) {
            continue;
        }
        if !voters_and_learners.contains(&node.0) {
            steps.push(MembershipStep::Admit { node });
        } else if caught_up(metrics, node) {
            steps.push(MembershipStep::Promote { node });
        }
    }
    steps
}

/// Returns whether the log that the leader has replicated to `node` is within `MAX_LEARNER_LAG` entries of its own.
fn caught_up(metrics: &RaftMetrics<RaftTypes>, node: NodeId) -> bool {
    let matched = metrics
        .replication
        .as_ref()
        .and_then(|by_node| by_node.get(&node.0))
        .and_then(Option::as_ref);
    matched
        .is_some_and(|matched| matched.index + MAX_LEARNER_LAG >= metrics.last_log_index.unwrap_or_default())
}

/// Returns the reply of the agent at `member`'s address, if that agent belongs to this cluster.
pub(super) async fn hello(node: &Node, member: &Member) -> Option<HelloReply> {
    let reply = greet(node, member).await;
    reply.filter(|reply| reply.cluster_id == node.identity.cluster_id)
}

/// Returns the reply of whichever agent is at `member`'s address.
pub(super) async fn greet(node: &Node, member: &Member) -> Option<HelloReply> {
    let hello = HelloRequest {
        cluster_name: node.cluster_name.clone(),
        from: node.identity.name.clone(),
    };
    node.channels.hello(&member.peer, hello, HELLO_TIMEOUT).await.ok()
}

async fn agent_responds(node: &Node, id: NodeId, member: &Member) -> bool {
    hello(node, member)
        .await
        .is_some_and(|reply| reply.node_id == id.0)
}

/// Proposes the first entry of the replicated state. Returns `false` if this node does not know the founding members.
async fn propose_bootstrap(node: &Node) -> Result<bool, ProposalFailure> {
    let members = node.identity.founding_members.clone();
    if members.is_empty() {
        return Ok(false);
    }
    let mut settings = Box::new(node.settings.clone());
    // `AUTO` is the special value for an automatic standby count. The command carries that in a flag of its own, and
    // the setting holds a plain number.
    let auto_standbys = settings.sync_standbys == AUTO;
    if auto_standbys {
        settings.sync_standbys = 1;
    }
    let command = Command::Bootstrap {
        cluster_id: node.identity.cluster_id.clone(),
        name: node.cluster_name.clone(),
        members,
        settings,
        secrets: agent_ports::secrets::new_secrets(),
        auto_standbys,
        // The startup configuration says whether the new cluster initially rejects clients, whether it waits for its
        // data to be supplied, and which other cluster it replicates from.
        refuses_clients: node.refuses_clients,
        awaits_data: node.awaits_data,
        follows: node.follows.clone(),
    };
    node.propose_here(command, CHANGE_TIMEOUT).await?;
    Ok(true)
}

/// Makes a learner a voter, if it responds. Adding an unresponsive voter could cost the group its majority, and with it
/// the ability to remove that voter.
async fn promote(node: &Node, learner: NodeId, member: &Member) -> Result<bool, ProposalFailure> {
    let Some(reply) = hello(node, member)
        .await
        .filter(|reply| reply.node_id == learner.0)
    else {
        return Ok(false);
    };
    if reply.answers_udp_probes && !is_reachable_by_udp(node, member).await? {
        return Ok(false);
    }
    let last_log_id = node.metrics().last_applied;
    if !node.view.state().members.contains_key(&learner) {
        return Ok(false);
    }
    tracing::info!(node = %learner, name = member.name, "making node a Raft voter");
    // Require that the log ends at the last applied entry, because an entry that is not applied yet could delete the
    // member.
    let nothing_pending = Precondition::LastLogId { last_log_id };
    change_if(
        node,
        nothing_pending,
        ChangeMembers::AddVoterIds([learner.0].into()),
    )
    .await?;
    Ok(true)
}

/// Probes the port through which the PostgreSQL primary renews its lease (its permission to accept writes), and records
/// a failure as an event, once. A voter that cannot renew the lease would enlarge the majority without ever being part
/// of it.
async fn is_reachable_by_udp(node: &Node, member: &Member) -> Result<bool, ProposalFailure> {
    let peer = member.peer.clone();
    let failures = tokio::task::spawn_blocking(move || proto::reachability::check(&[], &peer)).await;
    if failures.is_ok_and(|failures| failures.is_empty()) {
        return Ok(true);
    }
    let text = format!(
        "node \"{}\" does not become a voter until {} is reachable by UDP",
        member.name, member.peer
    );
    if node.view.state().events.iter().all(|event| event.text != text) {
        let note = Command::note(EventKind::MemberUnreachable, text, wall_time());
        node.propose_here(note, CHANGE_TIMEOUT).await?;
    }
    Ok(false)
}

/// Returns the voter other than `me` with the longest replicated log.
pub(super) fn best_successor(metrics: &RaftMetrics<RaftTypes>, me: NodeId) -> Option<NodeId> {
    best_successor_among(metrics, |id| id != me)
}

/// Returns the eligible voter with the longest replicated log.
pub(super) fn best_successor_among(
    metrics: &RaftMetrics<RaftTypes>,
    is_eligible: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let voters: BTreeSet<u64> = metrics.membership_config.membership().voter_ids().collect();
    let replication = metrics.replication.as_ref()?;
    replication
        .iter()
        .filter(|(id, _)| voters.contains(id) && is_eligible(NodeId(**id)))
        .filter_map(|(id, matched)| matched.as_ref().map(|matched| (matched.index, *id)))
        .max()
        .map(|(_, id)| NodeId(id))
}

/// Makes one membership change, unless the membership has changed since `metrics`.
pub(super) async fn change(
    node: &Node,
    metrics: &RaftMetrics<RaftTypes>,
    members: ChangeMembers<u64, RaftNode>,
) -> Result<(), ProposalFailure> {
    let last_membership_log_id = *metrics.membership_config.log_id();
    let unchanged = Precondition::LastMembershipLogId {
        last_membership_log_id,
    };
    change_if(node, unchanged, members).await
}

/// Makes a membership change if `condition` holds. A voter that the change removes stays a learner.
async fn change_if(
    node: &Node,
    condition: Precondition<RaftTypes>,
    members: ChangeMembers<u64, RaftNode>,
) -> Result<(), ProposalFailure> {
    let raft = node.raft();
    // `true` retains a removed voter as a learner.
    let change = raft.change_membership_if(members, true, [condition]);
    match tokio::time::timeout(CHANGE_TIMEOUT, change).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(to_proposal_failure(error)),
        Err(_) => Err(ProposalFailure::Unknown {
            detail: format!(
                "membership change was not acknowledged by a majority within {}",
                HumanDuration(CHANGE_TIMEOUT)
            ),
        }),
    }
}

/// Adds a member and returns its new node ID. This node must be the Raft leader.
pub(super) async fn add_as_leader(
    node: &Node,
    request: RequestId,
    member: Member,
    deadline: Duration,
) -> Result<NodeId, ProposalFailure> {
    match node
        .propose_here(
            Command::AddMember {
                request,
                member,
                at: wall_time(),
            },
            deadline,
        )
        .await?
    {
        Applied::Member { node } => Ok(node),
        _ => Err(ProposalFailure::conflict(
            "request-reused",
            "request ID was already used for a different request",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Membership;
    use openraft::membership::{RaftMembership, RaftMembershipEdit};

    #[test]
    fn empty_change_completes_joint_change_of_older_agent() {
        let (three, four) = (BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 3, 4]));
        for (old, new) in [(three.clone(), four.clone()), (four, three)] {
            let joint = Membership::new_with_defaults(vec![old, new.clone()], []);
            let finished = ChangeMembers::AddVoterIds(BTreeSet::new()).apply(&joint, true);
            let finished = finished.expect("a valid change");
            assert_eq!(*finished.get_joint_config(), [new]);
            assert_eq!(finished.nodes().count(), 4);
            assert!(joint.supports_direct_transition_to(&finished));
        }
    }
}
