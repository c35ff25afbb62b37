//! Tests a Raft group whose agents use different versions of openraft: those of 0.3.0 and of the current build.

use super::{
    force_failover, released_bin_dir, replace_agent, start_released_cluster, status, wait_until_agents_agree,
};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use lab::{Cluster, Lab, wait_until};
use proto::peer;
use proto::peer::peer_client::PeerClient;
use std::fs;
use std::path::Path;
use tonic::transport::Channel;

/// More log entries than an agent keeps without taking a snapshot.
const FILLER_ENTRIES: u32 = 2_100;

/// The peer port of one agent.
#[derive(Clone)]
struct Peer {
    client: PeerClient<Channel>,
    route: peer::Route,
}

impl Peer {
    async fn connect(cluster: &Cluster, name: &str) -> Result<Peer> {
        let secret = cluster.secret.as_deref().context("the cluster has no secret")?;
        let trust = trust::Trust {
            credentials: Some(trust::Credentials::open(secret, trust::Principal::Agent)?.into()),
            plaintext: false,
        };
        let address = cluster.node(name).peer_address();
        let mut client = PeerClient::new(trust::Connector::new(trust).connect_to(address).await?);
        let identity = client.hello(peer::HelloRequest::default()).await?.into_inner();
        let route = peer::Route {
            cluster_id: identity.cluster_id,
            to: identity.node_id,
            ..peer::Route::default()
        };
        Ok(Peer { client, route })
    }

    /// Returns the agent's vote and last log entry. A pre-vote changes nothing.
    async fn raft_state(&mut self) -> Result<peer::VoteReply> {
        let request = peer::VoteRequest {
            route: Some(self.route.clone()),
            vote: Some(peer::Vote::default()),
            ..peer::VoteRequest::default()
        };
        Ok(self.client.pre_vote(request).await?.into_inner())
    }

    /// Adds an event to the replicated state. The agent must be the Raft leader.
    async fn note(mut self, text: String) -> Result<()> {
        let command = serde_json::json!({ "do": "note", "kind": "test", "text": text, "at": 1 });
        let request = peer::ForwardRequest {
            route: Some(self.route),
            deadline_ms: 10_000,
            change: Some(peer::forward_request::Change::Command(
                command.to_string().into_bytes(),
            )),
        };
        let outcome = self.client.forward(request).await?.into_inner().outcome;
        ensure!(
            matches!(outcome, Some(peer::forward_reply::Outcome::Applied(_))),
            "{outcome:?}"
        );
        Ok(())
    }
}

/// Transfers the Raft leadership to `name`.
async fn make_leader(cluster: &Cluster, name: &str) -> Result<()> {
    wait_until("the chosen node is the Raft leader", RECOVERY_TIMEOUT, || async {
        let mut agent = Peer::connect(cluster, name).await?;
        let state = agent.raft_state().await?;
        let vote = state
            .vote
            .filter(|vote| vote.committed)
            .context("an election is in progress")?;
        if vote.node != agent.route.to {
            let request = peer::TransferRequest {
                route: Some(agent.route.clone()),
                from_leader: Some(vote),
                last_log: state.last_log,
            };
            agent.client.transfer_leader(request).await?;
        }
        for node in cluster.nodes() {
            ensure_leader(cluster, node.name(), name).await?;
        }
        Ok(())
    })
    .await
}

async fn ensure_leader(cluster: &Cluster, asked: &str, expected: &str) -> Result<()> {
    let leader = status(cluster, asked).await?["raft_leader"].take();
    ensure!(
        leader == expected,
        "{asked} reports {leader} as the Raft leader, not {expected}"
    );
    Ok(())
}

