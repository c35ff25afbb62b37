//! Resolves a fault's target role to a node.

use super::schedule::TargetRole;
use lab::Cluster;
use std::time::Duration;
use tokio::time::timeout;

/// The timeout for `pgctl status`.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the name of a node that currently has the role. If the role cannot be determined, `pick` selects a data
/// node.
pub async fn resolve(cluster: &Cluster, role: TargetRole, pick: u64) -> String {
    let pick_from = |names: Vec<&str>| names[(pick % names.len() as u64) as usize].to_owned();
    let data_nodes = || cluster.data_nodes().map(lab::Node::name).collect::<Vec<&str>>();
    match role {
        TargetRole::Primary => cluster
            .primary()
            .await
            .unwrap_or_else(|_| pick_from(data_nodes())),
        TargetRole::Standby => {
            let primary = cluster.primary().await.unwrap_or_default();
            pick_from(data_nodes().into_iter().filter(|name| *name != primary).collect())
        }
        TargetRole::RaftLeader => raft_leader(cluster)
            .await
            .filter(|leader| cluster.nodes().iter().any(|node| node.name() == leader))
            .unwrap_or_else(|| pick_from(data_nodes())),
        TargetRole::Any => pick_from(cluster.nodes().iter().map(lab::Node::name).collect()),
    }
}

/// Returns the Raft leader's name, if it can be determined.
pub async fn raft_leader(cluster: &Cluster) -> Option<String> {
    Some(status(cluster).await?["raft_leader"].as_str()?.to_owned())
}

/// Returns the output of `pgctl status -o json`, or `None` if the command fails or times out.
pub async fn status(cluster: &Cluster) -> Option<serde_json::Value> {
    let result = timeout(STATUS_TIMEOUT, cluster.pgctl_ok(&["status", "-o", "json"])).await;
    serde_json::from_str(&result.ok()?.ok()?).ok()
}
