//! Starts the *driver*: the tasks that observe this node, report its state and act on its server. They share a `Node`.

use super::fences::LeasedServer;
use super::{Agent, run_task};
use crate::driver::node::{Node, NodeStartup};
use crate::driver::{
    Clock, announce, certificate, follow_state, node_loop, observer, passwords, publisher, reporter,
    resume_wal_supply,
};
use crate::notify;
use crate::server_config::{credentials, member, server_names};
use agent_archive::Archive;
use agent_health::HealthSnapshot;
use agent_ports::Consensus;
use agent_postgres::Instance;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

impl Agent<'_> {
    /// Creates the `Node`. It restores backups from `archive`.
    pub(super) fn create_node(
        &self,
        clock: Clock,
        consensus: Arc<dyn Consensus>,
        leased: LeasedServer,
        archive: Option<Arc<Archive>>,
    ) -> Arc<Node> {
        let startup = NodeStartup {
            clock,
            incarnation: self.incarnation,
            connector: self.connector.clone(),
        };
        let LeasedServer {
            server,
            lease,
            guards,
        } = leased;
        let node = Node::new(
            startup,
            consensus,
            lease,
            server,
            guards,
            &self.config.node.state_dir,
        );
        let postgres = self.config.postgres.as_ref();
        if postgres.is_some_and(|postgres| postgres.adopt_running) {
            node.adopt_running_server();
        }
        // This must precede the first decision, which would otherwise assume that there is no repository.
        if let Some(archive) = archive {
            resume_wal_supply(&node, archive.as_ref());
            let _ = node.restores.set(archive);
        }
        node
    }

    /// Starts the driver's tasks. One of them publishes the node's state in `health`, for the HTTP endpoints.
    pub(super) fn start_driver(
        &self,
        node: &Arc<Node>,
        health: watch::Sender<Arc<HealthSnapshot>>,
        stop: &watch::Receiver<bool>,
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) {
        let name = self.config.node.name.clone();
        run_task(tasks, follow_state(node.clone(), stop.clone()));
        run_task(tasks, reporter::run(node.clone(), stop.clone()));
        run_task(tasks, observer::run(node.clone(), stop.clone()));
        run_task(tasks, publisher::run(node.clone(), name, health, stop.clone()));
        run_task(tasks, notify::keep_alive(node.clone(), stop.clone()));
        run_task(tasks, announce(node.clone(), member(self.config), stop.clone()));
        if let (Some(postgres), Some(secret)) = (&self.config.postgres, &self.connector.trust.credentials) {
            let names = server_names(self.config, postgres);
            run_task(
                tasks,
                certificate::renew_on_change(node.clone(), Arc::clone(secret), names, stop.clone()),
            );
        }
        if let Some(server) = &node.server {
            run_task(
                tasks,
                manage_server(node.clone(), server.instance.clone(), stop.clone()),
            );
        }
    }
}

/// Runs the node loop, which acts on the server, and keeps the server's passwords current.
async fn manage_server(node: Arc<Node>, instance: Instance, mut stop: watch::Receiver<bool>) {
    // A node that rejoins after losing its state directory replays the log from the start. It must not act on the
    // states from before its new ID was assigned, so wait until the next free ID is above its own.
    let mut states = node.consensus.watch();
    let state = tokio::select! {
        state = states.wait_for(|state| state.next_node > node.id().0) => state.ok().map(|s| s.clone()),
        _ = stop.wait_for(|stop| *stop) => None,
    };
    let Some(state) = state else { return };
    let initial_credentials = credentials(&state);
    instance.set_credentials(initial_credentials.clone());
    let password_updates = passwords::apply_changes(node.clone(), initial_credentials, stop.clone());
    tokio::join!(node_loop::run(node, stop), password_updates);
}
