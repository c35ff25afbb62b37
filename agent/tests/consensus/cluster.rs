//! Tests a Raft group of one or three nodes over loopback: bootstrap, leader loss, restarts, and the durability of
//! acknowledged entries.
//!
//! The tests write "notes": log entries that only append an arbitrary text to the cluster's event log.

use crate::support::*;
use agent_consensus::{ConsensusHandle, RaftHealth};
use agent_core::cluster::{Applied, Command, Settings};
use agent_core::ids::{NodeId, RequestId};
use agent_core::time::WallTime;
use agent_core::timing::TimingProfile;
use agent_ports::{Consensus, ProposeError};
use std::collections::BTreeSet;
use std::time::Duration;
use test_support::eventually;

fn test_nodes<const N: usize>() -> [TestNode; N] {
    std::array::from_fn(|number| TestNode::new(&format!("n{}", number + 1)))
}

fn initial_members(nodes: &[TestNode]) -> Vec<agent_consensus::InitialMember> {
    nodes.iter().map(TestNode::initial_member).collect()
}

async fn wait_for_handles(agents: &[Agent]) -> Vec<ConsensusHandle> {
    let mut handles = Vec::new();
    for agent in agents {
        handles.push(agent.handle().await);
    }
    handles
}

async fn wait_for_bootstrap(handle: &ConsensusHandle) -> String {
    eventually("a bootstrapped cluster", || {
        Some(handle.state().cluster_id.clone()).filter(|id| !id.is_empty())
    })
    .await
}

