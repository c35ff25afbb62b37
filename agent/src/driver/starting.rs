//! Starts the local server, and completes a pending restart.

use super::node::{Node, ServerSide, started_conf};
use super::perform::PerformError;
use super::restoring;
use crate::neighbours::Moment;
use agent_core::decide::node::Conf;
use std::sync::Arc;

pub(super) async fn start(node: &Arc<Node>, server: &ServerSide, conf: Conf) -> Result<(), PerformError> {
    let mut hands = server.hands.lock().await;
    if conf.upstream.is_some() && node.has_pledged_to_stay_cut() {
        // The node pledged after the decision was made. Reconnecting to an upstream would break the pledge.
        return Ok(());
    }
    hands.conf = None;
    let state = node.consensus.state();
    let mut starting = started_conf(&conf, restoring::recovery(node));
    // In a restart in place no other node takes over, so WAL written before the next promotion stays in the cluster's
    // timeline history.
    starting.lowers_limits = state.switchover.as_ref().is_some_and(|running| {
        (running.from, running.to) == (node.id(), node.id()) && running.epoch == state.epoch
    });
    // The configuration cannot be changed before recovery is consistent, and that may need WAL from whichever server of
    // the source cluster is the primary.
    if let Some((first, following)) = conf
        .upstream
        .as_ref()
        .filter(|it| it.outside)
        .zip(state.following.as_ref())
    {
        let servers = following.site.servers.iter();
        let others = servers.filter(|(host, port)| (host, *port) != (&first.host, first.port));
        starting.other_upstreams = others.cloned().collect();
    }
    let order = state
        .restart
        .as_ref()
        .filter(|order| order.turn == Some(node.id()));
    if let Some(order) = order {
        node.desk().memory.restarted_for = Some(order.request.clone());
    }
    let started = server.instance.start(&starting).await;
    node.desk().memory.job_failed_at = started.is_err().then(|| node.clock.now());
    started?;
    node.desk().started = *server.instance.postmaster().borrow();
    hands.conf = Some(conf).filter(|_| starting.other_upstreams.is_empty());
    let restarted = std::mem::take(&mut node.desk().restarting);
    if restarted {
        node.tell(Moment::Restart).await;
    }
    Ok(())
}
