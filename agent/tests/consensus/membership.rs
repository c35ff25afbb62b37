//! Tests Raft membership changes: joining, rejection, wiped nodes and removal.
//!
//! The tests write "notes": log entries that only append an arbitrary text to the cluster's event log. Node IDs start
//! at 1, so a node's initial index in the vectors of `Cluster` is its ID minus one.

use crate::support::*;
use agent_consensus::{ConsensusHandle, InitialMember};
use agent_core::cluster::{Member, Membership, Rejected};
use agent_core::ids::{NodeId, RequestId};
use agent_ports::{Consensus, ProposeError};
use std::collections::BTreeSet;
use std::time::Duration;
use test_support::eventually;

/// A running test cluster. Each vector has one entry per node: its directory and address (`nodes`), its entry in the
/// configured member list (`members`), its running Raft layer (`agents`), and the handle for using that (`handles`).
struct Cluster {
    nodes: Vec<TestNode>,
    members: Vec<InitialMember>,
    agents: Vec<Agent>,
    handles: Vec<ConsensusHandle>,
}

/// Returns a bootstrapped cluster of the nodes `n1` to `n<size>`.
async fn cluster(size: usize) -> Cluster {
    let mut nodes: Vec<TestNode> = (1..=size)
        .map(|number| TestNode::new(&format!("n{number}")))
        .collect();
    let members: Vec<InitialMember> = nodes.iter().map(TestNode::initial_member).collect();
    let agents: Vec<Agent> = nodes.iter_mut().map(|node| node.start(&members)).collect();
    let mut handles = Vec::new();
    for agent in &agents {
        handles.push(agent.handle().await);
    }
    for handle in &handles {
        eventually("a bootstrapped cluster", || {
            (!handle.state().cluster_id.is_empty()).then_some(())
        })
        .await;
    }
    Cluster {
        nodes,
        members,
        agents,
        handles,
    }
}

impl Cluster {
    async fn stop(self) {
        for agent in self.agents {
            agent.kill().await;
        }
    }

    fn leader_now(&self) -> Option<&ConsensusHandle> {
        self.handles.iter().find(|handle| handle.leads())
    }

    async fn leader(&self) -> &ConsensusHandle {
        eventually("a Raft leader", || self.leader_now()).await
    }
}

/// Returns the member as `pgctl member add` records it, without the addresses that its agent announces later.
fn announced(node: &TestNode) -> Member {
    Member {
        http: String::new(),
        postgres: String::new(),
        ..node.member()
    }
}

fn request(text: &str) -> RequestId {
    RequestId(text.to_owned())
}