fn refs(handles: &[ConsensusHandle]) -> Vec<&ConsensusHandle> {
    handles.iter().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_stays_leader_while_idle() {
    let mut nodes = test_nodes::<1>();
    let members = initial_members(&nodes);
    let agent = nodes[0].start(&members);
    let handle = agent.handle().await;
    wait_for_bootstrap(&handle).await;
    eventually("the only voter to become the leader", || {
        handle.leads().then_some(())
    })
    .await;
    // There are no followers to reply, so just wait for longer than any leader lease.
    let until = std::time::Instant::now() + Duration::from_secs(3);
    while std::time::Instant::now() < until {
        assert!(handle.leads(), "the only voter lost its leadership");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstraps_one_cluster_in_any_start_order() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
        let mut nodes = test_nodes::<3>();
        let members = initial_members(&nodes);
        let mut agents: Vec<(usize, Agent)> = Vec::new();
        for index in order {
            agents.push((index, nodes[index].start(&members)));
            if agents.len() < 3 {
                agents
                    .last_mut()
                    .expect("just pushed")
                    .1
                    .wait_for_reason("does not respond")
                    .await;
            }
        }
        agents.sort_by_key(|(index, _)| *index);
        let agents: Vec<Agent> = agents.into_iter().map(|(_, agent)| agent).collect();
        let handles = wait_for_handles(&agents).await;
        let mut ids = BTreeSet::new();
        for (index, handle) in handles.iter().enumerate() {
            ids.insert(wait_for_bootstrap(handle).await);
            assert_eq!(
                handle.node_id(),
                NodeId(index as u64 + 1),
                "node IDs are assigned in name order"
            );
        }
        assert_eq!(ids.len(), 1);
        let state = handles[0].state();
        assert_eq!(state.members.len(), 3);
        assert_eq!(state.next_node, 4);
        assert_eq!(state.secrets.replication_password.expose().len(), 64);
        assert_eq!(
            state.voters.all().len(),
            3,
            "the nodes that renew the primary's lease must be Raft's voters"
        );
        for agent in agents {
            agent.kill().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstraps_single_node_cluster() {
    let mut nodes = test_nodes::<1>();
    let members = initial_members(&nodes);
    let agent = nodes[0].start(&members);
    let handle = agent.handle().await;
    wait_for_bootstrap(&handle).await;
    propose_note(&handle, "alone").await;
    agent.kill().await;
    let agent = nodes[0].start(&members);
    wait_for_note(&agent.handle().await, "alone").await;
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_bootstrap_resumes_with_same_cluster_id() {
    let mut nodes = test_nodes::<3>();
    let members = initial_members(&nodes);
    // The bootstrapping node starts once it reaches both others. After a varying delay, one of those is killed, and
    // then that node itself.
    for delay in [0, 5, 20, 60, 150, 400] {
        for node in &nodes {
            if node.state_dir().exists() {
                node.wipe();
            }
        }
        let second = nodes[1].start(&members);
        let third = nodes[2].start(&members);
        let first = nodes[0].start(&members);
        let identity_file = nodes[0].state_dir().join(agent_consensus::IDENTITY_FILE);
        eventually("the identity file of the bootstrapping node", || {
            identity_file.exists().then_some(())
        })
        .await;
        tokio::time::sleep(Duration::from_millis(delay)).await;
        third.kill().await;
        first.kill().await;
        let identity = std::fs::read_to_string(&identity_file).expect("identity");

        let third = nodes[2].start(&members);
        let first = nodes[0].start(&members);
        let agents = [first, second, third];
        let handles = wait_for_handles(&agents).await;
        for handle in &handles {
            let id = wait_for_bootstrap(handle).await;
            assert!(
                identity.contains(&id),
                "killed after {delay} ms: {id} is not in {identity}"
            );
        }
        propose_note(&handles[0], "whole").await;
        for handle in &handles {
            wait_for_note(handle, "whole").await;
        }
        for agent in agents {
            agent.kill().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn proposals_are_forwarded_to_the_leader() {
    let mut nodes = test_nodes::<3>();
    let members = initial_members(&nodes);
    let agents: Vec<Agent> = nodes.iter_mut().map(|node| node.start(&members)).collect();
    let handles = wait_for_handles(&agents).await;
    wait_for_bootstrap(&handles[2]).await;
    for (index, handle) in handles.iter().enumerate() {
        let text = format!("from {index}");
        propose_note(handle, &text).await;
        for other in &handles {
            wait_for_note(other, &text).await;
        }
        // A rejection by the state machine is returned unchanged.
        let invalid = Command::ChangeSettings {
            request: RequestId(format!("bad {index}")),
            settings: Box::new(Settings {
                sync_standbys: 99,
                ..Settings::default()
            }),
            at: WallTime(0),
            by: String::new(),
        };
        let refused = handle.propose(invalid, Duration::from_secs(20)).await;
        assert!(matches!(refused, Err(ProposeError::Rejected(_))), "{refused:?}");
    }
    // The same request sent to two nodes is applied once.
    let pause = |reason: &str| Command::Pause {
        request: RequestId("pause".into()),
        reason: reason.to_owned(),
        at: WallTime(0),
        until: None,
    };
    let first = handles[0].propose(pause("first"), Duration::from_secs(20)).await;
    let second = handles[1].propose(pause("second"), Duration::from_secs(20)).await;
    assert_eq!(first, Ok(Applied::Done));
    assert_eq!(second, first);
    let reason = eventually("the pause", || handles[1].state().pause.clone())
        .await
        .reason;
    assert_eq!(reason, "first");
    for agent in agents {
        agent.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_entries_survive_leader_and_total_loss() {
    let mut nodes = test_nodes::<3>();
    let members = initial_members(&nodes);
    let mut agents: Vec<Option<Agent>> = nodes.iter_mut().map(|node| Some(node.start(&members))).collect();
    let mut acknowledged = Vec::new();
    for round in 0..3 {
        let mut handles = Vec::new();
        for agent in agents.iter().flatten() {
            handles.push(agent.handle().await);
        }
        let old_leader = leader(&refs(&handles)).await.clone();
        let text = format!("before {round}");
        propose_note(&old_leader, &text).await;
        acknowledged.push(text);
        let index = usize::try_from(old_leader.node_id().0 - 1).expect("fits in usize");
        agents[index].take().expect("running").kill().await;
        // The other two nodes continue without the leader.
        let rest: Vec<_> = handles
            .iter()
            .filter(|handle| handle.node_id() != old_leader.node_id())
            .collect();
        let text = format!("during {round}");
        propose_note(rest[0], &text).await;
        assert_ne!(leader(&rest).await.node_id(), old_leader.node_id());
        acknowledged.push(text);
        agents[index] = Some(nodes[index].start(&members));
        let restarted = agents[index].as_ref().expect("started").handle().await;
        for text in &acknowledged {
            wait_for_note(&restarted, text).await;
        }
    }
    // Kill all nodes at once. After a restart, each must still have every acknowledged entry.
    for agent in &mut agents {
        agent.take().expect("running").kill().await;
    }
    let agents: Vec<Agent> = nodes.iter_mut().map(|node| node.start(&members)).collect();
    for handle in wait_for_handles(&agents).await {
        for text in &acknowledged {
            wait_for_note(&handle, text).await;
        }
    }
    for agent in agents {
        agent.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn minority_rejects_proposals_within_deadline() {
    let mut nodes = test_nodes::<3>();
    let members = initial_members(&nodes);
    let mut agents: Vec<Agent> = nodes.iter_mut().map(|node| node.start(&members)).collect();
    let handles = wait_for_handles(&agents).await;
    wait_for_bootstrap(&handles[0]).await;
    propose_note(&handles[0], "together").await;
    let survivor = agents.remove(0);
    for agent in agents {
        agent.kill().await;
    }
    let handle = survivor.handle().await;
    eventually("the leadership to lapse", || (!handle.leads()).then_some(())).await;
    let refused = handle.propose(note("alone"), Duration::from_millis(700)).await;
    assert!(
        matches!(
            refused,
            Err(ProposeError::NoLeader { .. } | ProposeError::Unknown { .. })
        ),
        "{refused:?}"
    );
    assert!(!notes(&handle).contains(&"alone".to_owned()));
    survivor.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_raft_reports_and_rejects_proposals() {
    let mut nodes = test_nodes::<1>();
    let members = initial_members(&nodes);
    let agent = nodes[0].start(&members);
    let handle = agent.handle().await;
    wait_for_bootstrap(&handle).await;
    let mut health = handle.health();
    assert_eq!(*health.borrow(), RaftHealth::Running);
    handle.shutdown().await;
    tokio::time::timeout(
        TIMEOUT,
        health.wait_for(|now| matches!(now, RaftHealth::Stopped { .. })),
    )
    .await
    .expect("in time")
    .expect("reported");
    assert!(!handle.leads());
    let refused = handle.propose(note("late"), Duration::from_secs(5)).await;
    assert!(
        matches!(refused, Err(ProposeError::Stopped { .. })),
        "{refused:?}"
    );
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_shutdown_transfers_leadership() {
    let mut nodes = test_nodes::<3>();
    let members = initial_members(&nodes);
    let agents: Vec<Agent> = nodes.iter_mut().map(|node| node.start(&members)).collect();
    let handles = wait_for_handles(&agents).await;
    wait_for_bootstrap(&handles[0]).await;
    let old_leader = leader(&refs(&handles)).await.clone();
    propose_note(&old_leader, "settled").await;
    for handle in &handles {
        wait_for_note(handle, "settled").await;
    }
    old_leader.transfer_leadership().await;
    let next = eventually("another leader", || {
        handles
            .iter()
            .find(|handle| handle.leads() && handle.node_id() != old_leader.node_id())
    })
    .await;
    // The old leader learns of the change with the next message.
    eventually("the old leader to step down", || {
        (!old_leader.leads()).then_some(())
    })
    .await;
    propose_note(next, "after").await;
    for agent in agents {
        agent.kill().await;
    }
}

/// Switches a cluster of `N` nodes to the WAN timing profile, which makes each node restart Raft, and checks that no
/// entry written meanwhile is lost.
async fn change_timing_under_writes<const N: usize>() {
    let mut nodes = test_nodes::<N>();
    let members = initial_members(&nodes);
    let start = |node: &mut TestNode| {
        let mut config = node.config(&members);
        config.timing = None;
        node.start_with(config)
    };
    let agents: Vec<Agent> = nodes.iter_mut().map(start).collect();
    let handles = wait_for_handles(&agents).await;
    wait_for_bootstrap(&handles[0]).await;
    let change = Command::ChangeSettings {
        request: RequestId("wan".to_owned()),
        settings: Box::new(Settings {
            timing: TimingProfile::Wan.timing(),
            ..handles[0].state().settings.clone()
        }),
        at: WallTime(0),
        by: String::new(),
    };
    handles[0]
        .propose(change, Duration::from_secs(20))
        .await
        .expect("committed");
    // Keep writing for longer than any node waits before it restarts Raft.
    let mut written = Vec::new();
    for (number, handle) in (0..70).zip(handles.iter().cycle()) {
        let text = format!("note {number}");
        propose_note(handle, &text).await;
        written.push(text);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for handle in &handles {
        wait_for_note(handle, "note 69").await;
        let mut applied_notes = notes(handle);
        applied_notes.dedup();
        assert_eq!(applied_notes, written);
        assert!(!matches!(*handle.health().borrow(), RaftHealth::Stopped { .. }));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_timing_loses_no_entry() {
    tokio::join!(
        change_timing_under_writes::<1>(),
        change_timing_under_writes::<3>()
    );
}
