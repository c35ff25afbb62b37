//! Suggests ports for the new cluster. The default, 5433, is often taken: Debian's packages create a server there.

use crate::new_cluster::node_file::with_port_offset;
use agent_core::cluster::ClusterState;
use agent_core::ids::NodeId;
use futures::future::join_all;
use std::time::Duration;
use tokio::net::TcpStream;

const MAX_OFFSET: u16 = 10;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the smallest offset at which no member accepts a connection on a port that the upgrade would use. Listeners
/// on a loopback address are seen only on the `local` node.
pub(crate) async fn first_unused(state: &ClusterState, local: NodeId) -> Option<u16> {
    let is_listening = async |address: String| {
        matches!(
            tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await,
            Ok(Ok(_))
        )
    };
    for offset in 1..=MAX_OFFSET {
        let mut probes = Vec::new();
        for (node, member) in &state.members {
            let shifts = [
                (&member.peer, 1),
                (&member.http, 1),
                (&member.postgres, 1),
                (&member.postgres, 2),
            ];
            for (address, times) in shifts {
                if address.is_empty() {
                    continue;
                }
                let address = with_port_offset(address, offset * times).ok()?;
                if *node == local {
                    probes.push(is_listening(format!("127.0.0.1:{}", address.rsplit_once(':')?.1)));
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
