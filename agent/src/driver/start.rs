//! Starts the local PostgreSQL server, and completes a pending restart.
//!
//! In a standby cluster, the upstream is `outside`: it is a server of the source cluster, which `following.site`
//! describes.

use super::error::PerformError;
use super::node::{ManagedServer, Node, startup_conf};
use super::restore;
use crate::integrations::HookEvent;
use agent_core::decide::node::Conf;
use std::sync::Arc;

/// Starts the server with `conf`. Does nothing if `conf` has an upstream and the node must stay disconnected.
pub(super) async fn start(node: &Arc<Node>, server: &ManagedServer, conf: Conf) -> Result<(), PerformError> {
    let mut applied = server.operation_lock.lock().await;
    if conf.upstream.is_some() && node.must_stay_disconnected() {
        // Since the decision was made, the node has pledged to receive no more WAL from the old primary. Connecting to
        // an upstream would break that pledge.
        return Ok(());
    }
    applied.conf = None;
    let state = node.consensus.state();
    let mut start_conf = startup_conf(&conf, restore::recovery(node));
    // When the primary restarts in place (a switchover to itself), no other node takes over. WAL written before the
    // next promotion therefore stays in the cluster's timeline history, and the start may lower limits such as
    // `max_connections`.
    start_conf.lowers_limits = state.switchover.as_ref().is_some_and(|running| {
        (running.from, running.to) == (node.id(), node.id()) && running.epoch == state.epoch
    });
    // The configuration cannot be changed before recovery is consistent, and that may need WAL from whichever server of
    // the source cluster is the primary.
    if let Some((first, following)) = conf
        .upstream
        .as_ref()
        .filter(|upstream| upstream.outside)
        .zip(state.following.as_ref())
    {
        let servers = following.site.servers.iter();
        let others = servers.filter(|(host, port)| (host, *port) != (&first.host, first.port));
        start_conf.other_upstreams = others.cloned().collect();
    }
    // If it is this node's turn in a rolling restart, this start counts as its restart.
    let restart = state
        .restart
        .as_ref()
        .filter(|restart| restart.turn == Some(node.id()));
    if let Some(restart) = restart {
        node.lock_state().memory.restarted_for = Some(restart.request.clone());
    }
    let start_result = server.instance.lifecycle().start(&start_conf).await;
    node.lock_state().memory.job_failed_at = start_result.is_err().then(|| node.clock.now());
    start_result?;
    let pid = *server.instance.postmaster().borrow();
    let restarted = node.lock_state().restart.record_start(pid);
    applied.conf = Some(conf).filter(|_| start_conf.other_upstreams.is_empty());
    if restarted {
        node.run_hooks(HookEvent::Restart).await;
    }
    Ok(())
}
