//! Reports the cluster's feature level (the protocol version that all agents understand), and the members that prevent
//! an increase.

use agent_core::cluster::{ClusterState, FEATURE_LEVEL};
use agent_core::ids::NodeId;
use agent_core::view::ClusterView;
use agent_core::view::REPORT_MAX_AGE;
use agent_ports::Consensus;
use proto::control::{FeatureLevel, HeldBack};
use std::time::Duration;

/// The reason why a member prevents an increase of the feature level.
#[derive(Debug, thiserror::Error)]
pub(super) enum Blocker {
    #[error("unknown while the older agent of {0} is the Raft leader")]
    OutdatedLeader(String),
    #[error("agent supports only level {0}: upgrade it")]
    OutdatedAgent(u64),
    #[error("no report received: start the agent, or remove the member")]
    NoReport,
}

/// Computes the status from this node's reports. `age` returns the age of a node's report.
pub(super) fn feature_level(
    state: &ClusterState,
    view: &ClusterView,
    consensus: &dyn Consensus,
    age: impl Fn(NodeId) -> Option<Duration>,
) -> FeatureLevel {
    // The level that a node's agent supports, or `None` without a recent report.
    let reported_level = |node: NodeId| {
        let (_, report) = view.reports.get(&node)?;
        age(node)
            .is_some_and(|age| age <= REPORT_MAX_AGE)
            .then_some(report.level)
    };
    // The highest level that this agent, the cluster or any member supports. The members below it prevent the increase.
    let newest = state.members.keys().filter_map(|node| reported_level(*node));
    let newest = newest.fold(FEATURE_LEVEL.max(state.level), u64::max);
    // Reports of other nodes are relayed by the Raft leader, and a level 0 agent drops fields that it does not know.
    // Under such a leader, a node whose report is relayed seems to be at level 0, whatever it really supports.
    let (me, leader) = (consensus.node_id(), consensus.raft_leader());
    let outdated_leader = leader.filter(|leader| *leader != me && reported_level(*leader) == Some(0));
    let blocker = |node: NodeId| match (reported_level(node), outdated_leader) {
        (Some(level), _) if level >= newest => None,
        (Some(0), Some(leader)) if node != leader && node != me => {
            Some(Blocker::OutdatedLeader(state.name_of(leader)))
        }
        (Some(level), _) => Some(Blocker::OutdatedAgent(level)),
        (None, _) => Some(Blocker::NoReport),
    };
    let held_back_by = state.members.iter().filter_map(|(node, member)| {
        let blocker = blocker(*node).filter(|_| state.level < newest)?;
        let node = member.name.clone();
        Some(HeldBack {
            node,
            why: blocker.to_string(),
        })
    });
    FeatureLevel {
        level: state.level,
        newest,
        held_back_by: held_back_by.collect(),
    }
}
