//! Repeats the node's takeover checks (see `agent_core::readiness`) and keeps their results for its report.
//!
//! Each group of checks has a thread, so that a hung disk or an unreachable device delays only its own group:
//!
//! * `server`: PostgreSQL's files, replay, slots and clients.
//! * `local`: the state volume, the agent's own files, hooks, the virtual IP and the node's fencing mechanisms.
//! * `ports`: whether the server can be reached at its advertised address.
//! * `remote`: poolers and fence devices.
//!
//! Invariants:
//! * No other part of the agent waits for these threads. [`Results`] is never locked during I/O.
//! * The results of a group that has stopped publishing become unknown.

mod local;
mod ports;
mod remote;
mod results;
mod server;

pub use results::Results;

use crate::driver::node::Node;
use crate::node_file::Rejection;
use agent_core::readiness::Readiness;
use agent_upgrade::NodeFile;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while a result is unknown, so that a server that has just started is assessed promptly.
const UNKNOWN_INTERVAL: Duration = Duration::from_millis(200);

/// A group of checks that run on one thread.
trait Group: Send + 'static {
    /// Identifies the group's results, and names its thread.
    fn name(&self) -> &'static str;

    /// Runs one round. Cached results are discarded first if `afresh` is set.
    fn run(&mut self, node: &Arc<Node>, afresh: bool) -> Readiness;
}

/// Starts the checks. They run until `stop`. `rejection` is why the agent has not started with `node.toml`.
pub fn start(node: &Arc<Node>, file: &NodeFile, rejection: Option<Rejection>, stop: &watch::Receiver<bool>) {
    spawn(node, local::LocalChecks::new(file, rejection), stop);
    if let Some((server, postgres)) = node.server.as_ref().zip(file.config.postgres.as_ref()) {
        spawn(
            node,
            server::ServerGroup::new(&server.instance, &file.config),
            stop,
        );
        spawn(node, ports::PortChecks::new(postgres), stop);
        if !file.config.poolers.is_empty() {
            spawn(node, remote::PoolerChecks::new(&file.config.poolers), stop);
        }
    }
    spawn(
        node,
        remote::DeviceChecks::new(&file.config.fencing.devices),
        stop,
    );
}

fn spawn(node: &Arc<Node>, mut group: impl Group, stop: &watch::Receiver<bool>) {
    let (node, stop, name) = (node.clone(), stop.clone(), group.name());
    let work = move || {
        let mut requests = node.readiness.recheck_requests();
        while !*stop.borrow() {
            let before = std::mem::replace(&mut requests, node.readiness.recheck_requests());
            let results = group.run(&node, before != requests);
            let has_unknowns = results.unknowns().next().is_some();
            if node.readiness.publish(name, results) {
                node.report_now.notify_one();
            }
            std::thread::sleep(if has_unknowns {
                UNKNOWN_INTERVAL
            } else {
                ROUND_INTERVAL
            });
        }
    };
    if let Err(error) = std::thread::Builder::new().name(name.to_owned()).spawn(work) {
        tracing::error!(%error, thread = name, "could not start takeover checks (check the thread limit)");
    }
}
