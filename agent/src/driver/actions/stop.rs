//! Stops the local PostgreSQL server, and kills it if its shutdown stalls.
//!
//! A primary is the primary of one *epoch*, a numbered period. The *fencer* is the thread that kills it if necessary,
//! and confirms to the cluster that it has stopped (is *fenced*). The next primary then need not wait for this one's
//! lease to expire.

use super::proposals::record_event;
use crate::driver::error::PerformError;
use crate::driver::node::{AppliedConf, ManagedServer, Node};
use crate::driver::start::{StartAs, start_locked};
use crate::integrations::HookEvent;
use agent_core::cluster::EventKind;
use agent_core::ids::{Epoch, RequestId};
use agent_core::view::Server;
use agent_decide::node::{Conf, Outcome};
use agent_fencing::CleanShutdown;
use agent_ports::trace::Traced;
use agent_postgres::StopMode;
use std::sync::Arc;
use std::time::Duration;

/// How long a shutdown may make no progress before the server is killed.
pub(in crate::driver) const STOP_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a server that was already failing before its shutdown.
const FAILING_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the archiver and WAL senders may make no progress after the shutdown checkpoint.
const EXIT_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The total time that the archiver and WAL senders may take while no node accepts writes.
const URGENT_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a restart in place tries to start the server.
const START_ATTEMPTS: u32 = 3;
/// How long an action waits for a fence to complete.
pub(super) const FENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Stops a server that may not run here. If its shutdown stalls, it is killed and the stall is returned as the error.
pub async fn stop(server: &ManagedServer) -> Result<(), PerformError> {
    stop_within(server, STOP_STALL_TIMEOUT).await
}

/// Stops a standby for a requested restart. A later decision starts it, like any server that is down.
pub(super) async fn stop_for_restart(node: &Arc<Node>, server: &ManagedServer) -> Result<(), PerformError> {
    tracing::info!("restarting the server at an operator's request");
    let was_failing = {
        let observed = node.observed.borrow();
        !observed
            .as_ref()
            .is_some_and(|(_, pg)| matches!(pg.server, Server::Standby(_)))
    };
    node.run_hooks(HookEvent::BeforeRestart).await;
    node.lock_state().restart.begin();
    let stall = if was_failing {
        FAILING_STALL_TIMEOUT
    } else {
        STOP_STALL_TIMEOUT
    };
    stop_within(server, stall)
        .await
        .inspect_err(|error| report_kill(node, error, was_failing))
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
    let was_failing = true;
    report_kill(node, &"the shutdown made no progress", was_failing);
    Ok(server.instance.lifecycle().abort_shutdown().await?)
}

/// Records a stalled shutdown as an event. Unless the server `was_failing` anyway, this is also the outcome of this
/// node's turn in a rolling restart.
fn report_kill(node: &Arc<Node>, error: &impl std::fmt::Display, was_failing: bool) {
    let state = node.consensus.state();
    // The rolling restart, if it is currently this node's turn.
    let restart = state
        .restart
        .as_ref()
        .filter(|restart| restart.turn == Some(node.id()) && !was_failing);
    node.lock_state().restart.killed_for = restart.map(|restart| restart.request.clone());
    record_event(
        node,
        EventKind::ShutdownStalled,
        format!("killed the server during its shutdown: {error}"),
    );
}

