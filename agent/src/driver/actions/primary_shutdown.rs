//! Shuts down the primary cleanly, either for good or to restart it in place.
//!
//! A node is the primary for one *epoch*, a numbered period, and only while it holds the time-limited *lease*.
//!
//! | Result of the shutdown       | `stop_primary`               | `restart_in_place`                     |
//! |------------------------------|------------------------------|----------------------------------------|
//! | Clean                        | confirm the stop             | start again, with the same lease       |
//! | No shutdown checkpoint       | confirm the stop             | confirm the stop                       |
//! | Stalled                      | kill the server              | kill the server                        |
//!
//! Both a confirmation and a kill end the epoch. They go through the *fencer*, the thread which verifies that the
//! server has stopped. The next primary then need not wait for this one's lease to expire.

use super::stop::{
    Condition, FAILING_STALL_TIMEOUT, FENCE_TIMEOUT, STOP_STALL_TIMEOUT, finish_shutdown, report_kill,
};
use crate::driver::error::PerformError;
use crate::driver::node::{AppliedConf, ManagedServer, Node};
use crate::driver::start::{StartAs, start_locked};
use crate::integrations::HookEvent;
use agent_core::ids::{Epoch, RequestId};
use agent_decide::node::{Conf, Outcome};
use agent_fencing::CleanShutdown;
use agent_ports::trace::Traced;
use agent_postgres::StopMode;
use std::sync::Arc;
use std::time::Duration;

/// The total time that the archiver and WAL senders may take while no node accepts writes.
const URGENT_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a restart in place tries to start the server.
const START_ATTEMPTS: u32 = 3;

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
        attempts += 1;
        match start_primary(node, server, applied, conf.clone(), end).await {
            // The next attempt uses the last settings that worked.
            Err(error) if attempts < START_ATTEMPTS && server.instance.postmaster().borrow().is_none() => {
                tracing::warn!(%error, "could not start the primary again");
            }
            result => return result,
        }
    }
}

/// Makes one attempt to start the server as the primary, and waits until it runs as one.
async fn start_primary(
    node: &Arc<Node>,
    server: &ManagedServer,
    applied: &mut AppliedConf,
    conf: Conf,
    end: CleanShutdown,
) -> Result<(), PerformError> {
    Box::pin(start_locked(
        node,
        server,
        applied,
        conf,
        StartAs::Primary(end.at),
    ))
    .await?;
    Ok(server
        .instance
        .lifecycle()
        .wait_for_primary(STOP_STALL_TIMEOUT)
        .await?)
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
    let ShutdownLimit { timeout, condition } = take_shutdown_limit(node);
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
            report_kill(node, &error, condition);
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
    /// `Failing` if the server was too unhealthy for the trial checkpoint (rehearsal) before the switchover.
    condition: Condition,
}

/// Returns the limit for the coming shutdown, and clears the record of a skipped rehearsal.
fn take_shutdown_limit(node: &Node) -> ShutdownLimit {
    let state = node.consensus.state();
    let unrehearsed = node.lock_state().primary.unrehearsed.take();
    let was_failing = state
        .switchover
        .as_ref()
        .is_some_and(|running| unrehearsed.as_ref() == Some(&running.request));
    let timeout = Duration::from_millis(state.settings.switchover_deadline_ms);
    if was_failing {
        ShutdownLimit {
            timeout: timeout.min(FAILING_STALL_TIMEOUT),
            condition: Condition::Failing,
        }
    } else {
        ShutdownLimit {
            timeout,
            condition: Condition::Working,
        }
    }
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
