//! Applies new passwords of the agents' database roles to the running server.
//!
//! Existing connections are unaffected. A standby that connects during the change retries until both servers have the
//! new passwords.

use super::node::Node;
use super::retry_log::Failures;
use crate::server_config::credentials;
use agent_core::decide::node::{Effect, NodeView};
use agent_core::view::Server;
use agent_postgres::Credentials;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a running server still lacks the passwords of the cluster state in `view`.
pub(super) fn are_pending(node: &Node, view: &NodeView<'_>) -> bool {
    let wanted = credentials(&view.state);
    matches!(view.pg.server, Server::Primary(_) | Server::Standby(_))
        && node.lock_state().applied.has_other_credentials_than(&wanted)
}

/// Runs until shutdown. `current` is what the server was last given; the replicated state may already be newer.
pub async fn apply_changes(node: Arc<Node>, mut current: Credentials, mut stop: watch::Receiver<bool>) {
    let Some(server) = &node.server else { return };
    let mut states = node.consensus.watch();
    // Whether `current` has yet to be applied to the server.
    let mut pending = false;
    let mut failures = Failures::default();
    node.lock_state().applied.record_credentials(current.clone());
    loop {
        let wanted = credentials(&states.borrow_and_update());
        if wanted != current {
            server.instance.set_credentials(wanted.clone());
            current = wanted;
            pending = true;
        }
        if pending {
            // Actions also write the server's configuration, so take the operation lock.
            let _operation_guard = server.operation_lock.lock().await;
            let started = node.clock.now();
            match server.instance.roles().apply_credentials().await {
                Ok(()) => {
                    pending = false;
                    failures = Failures::default();
                    node.report_effect(Effect::Passwords, None);
                    node.lock_state().applied.record_credentials(current.clone());
                    node.wake_loop.notify_one();
                    tracing::info!("applied new passwords for connections between the cluster's servers");
                }
                Err(error) => {
                    // Raise an alert only if the failure persists.
                    let persistent = failures.record(started, node.clock.now());
                    let error = format!("could not apply the new passwords: {error}");
                    node.report_effect(Effect::Passwords, persistent.then_some(error));
                }
            }
        }
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_INTERVAL), if pending => {}
            () = node.passwords_outdated.notified() => pending = true,
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}
