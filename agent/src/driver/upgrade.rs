//! Two background tasks of the agent during a major upgrade, in which an old and a new cluster run side by side.
//!
//! One runs the operator's hooks at cutover, when clients are switched between the clusters. The other imports changes
//! of the old server's configuration into the new one.

use super::node::{Node, server_conf};
use crate::integrations::HookEvent;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const IMPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the server to accept clients after the cluster state has allowed them.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the demotion hooks when this primary starts to reject clients, and the promotion hooks when it accepts them
/// again. Its role does not change in a cutover, so nothing else would run them.
pub async fn run_hooks_when_clients_move(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    // Without a server or hooks, there is nothing to do until shutdown.
    let (Some(server), Some(hooks)) = (&node.server, node.hooks.get()) else {
        return drop(stop.wait_for(|stop| *stop).await);
    };
    let mut states = node.consensus.watch();
    let mut admitted_clients_before = states.borrow_and_update().clients.refused.is_none();
    loop {
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            _ = stop.wait_for(|stop| *stop) => return,
        }
        let admits_clients_now = states.borrow_and_update().clients.refused.is_none();
        let has_changed =
            std::mem::replace(&mut admitted_clients_before, admits_clients_now) != admits_clients_now;
        // Only the primary runs the hooks, and only when the admission of clients has changed.
        let Some(epoch) = node.writable().filter(|_| has_changed) else {
            continue;
        };
        if !admits_clients_now {
            hooks.notify(HookEvent::Demotion, epoch).await;
            continue;
        }
        // Run the promotion hooks only once the server really accepts clients.
        let in_effect = async {
            while server.instance.clients().admits_clients() != Some(true) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        drop(tokio::time::timeout(ADMISSION_TIMEOUT, in_effect).await);
        if node.accepts_clients() {
            hooks.notify(HookEvent::Promotion, epoch).await;
        }
    }
}

/// On the new cluster: applies the changes that an operator makes to the old server's configuration files.
pub async fn follow_old_configuration(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(IMPORT_INTERVAL) => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        let Some(server) = &node.server else { continue };
        if !matches!(
            server.instance.config_files().has_configuration_to_import().await,
            Ok(true)
        ) {
            continue;
        }
        // Skip this round if an action is running, because every action on the server writes its configuration too.
        let Ok(applied) = server.operation_lock.try_lock() else {
            continue;
        };
        // Reconfigure a running server with the settings that it already has, which imports the changed files too.
        if let Some(conf) = applied
            .conf
            .as_ref()
            .filter(|_| server.instance.postmaster().borrow().is_some())
            && let Err(error) = server.instance.reloader().reconfigure(&server_conf(conf)).await
        {
            tracing::warn!(%error, "could not apply the old server's configuration");
        }
    }
}
