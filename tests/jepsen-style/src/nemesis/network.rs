//! Injects network faults into a test cluster: partitions, packet loss, delays and bandwidth limits.
//!
//! The nemesis (the fault injector) calls this for the faults of the `Partition` family, and later heals the whole
//! network at once.

use super::fault::Fault;
use anyhow::{Result, bail};
use lab::{Cluster, NetworkEndpoint, Shape};

/// Injects a network fault that targets `node`. The random number `pick` selects a second node or the fault's severity.
/// Returns a description of the affected nodes.
pub fn inject(cluster: &Cluster, fault: Fault, node: &str, pick: u64) -> Result<String> {
    let names: Vec<&str> = cluster.nodes().iter().map(lab::Node::name).collect();
    let others: Vec<&str> = names.iter().copied().filter(|name| *name != node).collect();
    let other = others[(pick % others.len() as u64) as usize];
    let endpoint = || cluster.node(node).host().endpoint();
    match fault {
        // Flapping starts as an isolation. The caller then reconnects and isolates the node repeatedly.
        Fault::Isolate | Fault::Flapping => cluster.isolate(node)?,
        Fault::IsolatePeers => cluster.isolate_from_peers(node)?,
        Fault::Outage => {
            names
                .iter()
                .try_for_each(|name| cluster.isolate_from_peers(name))?;
            return Ok("all nodes".to_owned());
        }
        // Muting drops the node's outgoing packets, and deafening drops its incoming packets.
        Fault::Mute => cluster.mute(node)?,
        Fault::Deafen => cluster.deafen(node)?,
        Fault::OneWay => {
            cluster.cut_one_way(other, node)?;
            return Ok(format!("{node} receives nothing from {other}"));
        }
        Fault::Pair => {
            cluster.cut(node, other)?;
            return Ok(format!("{node} and {other}"));
        }
        Fault::Halves => {
            // Cut off the largest possible minority: the target node, and consecutive other nodes from a random start.
            let minority_size = (names.len() - 1) / 2;
            let rotated = others.iter().cycle().skip((pick % others.len() as u64) as usize);
            let mut minority_nodes: Vec<&str> = vec![node];
            minority_nodes.extend(rotated.take(minority_size.saturating_sub(1)));
            for a in &minority_nodes {
                for b in names.iter().filter(|name| !minority_nodes.contains(name)) {
                    cluster.cut(a, b)?;
                }
            }
            return Ok(format!("{} | the others", minority_nodes.join(", ")));
        }
        // Arrange the nodes in a ring, and let each one reach only its two neighbors.
        Fault::Ring => {
            for (i, a) in names.iter().enumerate() {
                for (j, b) in names.iter().enumerate().skip(i + 1) {
                    let adjacent = j - i == 1 || j - i == names.len() - 1;
                    if !adjacent {
                        cluster.cut(a, b)?;
                    }
                }
            }
            return Ok("all nodes".to_owned());
        }
        Fault::Loss => {
            // Drop 10 to 40 percent of the packets in each direction.
            let percent = 10 + (pick % 31) as u8;
            let network = cluster.lab().network()?;
            network.drop_randomly(endpoint()?, NetworkEndpoint::Any, percent)?;
            network.drop_randomly(NetworkEndpoint::Any, endpoint()?, percent)?;
            return Ok(format!("{node}, {percent} %"));
        }
        Fault::SlowLink => cluster
            .lab()
            .network()?
            .shape(&endpoint()?, Shape::Rate { kbit: 1_000 })?,
        // Throttle the datagrams to the node, so that the replies to its lease renewals queue up and arrive late.
        Fault::LateReplies => cluster
            .lab()
            .network()?
            .shape(&endpoint()?, Shape::Datagrams { bytes: 150 })?,
        Fault::Delay => {
            // Delay packets by 20 to 219 ms.
            let ms = 20 + (pick % 200) as u32;
            cluster
                .lab()
                .network()?
                .shape(&endpoint()?, Shape::Delay { ms })?;
            return Ok(format!("{node}, {ms} ms"));
        }
        _ => bail!("{} is not a network fault", fault.name()),
    }
    Ok(node.to_owned())
}
