//! The differences between the old cluster's agent and the new one that runs next to it during a major upgrade.

use super::run_task;
use crate::driver::node::Node;
use crate::driver::upgrading;
use crate::stopping::EndsWith;
use crate::upgrade::{NodeFile, forward_ports};
use agent_core::decide::node::Effect;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Returns the shutdown trigger. The new cluster's agent is a child of the old one and exits with it.
pub(super) fn ends_with(file: &NodeFile) -> EndsWith {
    match file.beside {
        Some(_) => EndsWith::StandardInput,
        None => EndsWith::Signals,
    }
}

pub(super) fn run_effects(
    file: &NodeFile,
    node: &Arc<Node>,
    stop: &watch::Receiver<bool>,
    tasks: &mut JoinSet<anyhow::Result<()>>,
) {
    run_task(
        tasks,
        upgrading::run_hooks_when_clients_move(node.clone(), stop.clone()),
    );
    if file.beside.is_some() {
        run_task(
            tasks,
            upgrading::follow_old_configuration(node.clone(), stop.clone()),
        );
    } else {
        let reporting = node.clone();
        let report = move |error| reporting.report_effect(Effect::ForwardedPorts, error);
        run_task(
            tasks,
            forward_ports(file.clone(), node.consensus.clone(), report, stop.clone()),
        );
    }
}