/// Waits for the processes that outlive the shutdown checkpoint. Terminates them if they stall, or once `urgent`
/// resolves.
async fn finish_shutdown(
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

/// Shuts down the primary of `epoch`, and has the fencer confirm that it has stopped.
pub async fn stop_primary(
    node: &Arc<Node>,
    server: &ManagedServer,
    epoch: Epoch,
) -> Result<(), PerformError> {
    shut_down_primary(node, server, epoch, None).await
}

/// Restarts the primary of `epoch` with `conf`, and keeps its lease. If the shutdown is not clean or the start fails,
/// the epoch ends.
pub(super) async fn restart_in_place(
    node: &Arc<Node>,
    server: &ManagedServer,
    epoch: Epoch,
    switchover: RequestId,
    conf: Conf,
) -> Result<(), PerformError> {
    shut_down_primary(node, server, epoch, Some(InPlaceRestart { switchover, conf })).await
}

/// Starts a primary again after its clean shutdown at `end`.
async fn resume(
    node: &Arc<Node>,
    server: &ManagedServer,
    applied: &mut AppliedConf,
    epoch: Epoch,
    end: CleanShutdown,
    conf: Conf,
) -> Result<(), PerformError> {
    finish_shutdown(server, tokio::time::sleep(URGENT_EXIT_TIMEOUT)).await?;
    if node.lock_state().primary.promoted.take().is_some() {
        node.run_hooks(HookEvent::Demotion).await;
    }
    let mut attempts = 0;
    loop {
        // The server may resume as the primary only with the same data directory, and while its lease lasts.
        let is_same_data = end.data.is_some() && server.instance.observer().data_id().await == end.data;
        let lease = node.lease.status();
        let holds_lease = lease.valid() && lease.epoch == epoch;
        if !holds_lease || !is_same_data {
            return Err(PerformError::LeaseExpired(epoch));
        }
        let started = async {
            Box::pin(start_locked(
                node,
                server,
                applied,
                conf.clone(),
                StartAs::Primary(end.at),
            ))
            .await?;
            Ok(server
                .instance
                .lifecycle()
                .wait_for_primary(STOP_STALL_TIMEOUT)
                .await?)
        };
        attempts += 1;
        match started.await {
            // The next attempt uses the last settings that worked.
            Err(error) if attempts < START_ATTEMPTS && server.instance.postmaster().borrow().is_none() => {
                tracing::warn!(%error, "could not start the primary again");
            }
            result => return result,
        }
    }
}

/// A restart of the primary without a change of primary. The cluster records it as a switchover to the same node.
struct InPlaceRestart {
    switchover: RequestId,
    conf: Conf,
}

/// Shuts down the primary of `epoch`. After a clean shutdown, performs `restart` if there is one. Otherwise the epoch
/// ends.
async fn shut_down_primary(
    node: &Arc<Node>,
    server: &ManagedServer,
    epoch: Epoch,
    restart: Option<InPlaceRestart>,
) -> Result<(), PerformError> {
    node.run_hooks(HookEvent::BeforeDemotion).await;
    // Close the write gate, so that this node no longer reports that it is ready for clients that write.
    node.set_write_gate(None);
    let ShutdownLimit { timeout, was_failing } = take_shutdown_limit(node);
    let mut operation_guard = server.operation_lock.lock().await;
    // The confirmation names the data directory, together with the position at which its WAL ends.
    let data = server.instance.observer().data_id().await;
    let is_switchover = node.consensus.state().switchover.is_some();
    let changes_primary = is_switching_to_another_node(node);
    let stopping = async {
        match changes_primary {
            true => server.instance.lifecycle().stop_for_switchover(timeout).await,
            false => server.instance.lifecycle().stop(StopMode::Fast, timeout).await,
        }
    };
    let stopped = match stopping.step("shut down the primary").await {
        Ok(stopped) => stopped,
        Err(error) => {
            drop(operation_guard);
            tracing::error!(%error, "the shutdown did not end in time; killing the server");
            report_kill(node, &error, was_failing);
            let why = format!("the shutdown did not end in time: {error}");
            kill_primary(node, server, epoch, &why).await;
            return Err(error.into());
        }
    };
    let end = stopped.clean_end.map(|end| end.to_string());
    tracing::info!(%epoch, end = end.as_deref(), "shut down the primary");
    let clean_end = stopped.clean_end.map(|at| CleanShutdown { at, data });
    if let (Some(end), Some(restart)) = (clean_end, restart) {
        if let Err(error) = resume(node, server, &mut operation_guard, epoch, end, restart.conf).await {
            drop(operation_guard);
            let why = format!("the restart in place failed: {error}");
            kill_primary(node, server, epoch, &why).await;
            return Err(error);
        }
        node.record(Outcome::RestartedInPlace(restart.switchover));
        return Ok(());
    }
    confirm_shutdown(node, server, epoch, clean_end).await;
    finish_shutdown(server, next_primary_is_late(node, epoch, is_switchover))
        .detail("wait for the server to exit")
        .await
}

/// How long the primary's shutdown may take.
struct ShutdownLimit {
    timeout: Duration,
    /// The server was too unhealthy for the trial checkpoint (rehearsal) before the switchover, so it gets less time.
    was_failing: bool,
}

/// Returns the limit for the coming shutdown, and clears the record of a skipped rehearsal.
fn take_shutdown_limit(node: &Node) -> ShutdownLimit {
    let state = node.consensus.state();
    let unrehearsed = node.lock_state().primary.unrehearsed.take();
    let was_failing = state
        .switchover
        .as_ref()
        .is_some_and(|running| unrehearsed.as_ref() == Some(&running.request));
    let mut timeout = Duration::from_millis(state.settings.switchover_deadline_ms);
    if was_failing {
        timeout = timeout.min(FAILING_STALL_TIMEOUT);
    }
    ShutdownLimit { timeout, was_failing }
}

/// Returns whether a switchover is in progress, and is not a restart in place.
fn is_switching_to_another_node(node: &Node) -> bool {
    let state = node.consensus.state();
    state
        .switchover
        .as_ref()
        .is_some_and(|running| running.to != running.from)
}

/// Ends `epoch` because of `why`: releases the lease and kills the server.
async fn kill_primary(node: &Node, server: &ManagedServer, epoch: Epoch, why: &str) {
    node.note_stop(epoch, why);
    node.lease.stop_renewing(epoch);
    server.fencer.kill_server(epoch).await;
}

/// Has the fencer confirm that the primary of `epoch` has stopped.
async fn confirm_shutdown(
    node: &Node,
    server: &ManagedServer,
    epoch: Epoch,
    clean_end: Option<CleanShutdown>,
) {
    if clean_end.is_none() {
        node.note_stop(epoch, "a planned shutdown ended without a shutdown checkpoint");
    }
    let fenced = server.fencer.on_shutdown(epoch, clean_end);
    let _ = tokio::time::timeout(FENCE_TIMEOUT, fenced.step("confirm the shutdown")).await;
}

/// Completes if, in a switchover, the primary after `epoch` is still not chosen or not yet promoted after a while. Its
/// first commit may need this node as a standby, so the old server's remaining processes must then be terminated.
async fn next_primary_is_late(node: &Node, epoch: Epoch, is_switchover: bool) {
    loop {
        tokio::time::sleep(URGENT_EXIT_TIMEOUT).await;
        let state = node.consensus.state();
        if is_switchover && (state.epoch == epoch || state.promotion.is_none()) {
            return;
        }
    }
}
