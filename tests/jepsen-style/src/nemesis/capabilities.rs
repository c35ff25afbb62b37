//! Detects which faults this machine and cluster support.

use super::disk::Disks;
use lab::Cluster;

/// The features that faults depend on.
#[derive(Clone, Debug)]
pub struct Capabilities {
    /// Each node has its own network namespace.
    pub network: bool,
    /// The kernel can delay packets.
    pub netem: bool,
    /// Each node has its own disk.
    pub disks: bool,
    /// The disks can be stalled.
    pub stallable_disks: bool,
    /// Agents have wall clocks that can be shifted.
    pub clocks: bool,
    /// The agents run guards: separate processes that kill the server when its lease expires.
    pub guards: bool,
    /// The number of nodes, including witnesses.
    pub nodes: usize,
    pub data_nodes: usize,
    /// The synchronous mode: `quorum`, `strict` or `async`.
    pub mode: String,
}

impl Capabilities {
    /// Inspects a running cluster.
    pub fn detect(cluster: &Cluster, disks: &Disks, clocks: bool, mode: &str) -> Capabilities {
        let network = cluster.lab().network().ok();
        let guards = cluster
            .nodes()
            .iter()
            .any(|node| !super::process::guards(node).is_empty());
        Capabilities {
            network: network.is_some(),
            netem: network.is_some_and(lab::Network::can_delay),
            disks: disks.is_enabled(),
            stallable_disks: disks.can_stall(),
            clocks,
            guards,
            nodes: cluster.nodes().len(),
            data_nodes: cluster.data_nodes().count(),
            mode: mode.to_owned(),
        }
    }
}
