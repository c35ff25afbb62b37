//! Selects the startup behavior that differs between the two agents of a major upgrade.
//!
//! During the upgrade, a node runs a second agent for the new cluster, as a child process of the old cluster's agent.
//! `NodeFile::predecessor` is set only in that new agent. The *cutover* is the moment at which clients move from the
//! old cluster to the new one.

use super::run_task;
use super::shared_watchdog::share_watchdog;
use crate::driver::node::{FencingLayers, Node};
use crate::driver::upgrade;
use crate::shutdown::StopTrigger;
use agent_decide::node::Effect;
use agent_ports::Consensus;
use agent_postgres::Instance;
use agent_upgrade::{NodeFile, forward_ports, maintain_job_ports};
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Returns the shutdown trigger. The new cluster's agent is a child of the old one and exits with it.
pub(super) fn stop_trigger(file: &NodeFile) -> StopTrigger {
    match file.predecessor {
        Some(_) => StopTrigger::StandardInput,
        None => StopTrigger::Signals,
    }
}

/// Starts the upgrade tasks of a data node. Call this before the driver can take the lease, which arms the watchdog.
pub(super) fn watch_server(
    file: &NodeFile,
    server: &Instance,
    layers: &FencingLayers,
    consensus: &Arc<dyn Consensus>,
) {
    if let Some(watchdog) = layers.watchdog.clone() {
        let is_new = file.predecessor.is_some();
        tokio::spawn(share_watchdog(watchdog, server.clone(), consensus, is_new));
    }
    tokio::spawn(maintain_job_ports(
        file.clone(),
        server.clone(),
        consensus.clone(),
    ));
}

/// Starts the upgrade tasks. Both agents run hooks at the cutover. The new agent also follows the old cluster's
/// configuration, and the old agent forwards ports.
pub(super) fn run_effects(
    file: &NodeFile,
    node: &Arc<Node>,
    stop: &watch::Receiver<bool>,
    tasks: &mut JoinSet<anyhow::Result<()>>,
) {
    run_task(
        tasks,
        upgrade::run_hooks_when_clients_move(node.clone(), stop.clone()),
    );
    if file.predecessor.is_some() {
        run_task(
            tasks,
            upgrade::follow_old_configuration(node.clone(), stop.clone()),
        );
    } else {
        let reporting_node = node.clone();
        let report = move |error| reporting_node.report_effect(Effect::ForwardedPorts, error);
        run_task(
            tasks,
            forward_ports(file.clone(), node.consensus.clone(), report, stop.clone()),
        );
    }
}
