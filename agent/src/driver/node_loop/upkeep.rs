//! Work that the node loop starts in the background, besides the actions of its decisions.

use super::MAX_REPORT_AGE;
use crate::driver::actions::background::spawn_background;
use crate::driver::consumer_slots;
use crate::driver::error::TaskError;
use crate::driver::node::{ManagedServer, Node};
use crate::driver::state::BackgroundTask;
use crate::integrations::HookEvent;
use agent_core::cluster::ClusterState;
use agent_core::view::Server;
use agent_decide::node::{NodeView, Upkeep};
use std::sync::Arc;

pub(super) fn start_upkeep(node: &Arc<Node>, server: &ManagedServer, state: &ClusterState, upkeep: Upkeep) {
    node.lease.close_port(upkeep.close_port);
    if upkeep.disarm_kernel_lease {
        node.lease.disarm_kernel_lease(state.epoch);
    }
    if upkeep.checkpoint {
        let instance = server.instance.clone();
        spawn_background(node, BackgroundTask::TimelineCheckpoint, async move {
            Ok(instance.checkpoints().checkpoint().await?)
        });
    }
    if upkeep.mark_consistent {
        // A failure is retried. Until it succeeds, a restart would merely wait for a primary.
        let task_node = node.clone();
        spawn_background(node, BackgroundTask::MarkConsistent, async move {
            task_node.mark_consistent().await.map_err(TaskError::DataState)
        });
    }
}

/// Starts the background tasks that maintain the members' physical slots and, on a standby, the copies of the primary's
/// logical slots.
pub(super) fn maintain_slots(node: &Arc<Node>, server: &ManagedServer, view: &NodeView<'_>) {
    let state = &*view.state;
    let is_running = matches!(view.pg.server, Server::Primary(_) | Server::Standby(_));
    // A slot's `xmin` is cleared over TCP.
    if !is_running || view.pg.socket_only || state.system_id.is_none() {
        return;
    }
    let reports = node.reports.view();
    let wanted = view.wanted_slots();
    let instance = server.instance.clone();
    // On a standby, also pass on the external slots that the primary reports.
    let holder = state.holder.filter(|holder| *holder != node.id());
    let holder = holder.and_then(|holder| reports.fresh(holder, node.clock.now(), MAX_REPORT_AGE));
    let external_slots = holder.and_then(|report| report.pg.as_ref()?.external_slots.clone());
    spawn_background(node, BackgroundTask::Slots, async move {
        Ok(instance
            .slots()
            .maintain_slots(&wanted, external_slots.as_ref())
            .await?)
    });
    match state.holder {
        Some(holder) if holder == node.id() => consumer_slots::protect(node, server, view, &reports),
        Some(holder) => consumer_slots::copy_from(node, server, state, &reports, holder),
        None => {}
    }
}

/// Runs the demotion hook if it did not run when the server stopped being the primary.
pub(super) fn run_missed_demotion_hook(node: &Arc<Node>, server: &Server) {
    let is_not_primary = matches!(server, Server::Down | Server::NoData | Server::Standby(_));
    if is_not_primary && node.hooks.get().is_some_and(|hooks| hooks.take_missed_demotion()) {
        let node = node.clone();
        tokio::spawn(async move { node.run_hooks(HookEvent::Demotion).await });
    }
}