/// Appends entries until every agent has taken a snapshot and has deleted the start of its log.
async fn fill_log(cluster: &Cluster, leader: &str) -> Result<()> {
    const MARKER: &str = "the first filler entry";
    let agent = &Peer::connect(cluster, leader).await?;
    let has_marker = |name: &str| -> Result<bool> {
        let log = fs::read(cluster.node(name).config.node.state_dir.join("raft.log"))?;
        Ok(String::from_utf8_lossy(&log).contains(MARKER))
    };
    agent.clone().note(MARKER.to_owned()).await?;
    wait_until("the log has the marker", RECOVERY_TIMEOUT, || async {
        ensure!(has_marker(leader)?, "the entry is not written yet");
        Ok(())
    })
    .await?;
    stream::iter(0..FILLER_ENTRIES)
        .map(Ok)
        .try_for_each_concurrent(8, |number| {
            wait_until("the entry is committed", RECOVERY_TIMEOUT, move || {
                agent.clone().note(number.to_string())
            })
        })
        .await?;
    wait_until("every log is truncated", RECOVERY_TIMEOUT, || async {
        for node in cluster.nodes() {
            ensure!(!has_marker(node.name())?, "{} has its whole log", node.name());
        }
        Ok(())
    })
    .await
}

/// Restarts the standby `name` without its state directory, with the agent in `bin_dir`. The leader must replace it in
/// the Raft group and send it a snapshot.
async fn rejoin_from_snapshot(
    fixture: &mut Fixture,
    name: &str,
    bin_dir: Option<&Path>,
    leader: &str,
) -> Result<()> {
    make_leader(&fixture.cluster, leader).await?;
    let node = fixture.cluster.node_mut(name);
    node.power_off()?;
    fs::remove_dir_all(&node.config.node.state_dir)?;
    node.pgctl_bin_dir = bin_dir.map(Path::to_owned);
    node.start().await?;
    let cluster = &fixture.cluster;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_until_agents_agree(cluster).await?;
    ensure_leader(cluster, name, leader).await?;
    let snapshot = |name: &str| fs::read(cluster.node(name).config.node.state_dir.join("raft.snapshot"));
    ensure!(
        snapshot(name)? == snapshot(leader)?,
        "the snapshot files of {name} and {leader} differ"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_version_leads_through_snapshot_and_failover() -> Result<()> {
    let Some(released_dir) = released_bin_dir("48344fd7") else {
        return Ok(());
    };
    let lab = Lab::new()?;
    let mut fixture = start_released_cluster(&lab, "mixed", &released_dir).await?;
    // `old` is never upgraded, so the feature level does not rise.
    let old = fixture.first_primary.clone();
    let (new, rejoining) = (fixture.standbys[0].clone(), fixture.standbys[1].clone());
    replace_agent(&mut fixture, &new, None).await?;
    make_leader(&fixture.cluster, &new).await?;
    fill_log(&fixture.cluster, &new).await?;

    // Each version changes the voters, and sends a snapshot to the other version.
    rejoin_from_snapshot(&mut fixture, &rejoining, Some(&released_dir), &new).await?;
    rejoin_from_snapshot(&mut fixture, &rejoining, None, &old).await?;

    // Each version coordinates a failover. The first one makes `old` a standby.
    for leader in [&new, &old] {
        make_leader(&fixture.cluster, leader).await?;
        force_failover(&mut fixture).await?;
        ensure_leader(&fixture.cluster, leader, leader).await?;
    }

    // After the loss of the leader, an election needs the votes of both versions.
    make_leader(&fixture.cluster, &new).await?;
    fixture.cluster.node_mut(&new).power_off()?;
    wait_until("a remaining node commits an entry", RECOVERY_TIMEOUT, || async {
        let leader = status(&fixture.cluster, &old).await?["raft_leader"].take();
        let leader = leader.as_str().filter(|name| *name == old || *name == rejoining);
        let agent = Peer::connect(&fixture.cluster, leader.context("no new leader")?).await?;
        agent.note("after the election".to_owned()).await
    })
    .await?;
    fixture.cluster.node_mut(&new).start().await?;
    fixture.finish().await.map(drop)
}
