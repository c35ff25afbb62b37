//! Resolves a fault's target role to a node.

use super::schedule::Whom;
use lab::Cluster;
use std::time::Duration;
use tokio::time::timeout;

/// The timeout for `pgctl status`.
const LOOK: Duration = Duration::from_secs(5);

/// Returns the name of a node that currently has the role. If the role cannot be determined, `pick` selects a data
/// node.
pub async fn resolve(cluster: &Cluster, whom: Whom, pick: u64) -> String {
    let of = |names: Vec<&str>| names[(pick % names.len() as u64) as usize].to_owned();
    let data = || cluster.data_nodes().map(lab::Node::name).collect::<Vec<&str>>();
    match whom {
        Whom::Primary => cluster.primary().await.unwrap_or_else(|_| of(data())),
        Whom::Standby => {
            let primary = cluster.primary().await.unwrap_or_default();
            of(data().into_iter().filter(|name| *name != primary).collect())
        }
        Whom::RaftLeader => raft_leader(cluster)
            .await
            .filter(|leader| cluster.nodes().iter().any(|node| node.name() == leader))
            .unwrap_or_else(|| of(data())),
        Whom::Any => of(cluster.nodes().iter().map(lab::Node::name).collect()),
    }
}

/// Returns the Raft leader's name, if it can be determined.
pub async fn raft_leader(cluster: &Cluster) -> Option<String> {
    let asked = timeout(LOOK, cluster.pgctl_ok(&["status", "-o", "json"])).await;
    let status: serde_json::Value = serde_json::from_str(&asked.ok()?.ok()?).ok()?;
    Some(status["raft_leader"].as_str()?.to_owned())
}
