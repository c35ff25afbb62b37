//! Applies new passwords of the agents' database roles to the running server. On the primary, also repairs those roles
//! and the agent's sequences periodically. One task does both, so a repair never interferes with a password rotation.
//!
//! Existing connections are unaffected. A standby that connects during the change retries until both servers have the
//! new passwords.

use super::actions::proposals::record_event;
use super::node::{ManagedServer, Node};
use super::retry_log::Failures;
use crate::server_config::credentials;
use agent_core::cluster::EventKind;
use agent_core::time::MonoTime;
use agent_core::view::Server;
use agent_decide::node::{Effect, NodeView};
use agent_postgres::{Credentials, PgError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum time between two attempts to repair the sequences, each of which needs a login.
const SEQUENCE_RETRY_INTERVAL: Duration = Duration::from_secs(60);
const SQL_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a running server still lacks the passwords of the cluster state in `view`.
pub(super) fn are_pending(node: &Node, view: &NodeView<'_>) -> bool {
    let wanted = credentials(&view.state);
    matches!(view.pg.server, Server::Primary(_) | Server::Standby(_))
        && node.lock_state().applied.has_other_credentials_than(&wanted)
}

/// Runs until shutdown. `current` is what the server was last given; the replicated state may already be newer.
pub async fn apply_changes(node: Arc<Node>, mut current: Credentials, stop: watch::Receiver<bool>) {
    let Some(server) = &node.server else { return };
    let mut states = node.consensus.watch();
    // Whether `current` has yet to be applied to the server.
    let mut pending = false;
    let mut failures = Failures::default();
    let mut repairs = Repairs::default();
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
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
            _ = checks.tick(), if !pending => tokio::select! {
                () = repairs.check(&node, server) => {}
                () = stopped(stop.clone()) => return,
            },
            () = stopped(stop.clone()) => return,
        }
    }
}

async fn stopped(mut stop: watch::Receiver<bool>) {
    // An error means that the sender is gone, which also ends the agent.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// The state of the periodic check of the agent's objects in the database.
#[derive(Default)]
struct Repairs {
    role_failures: Failures,
    /// When the sequences may be checked again after a failure.
    sequences_due: Option<MonoTime>,
}

impl Repairs {
    /// Repairs the objects if this node accepts writes. Standbys and standby clusters get them through replication.
    async fn check(&mut self, node: &Arc<Node>, server: &ManagedServer) {
        let Some(epoch) = node.writable() else {
            return node.report_effect(Effect::Passwords, None);
        };
        self.check_roles(node, server).await;
        if self.sequences_due.is_some_and(|due| node.clock.now() < due) {
            return;
        }
        match server
            .instance
            .promotion()
            .repair_epoch_row(epoch, SQL_TIMEOUT)
            .await
        {
            Ok(false) => {}
            Ok(true) => report_repair(
                node,
                EventKind::SequencesRepaired,
                "restored the sequences in schema \"pgctl\"",
            ),
            // Only restore drills read them.
            Err(error) => {
                tracing::debug!(%error, "could not repair the agent's sequences");
                self.sequences_due = Some(node.clock.now().plus(SEQUENCE_RETRY_INTERVAL));
            }
        }
    }

    async fn check_roles(&mut self, node: &Arc<Node>, server: &ManagedServer) {
        let (started, mut repairs) = (node.clock.now(), Vec::new());
        let result = server.instance.roles().repair_roles(&mut repairs).await;
        if !repairs.is_empty() {
            report_repair(node, EventKind::RolesRepaired, &repairs.join("; "));
        }
        match result {
            Ok(()) => {
                self.role_failures = Failures::default();
                node.report_effect(Effect::Passwords, None);
            }
            // The health probes report a server that does not respond.
            Err(PgError::Deadline { .. } | PgError::Connect { .. } | PgError::NotReady { .. }) => {}
            Err(error) => {
                let persistent = self.role_failures.record(started, node.clock.now());
                node.report_effect(Effect::Passwords, persistent.then(|| error.to_string()));
            }
        }
    }
}

fn report_repair(node: &Arc<Node>, kind: EventKind, text: &str) {
    tracing::warn!("{text}");
    record_event(node, kind, text.to_owned());
}
