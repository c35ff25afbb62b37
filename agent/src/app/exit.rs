//! The last steps of an agent.

use super::fences;
use crate::driver::node::Node;
use crate::shutdown::{self, release_lease};
use crate::{notify, telemetry};
use agent_consensus::{CloneError, ConsensusHandle};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Hands over the Raft leadership and stops Raft. After a failure, it first releases the lease.
pub(super) async fn shut_down(
    node: &Arc<Node>,
    handle: &ConsensusHandle,
    result: &anyhow::Result<()>,
    tasks: &mut JoinSet<anyhow::Result<()>>,
) {
    // To systemd, an agent that executes itself again keeps running.
    let is_replaced = result
        .as_ref()
        .map_or_else(shutdown::is_restart, |()| shutdown::is_restarting());
    if !is_replaced {
        notify::stopping();
    }
    if let Err(error) = result {
        // An agent that cannot take part in decisions must not keep a lease, nor a writable server.
        if !is_replaced {
            tracing::error!("{error:#}; releasing the lease of this node");
        }
        release_lease(node).await;
        if error.is::<CloneError>() {
            // Otherwise the node loop would start the server again.
            tasks.shutdown().await;
            kill_displaced_server(node);
        }
    } else if let Some(watchdog) = &node.watchdog {
        watchdog.stop();
    }
    handle.transfer_leadership().await;
    telemetry::expect_raft_shutdown();
    handle.shutdown().await;
    fences::leave_kernel_lease(&node.kernel_lease).await;
}

/// Kills the server of an agent that has been displaced by a clone, an agent that runs from a copy of its state
/// directory. Even a standby must not keep running, because it could confirm commits under the node's name.
fn kill_displaced_server(node: &Node) {
    let Some(server) = &node.server else { return };
    let killer = server.instance.killer();
    if let Err(error) = killer.kill(Duration::from_secs(10)) {
        tracing::error!(%error, "could not kill the server of the displaced node");
    }
}
