//! Tests Raft nodes whose disks are slow or full.
//!
//! The tests write "notes": log entries that only append an arbitrary text to the cluster's event log.

use crate::support::*;
use agent_consensus::{ConsensusHandle, InitialMember, RaftHealth};
use agent_ports::Consensus;
use std::time::Duration;
use test_support::eventually;

struct Cluster {
    disks: Vec<FaultyDisk>,
    agents: Vec<Agent>,
    handles: Vec<ConsensusHandle>,
    /// Keeps each agent's state directory.
    _homes: Vec<TestNode>,
}

async fn three_nodes() -> Cluster {
    let mut nodes: Vec<TestNode> = ["n1", "n2", "n3"].map(TestNode::new).into();
    let members: Vec<InitialMember> = nodes.iter().map(TestNode::initial_member).collect();
    let disks: Vec<FaultyDisk> = nodes.iter().map(|_| FaultyDisk::default()).collect();
    let agents: Vec<Agent> = nodes
        .iter_mut()
        .zip(&disks)
        .map(|(node, disk)| node.start_on(&members, disk))
        .collect();
    let mut handles = Vec::new();
    for agent in &agents {
        handles.push(agent.handle().await);
    }
    propose_note(&handles[0], "founded").await;
    for handle in &handles {
        wait_for_note(handle, "founded").await;
    }
    Cluster {
        disks,
        agents,
        handles,
        _homes: nodes,
    }
}

impl Cluster {
    /// Waits for a Raft leader, and returns its index.
    async fn leader(&self) -> usize {
        eventually("a Raft leader", || self.handles.iter().position(Consensus::leads)).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_full_disk_is_replaced_and_recovers_without_a_restart() {
    let cluster = three_nodes().await;
    let leader_index = cluster.leader().await;
    let (full, other) = (
        &cluster.handles[leader_index],
        &cluster.handles[(leader_index + 1) % 3],
    );
    cluster.disks[leader_index].set_full(true);
    // The outcome is unknown, because the leader cannot apply the entry.
    drop(other.propose(note("first"), Duration::from_secs(2)).await);
    let error = eventually("the write error", || full.write_error()).await;
    assert!(error.contains("free space"), "{error}");
    let new_leader = &cluster.handles[cluster.leader().await];
    assert_ne!(new_leader.node_id(), full.node_id());
    propose_note(new_leader, "without it").await;
    eventually("the full node knows the new leader", || {
        full.raft_leader().filter(|leader| *leader != full.node_id())
    })
    .await;
    assert!(full.applied_index() < new_leader.applied_index());
    assert_eq!(*full.health().borrow(), RaftHealth::Running);

    cluster.disks[leader_index].set_full(false);
    wait_for_note(full, "without it").await;
    assert_eq!(full.write_error(), None);
    for agent in cluster.agents {
        agent.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_slow_disk_transfers_leadership() {
    let cluster = three_nodes().await;
    let leader_index = cluster.leader().await;
    cluster.disks[leader_index].set_sync_delay(Duration::from_millis(2_500));
    // The others can commit without the slow disk, so only the leader's own disk monitoring makes it step down.
    let slow = cluster.handles[leader_index].clone();
    let writing = tokio::spawn(async move { slow.propose(note("slowly"), Duration::from_secs(20)).await });
    let new_leader_index = eventually("another Raft leader", || {
        cluster
            .handles
            .iter()
            .position(Consensus::leads)
            .filter(|leader| *leader != leader_index)
    })
    .await;
    propose_note(&cluster.handles[new_leader_index], "quickly").await;
    // The first proposal may or may not be acknowledged. If it was, it must have been applied.
    let outcome = writing.await.expect("no panic");
    if outcome.is_ok() {
        wait_for_note(&cluster.handles[new_leader_index], "slowly").await;
    }
    cluster.disks[leader_index].set_sync_delay(Duration::ZERO);
    wait_for_note(&cluster.handles[leader_index], "quickly").await;
    for agent in cluster.agents {
        agent.kill().await;
    }
}