/// Waits until the voters of the primary's lease, which follow Raft's membership, are the nodes with the IDs
/// `expected`.
async fn wait_for_voters(handle: &ConsensusHandle, expected: &[u64]) {
    let expected: BTreeSet<NodeId> = expected.iter().copied().map(NodeId).collect();
    eventually(&format!("the voters {expected:?}"), || {
        let voters = handle.state().voters.clone();
        // `sets` lists voter sets, the newest last. `current` counts those of the current membership, which is 1 unless
        // Raft is in a joint configuration.
        (voters.sets.last() == Some(&expected) && voters.current == 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_node_joins_once_added() {
    let cluster = cluster(3).await;
    let mut node = TestNode::new("n4");
    let mut fourth = node.start(&cluster.members);
    fourth.wait_for_reason("pgctl member add n4").await;

    let node_id = cluster.handles[1]
        .add_member(request("add n4"), announced(&node))
        .await
        .expect("added");
    assert_eq!(node_id, NodeId(4));
    let handle = fourth.handle().await;
    assert_eq!(handle.node_id(), NodeId(4));
    wait_for_voters(&cluster.handles[0], &[1, 2, 3, 4]).await;
    wait_for_voters(&handle, &[1, 2, 3, 4]).await;
    propose_note(&handle, "from the new one").await;
    wait_for_note(&cluster.handles[0], "from the new one").await;
    let recorded_member = handle.state().members[&NodeId(4)].clone();
    assert_eq!(
        recorded_member,
        node.member(),
        "the new member has announced its addresses"
    );
    assert_eq!(
        cluster.handles[2]
            .add_member(request("add n4"), announced(&node))
            .await,
        Ok(NodeId(4)),
        "a repeated request must return the same node ID"
    );

    // Like any other member, the new node survives a restart.
    fourth.kill().await;
    let fourth = node.start(&cluster.members);
    wait_for_note(&fourth.handle().await, "from the new one").await;
    fourth.kill().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_second_agent_with_same_name() {
    let cluster = cluster(3).await;
    let mut duplicate = TestNode::new("n2");
    // With the regular member list, the duplicate finds another agent at the address for its name.
    let mut agent = duplicate.start(&cluster.members);
    agent
        .wait_for_reason("another agent is running as node \"n2\"")
        .await;
    agent.kill().await;
    // Now it lists its own address, which no other node knows, as a seed.
    duplicate.wipe();
    let mut seeds = cluster.members.clone();
    seeds[1].peer = duplicate.address.to_string();
    let mut agent = duplicate.start(&seeds);
    agent.wait_for_reason("node names must be unique").await;
    assert!(!agent.has_started());
    assert_eq!(
        cluster.handles[0]
            .state()
            .member_named("n2")
            .map(|(number, _)| number),
        Some(NodeId(2))
    );
    agent.kill().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_node_rejoins_with_new_id() {
    let mut cluster = cluster(3).await;
    let leader_id = cluster.leader().await.node_id();
    // Wipe a follower first, and then the Raft leader. They rejoin with the next unused IDs, 4 and 5.
    let follower_index = if leader_id == NodeId(1) { 1 } else { 0 };
    let leader_index = usize::try_from(leader_id.0 - 1).expect("small");
    let mut expected_voters: Vec<u64> = vec![1, 2, 3];
    for (index, new_id) in [(follower_index, 4), (leader_index, 5)] {
        let old_id = cluster.handles[index].node_id();
        let agent = cluster.agents.remove(index);
        agent.kill().await;
        cluster.nodes[index].wipe();
        let agent = cluster.nodes[index].start(&cluster.members);
        let handle = agent.handle().await;
        assert_eq!(handle.node_id(), NodeId(new_id));
        cluster.agents.insert(index, agent);
        cluster.handles[index] = handle;
        expected_voters.retain(|number| *number != old_id.0);
        expected_voters.push(new_id);
        for handle in &cluster.handles {
            wait_for_voters(handle, &expected_voters).await;
        }
        let state = cluster.handles[index].state();
        assert!(!state.members.contains_key(&old_id));
        assert_eq!(
            state
                .member_named(&cluster.nodes[index].name)
                .map(|(number, _)| number),
            Some(NodeId(new_id))
        );
        propose_note(&cluster.handles[index], &format!("back as {new_id}")).await;
    }
    for handle in &cluster.handles {
        wait_for_note(handle, "back as 5").await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removes_any_member_except_the_last() {
    let mut cluster = cluster(3).await;
    let leader_id = cluster.leader().await.node_id();
    let leader_index = usize::try_from(leader_id.0 - 1).expect("small");
    // A leader that is asked to remove itself transfers leadership first.
    cluster.handles[leader_index]
        .remove_member(request("remove leader"), leader_id)
        .await
        .expect("removed");
    cluster.agents.remove(leader_index).kill().await;
    cluster.handles.remove(leader_index);
    let rest: Vec<u64> = cluster.handles.iter().map(|handle| handle.node_id().0).collect();
    wait_for_voters(&cluster.handles[0], &rest).await;
    assert_eq!(
        cluster.handles[1]
            .remove_member(request("remove leader"), leader_id)
            .await,
        Ok(()),
        "a repeated request must succeed"
    );

    // Remove one of the two remaining members. The last one must then be refused.
    let removed = cluster.handles[1].node_id();
    cluster.handles[1]
        .remove_member(request("remove second"), removed)
        .await
        .expect("removed");
    wait_for_voters(&cluster.handles[0], &rest[..1]).await;
    let last = cluster.handles[0].node_id();
    let refused = cluster.handles[0]
        .remove_member(request("remove last"), last)
        .await;
    assert!(
        matches!(&refused, Err(ProposeError::Rejected(Rejected::Conflict { id, .. })) if id == "last-member"),
        "{refused:?}"
    );
    propose_note(&cluster.handles[0], "alone").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_does_not_disrupt_cluster() {
    let mut cluster = cluster(3).await;
    let leader_id = cluster.leader().await.node_id();
    // Stop a follower, and remove it while it is down. Then restart it with its old state.
    let index = if leader_id == NodeId(3) { 1 } else { 2 };
    let removed = cluster.handles[index].node_id();
    cluster.agents.remove(index).kill().await;
    cluster.handles.remove(index);
    cluster.handles[0]
        .remove_member(request("remove"), removed)
        .await
        .expect("removed");
    let leader_before = cluster.leader().await.node_id();
    let removed_agent = cluster.nodes[index].start(&cluster.members);
    let handle = removed_agent.handle().await;
    // Give the removed node time to start many elections.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!handle.leads());
    assert_eq!(cluster.leader().await.node_id(), leader_before);
    propose_note(&cluster.handles[0], "undisturbed").await;
    // The node must learn of its removal and store it, so that it still knows when all other nodes are down.
    let knows_of_removal =
        |handle: &ConsensusHandle| (handle.membership() == Membership::Removed).then_some(());
    eventually("the node knows of its removal", || knows_of_removal(&handle)).await;
    let marker = cluster.nodes[index].state_dir().join("removed");
    eventually("the removal is on disk", || marker.exists().then_some(())).await;
    removed_agent.kill().await;
    for agent in cluster.agents.drain(..) {
        agent.kill().await;
    }
    let alone = cluster.nodes[index].start(&cluster.members);
    let handle = alone.handle().await;
    eventually("the node remembers its removal", || knows_of_removal(&handle)).await;
    alone.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_node_down_the_leader_leaves_but_the_majority_stays() {
    let mut cluster = cluster(4).await;
    let leader_id = cluster.leader().await.node_id();
    // Stop the follower with the highest ID. Among equally current voters, the leaving leader would choose it as its
    // successor, so this checks that a node that is down is passed over.
    let down = if leader_id == NodeId(4) { 2 } else { 3 };
    cluster.agents.remove(down).kill().await;
    let down = cluster.handles.remove(down).node_id();
    let rest: Vec<_> = cluster
        .handles
        .iter()
        .filter(|it| it.node_id() != leader_id)
        .collect();
    rest[0]
        .remove_member(request("leader"), leader_id)
        .await
        .expect("removed");
    // Three members remain, one of them down. Removing a running one would leave no majority.
    let refused = rest[0].remove_member(request("third"), rest[1].node_id()).await;
    assert!(
        matches!(&refused, Err(ProposeError::Rejected(Rejected::Conflict { id, .. })) if id == "majority-needed"),
        "{refused:?}"
    );
    rest[0]
        .remove_member(request("down"), down)
        .await
        .expect("removed");
    wait_for_voters(rest[0], &[rest[0].node_id().0, rest[1].node_id().0]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_node_receives_snapshot() {
    let mut cluster = cluster(3).await;
    let leader_id = cluster.leader().await.node_id();
    // Stop a follower, so that it falls behind.
    let index = if leader_id == NodeId(3) { 1 } else { 2 };
    cluster.agents.remove(index).kill().await;
    let lagging = cluster.handles.remove(index);
    let leader = cluster.leader().await.clone();
    // Write enough entries to trigger a snapshot, concurrently so that they share disk writes.
    let writes = (0..3_000).map(|number| {
        let leader = leader.clone();
        async move {
            leader
                .propose(note(&format!("{number}")), Duration::from_secs(60))
                .await
                .expect("committed")
        }
    });
    futures::future::join_all(writes).await;
    propose_note(&leader, "the last").await;
    let snapshot = cluster.nodes[usize::try_from(leader.node_id().0 - 1).expect("small")]
        .state_dir()
        .join("raft.snapshot");
    eventually("a snapshot on disk", || snapshot.exists().then_some(())).await;
    assert!(lagging.applied_index() < 1_000);

    let agent = cluster.nodes[index].start(&cluster.members);
    let handle = agent.handle().await;
    wait_for_note(&handle, "the last").await;
    eventually("the same state", || {
        (*handle.state() == *leader.state()).then_some(())
    })
    .await;
    assert!(
        cluster.nodes[index].state_dir().join("raft.snapshot").exists(),
        "the lagging node must receive a snapshot"
    );
    agent.kill().await;
    // The node also restarts from that snapshot.
    let agent = cluster.nodes[index].start(&cluster.members);
    wait_for_note(&agent.handle().await, "the last").await;
    agent.kill().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn different_member_lists_prevent_bootstrap() {
    let mut nodes = [TestNode::new("n1"), TestNode::new("n2")];
    let members: Vec<InitialMember> = nodes.iter().map(TestNode::initial_member).collect();
    let mut other = members.clone();
    other.push(InitialMember {
        name: "n3".into(),
        peer: "127.0.0.1:1".into(),
        witness: true,
    });
    let mut first = nodes[0].start(&members);
    let second = nodes[1].start(&other);
    first.wait_for_reason("different member list").await;
    let reasons = first.waiting_for.borrow().join("\n");
    assert!(
        reasons.contains("n3=127.0.0.1:1 (witness)") && reasons.contains(&nodes[1].address.to_string()),
        "{reasons}"
    );
    assert!(!first.has_started() && !second.has_started());
    first.kill().await;
    second.kill().await;
    assert!(!nodes[0].state_dir().join(agent_consensus::IDENTITY_FILE).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn never_joins_another_cluster() {
    let cluster = cluster(1).await;
    let mut node = TestNode::new("n2");
    let mut config = node.config(&[cluster.members[0].clone(), node.initial_member()]);
    config.cluster_name = "other".to_owned();
    let mut agent = node.start_with(config);
    agent.wait_for_reason("cluster \"testing\", not \"other\"").await;
    assert!(!agent.has_started());
    agent.kill().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unlisted_node_does_not_bootstrap() {
    let mut nodes = [TestNode::new("n1"), TestNode::new("n2")];
    let listed = vec![nodes[0].initial_member()];
    let mut outsider = nodes[1].start(&listed);
    outsider.wait_for_reason("does not respond").await;
    let listed_agent = nodes[0].start(&listed);
    listed_agent.handle().await;
    outsider.wait_for_reason("pgctl member add n2").await;
    assert!(!outsider.has_started());
    outsider.kill().await;
    listed_agent.kill().await;
}
