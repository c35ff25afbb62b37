//! Stops the local PostgreSQL server, and kills it if its shutdown stalls. `primary_shutdown` builds on this for a
//! primary.
//!
//! The *operation lock* allows one operation on the server at a time. In a *rolling restart*, the nodes take turns to
//! restart their servers.

use super::proposals::record_event;
use crate::driver::error::PerformError;
use crate::driver::node::{AppliedConf, ManagedServer, Node};
use crate::integrations::HookEvent;
use agent_core::cluster::EventKind;
use agent_core::view::Server;
use agent_postgres::StopMode;
use std::sync::Arc;
use std::time::Duration;

/// How long a shutdown may make no progress before the server is killed.
pub(in crate::driver) const STOP_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a server that was already failing before its shutdown.
pub(super) const FAILING_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the archiver and WAL senders may make no progress after the shutdown checkpoint.
const EXIT_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an action waits for the confirmation that a killed (fenced) server is gone.
pub(super) const FENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// The condition of a server before its shutdown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Working,
    /// The shutdown gets less time, and a kill does not count against a rolling restart.
    Failing,
}

/// Stops a server that may not run here. If its shutdown stalls, it is killed and the stall is returned as the error.
pub async fn stop(server: &ManagedServer) -> Result<(), PerformError> {
    stop_within(server, STOP_STALL_TIMEOUT).await
}

/// Stops a standby for a requested restart. A later decision starts it, like any server that is down.
pub(super) async fn stop_for_restart(node: &Arc<Node>, server: &ManagedServer) -> Result<(), PerformError> {
    tracing::info!("restarting the server at an operator's request");
    let condition = standby_condition(node);
    node.run_hooks(HookEvent::BeforeRestart).await;
    node.lock_state().restart.begin();
    let stall = match condition {
        Condition::Working => STOP_STALL_TIMEOUT,
        Condition::Failing => FAILING_STALL_TIMEOUT,
    };
    stop_within(server, stall)
        .await
        .inspect_err(|error| report_kill(node, error, condition))
}

/// A standby counts as working if it has answered the latest observation.
fn standby_condition(node: &Node) -> Condition {
    let observed = node.observed.borrow();
    match observed.as_ref().map(|(_, pg)| &pg.server) {
        Some(Server::Standby(_)) => Condition::Working,
        _ => Condition::Failing,
    }
}

/// Like [`stop`], where the shutdown may make no progress for `stall`.
async fn stop_within(server: &ManagedServer, stall: Duration) -> Result<(), PerformError> {
    // The lock also guards the configuration that was last applied, which is unknown after a stop.
    stop_locked(server, &mut *server.operation_lock.lock().await, stall).await
}

/// Like [`stop_within`], for a caller that holds the operation lock.
pub(in crate::driver) async fn stop_locked(
    server: &ManagedServer,
    applied: &mut AppliedConf,
    stall: Duration,
) -> Result<(), PerformError> {
    applied.conf = None;
    if let Err(error) = server.instance.lifecycle().stop(StopMode::Fast, stall).await {
        tracing::warn!(%error, "could not stop the server; killing its processes");
        server.instance.lifecycle().abort_shutdown().await?;
        return Err(error.into());
    }
    finish_shutdown(server, std::future::pending()).await
}

/// Kills a server that has stalled in a shutdown which the agent did not begin.
pub(super) async fn abort_stalled_shutdown(
    node: &Arc<Node>,
    server: &ManagedServer,
) -> Result<(), PerformError> {
    let mut applied = server.operation_lock.lock().await;
    applied.conf = None;
    tracing::warn!("the shutdown is making no progress; killing the server");
    // A server that shuts down on its own is not taking its turn in a rolling restart.
    report_kill(node, &"the shutdown made no progress", Condition::Failing);
    Ok(server.instance.lifecycle().abort_shutdown().await?)
}

/// Records a stalled shutdown as an event. Unless the server was failing anyway, this is also the outcome of this
/// node's turn in a rolling restart.
pub(super) fn report_kill(node: &Arc<Node>, error: &impl std::fmt::Display, condition: Condition) {
    let state = node.consensus.state();
    // The rolling restart, if it is currently this node's turn.
    let restart = state
        .restart
        .as_ref()
        .filter(|restart| restart.turn == Some(node.id()) && condition == Condition::Working);
    node.lock_state().restart.killed_for = restart.map(|restart| restart.request.clone());
    record_event(
        node,
        EventKind::ShutdownStalled,
        format!("killed the server during its shutdown: {error}"),
    );
}

/// Waits for the processes that outlive the shutdown checkpoint. Terminates them if they stall, or once `urgent`
/// resolves.
pub(super) async fn finish_shutdown(
    server: &ManagedServer,
    urgent: impl Future<Output = ()>,
) -> Result<(), PerformError> {
    let why = tokio::select! {
        exited = server.instance.lifecycle().wait_exit(EXIT_STALL_TIMEOUT) => match exited {
            Ok(()) => return Ok(()),
            Err(error) => error.to_string(),
        },
        () = urgent => "no node accepts writes yet".to_owned(),
    };
    tracing::warn!(
        why,
        "terminating the archiver and WAL senders of the stopped server"
    );
    Ok(server.instance.lifecycle().abort_shutdown().await?)
}
