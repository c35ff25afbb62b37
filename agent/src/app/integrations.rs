//! Starts the tasks that tell the outside world about a change of primary: the operator's hook scripts, the virtual IP,
//! and PgBouncer (the *poolers*).
//!
//! Each task reports its current error, or that it has none, to the node's takeover checks, so that failures appear in
//! the node's status.

use super::{Agent, major_upgrade, run_task};
use crate::driver::node::Node;
use crate::driver::record_event;
use crate::integrations::{HookFiles, Hooks, PoolerEvent, Poolers, VirtualIp};
use agent_core::cluster::EventKind;
use agent_core::readiness::Check;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

impl Agent<'_> {
    /// Starts the hooks, port forwarding, the virtual IP and PgBouncer tasks, and the takeover checks.
    pub(super) fn start_integrations(
        &self,
        node: &Arc<Node>,
        stop: &watch::Receiver<bool>,
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) {
        let weak = Arc::downgrade(node);
        let report = move |error| {
            drop(
                weak.upgrade()
                    .inspect(|node| node.readiness.report_error(Check::Hooks, error)),
            )
        };
        let files = HookFiles::new(&self.config.node.state_dir, self.file.predecessor.is_some());
        let hooks = Hooks::start(self.config.hooks.clone(), files, node.consensus.clone(), report);
        // This is the only initialization, so `set` cannot fail.
        let _ = node.hooks.set(hooks);
        major_upgrade::run_effects(self.file, node, stop, tasks);
        if let Some(addresses) = self
            .config
            .addresses
            .clone()
            .filter(|_| !self.config.is_witness())
        {
            let (serving_node, reporting_node) = (node.clone(), node.clone());
            let report = move |error| reporting_node.readiness.report_error(Check::VirtualIp, error);
            run_task(
                tasks,
                VirtualIp(addresses).run(move || serving_node.accepts_clients(), report, stop.clone()),
            );
        }
        if !self.config.poolers.is_empty() && !self.config.is_witness() {
            let weak = Arc::downgrade(node);
            let on_pooler_event = move |event| match (weak.upgrade(), event) {
                (Some(node), PoolerEvent::Resumed(paused_for)) => {
                    let text = format!("PgBouncer clients were paused for {} ms", paused_for.as_millis());
                    record_event(&node, EventKind::PgBouncerResumed, text);
                }
                (Some(node), PoolerEvent::Health(error)) => {
                    node.readiness.report_error(Check::Poolers, error)
                }
                (None, _) => {}
            };
            let poolers = Arc::new(Poolers::new(
                self.config.poolers.clone(),
                node.consensus.clone(),
                node.lease.clone(),
                on_pooler_event,
            ));
            let _ = node.poolers.set(poolers.clone());
            run_task(tasks, poolers.run(stop.clone()));
        }
        crate::readiness::start(node, self.file, self.source.rejection.clone(), stop);
    }
}
