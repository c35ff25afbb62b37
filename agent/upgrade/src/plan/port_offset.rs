//! Suggests ports for the new cluster. The default, 5433, is often taken: Debian's packages create a server there.

use crate::new_cluster::node_file::with_port_offset;
use agent_core::cluster::{ClusterState, Member};
use agent_core::ids::NodeId;
use futures::future::join_all;
use std::time::Duration;
use tokio::net::TcpStream;

const MAX_OFFSET: u16 = 10;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the smallest offset at which no member accepts a connection on a port that the upgrade would use. Listeners
/// on a loopback address are seen only on the `local` node.
pub(crate) async fn first_unused(state: &ClusterState, local: NodeId) -> Option<u16> {
    for offset in 1..=MAX_OFFSET {
        let mut probes = Vec::new();
        for (node, member) in &state.members {
            for address in needed_addresses(member, offset)? {
                if *node == local {
                    let (_, port) = address.rsplit_once(':')?;
                    probes.push(is_listening(format!("127.0.0.1:{port}")));
                }
                probes.push(is_listening(address));
            }
        }
        if !join_all(probes).await.contains(&true) {
            return Some(offset);
        }
    }
    None
}

/// Lists the addresses that an upgrade with `offset` needs on `member`. Returns `None` if one would be invalid.
fn needed_addresses(member: &Member, offset: u16) -> Option<Vec<String>> {
    let shifts = [
        (&member.peer, offset),
        (&member.http, offset),
        (&member.postgres, offset),
        // The bypass port, which leads to the old server while its own port is forwarded to the new one.
        (&member.postgres, 2 * offset),
    ];
    shifts
        .into_iter()
        .filter(|(address, _)| !address.is_empty())
        .map(|(address, shift)| with_port_offset(address, shift).ok())
        .collect()
}

async fn is_listening(address: String) -> bool {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connected, Ok(Ok(_)))
}
