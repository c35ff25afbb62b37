//! Moves a standby's data directory aside, or deletes it, so that the node can be reinitialized from a new copy.
//!
//! The checks run before the server stops: a standby that cannot be replaced keeps serving. A reinitialization has one
//! of three origins:
//!
//! * A *replicated request* is an operator's request in the Raft log. Its start and its failure are recorded there.
//! * A *local request* is one in the agent's memory, while the cluster's protocol version is too old for such records.
//! * Without a request, the agent has decided on it, and never deletes the old data.
//!
//! An epoch is a numbered period with at most one primary, so a new epoch means that the primary has changed.

use super::actions::proposals::record_event;
use super::actions::stop::stop;
use super::error::{PerformError, ReinitError};
use super::node::{ManagedServer, Node};
use super::reinit_check::{check_reinit, check_safe_to_delete};
use super::state::ReinitRequest;
use agent_core::cluster::{Command, EventKind, ProcedureCommand, Reinit};
use agent_core::ids::{DataId, Epoch};
use agent_core::view::Upstream;
use agent_decide::node::{Outcome, REINIT_REQUESTED};
use agent_ports::wall_time::stamp;
use agent_ports::{ProposeError, failpoint};
use std::sync::Arc;
use std::time::Duration;

/// The proposal timeout is short, because the standby follows no new primary meanwhile.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that `source`, the server to copy from, is usable, and then moves the data directory aside. `why` is the
/// reason, which is `REINIT_REQUESTED` for an operator's request. If the move fails, such a request ends as failed.
pub(super) async fn set_data_aside(
    node: &Arc<Node>,
    server: &ManagedServer,
    why: &str,
    source: &Upstream,
) -> Result<(), PerformError> {
    let state = node.consensus.state();
    let epoch = state.epoch;
    let pg = node.observed.borrow().as_ref().map(|(_, pg)| Arc::clone(pg));
    let replicated_request = pg.as_ref().and_then(|pg| state.reinit_due(node.id(), pg));
    if replicated_request.is_none() {
        if is_request_withdrawn(node, why) {
            return Ok(());
        }
        check_no_recent_blocker(node)?;
    }
    if let Err(error) = server.instance.remote_servers().check_source(source).await {
        skip_outside_source(node, source);
        return Err(error.into());
    }
    // Claim the operator's request, if any.
    let request = match replicated_request {
        Some(reinit) => {
            Some(begin_replicated_request(node, reinit, pg.as_ref().and_then(|pg| pg.data)).await?)
        }
        None => take_local_request(node),
    };
    let result = stop_and_move_data(node, server, why, source, epoch, request).await;
    // After a failure, a pending request would keep the standby from starting and from following a new primary.
    if let Err(error) = &result {
        match replicated_request {
            Some(reinit) => fail_replicated_request(node, reinit, error.to_string()).await,
            None if request.is_some() => fail_local_request(node, error.to_string()),
            None => {}
        }
    }
    result
}

/// Returns whether the decision was made for an operator's request that has been paused or canceled since. Call it only
/// without a replicated request.
fn is_request_withdrawn(node: &Node, why: &str) -> bool {
    why == REINIT_REQUESTED && !node.lock_state().memory.reinit_requested
}

/// Fails if the checks have failed recently, so that they are not repeated.
fn check_no_recent_blocker(node: &Node) -> Result<(), ReinitError> {
    let driver_state = node.lock_state();
    match driver_state.reinit.recent_blocker(node.clock.now()) {
        Some(message) => Err(ReinitError::StillBlocked(message.to_owned())),
        None => Ok(()),
    }
}

/// If `source` is in another cluster, records a failure, which sends the next attempt to that cluster's next server.
fn skip_outside_source(node: &Node, source: &Upstream) {
    if source.outside {
        node.record(Outcome::JobFailed);
    }
}

/// Records in the Raft log that `reinit` begins. `old` is the ID of the data directory that is being replaced.
async fn begin_replicated_request(
    node: &Node,
    reinit: &Reinit,
    old: Option<DataId>,
) -> Result<ReinitRequest, ReinitError> {
    let begin = ProcedureCommand::BeginReinit {
        node: node.id(),
        request: reinit.request.clone(),
        old,
    };
    propose(node, begin).await.map_err(ReinitError::NotRecorded)?;
    failpoint::reach("reinit-recorded");
    Ok(ReinitRequest {
        epoch: reinit.epoch,
        delete_old_data: reinit.delete_old_data,
    })
}

/// Takes the request from the agent's memory, and returns it if it is still pending.
fn take_local_request(node: &Node) -> Option<ReinitRequest> {
    let mut driver_state = node.lock_state();
    let request = driver_state.reinit.request.take();
    request.filter(|_| driver_state.memory.reinit_requested)
}

/// Withdraws the local request, and records its failure as an event.
fn fail_local_request(node: &Arc<Node>, failure: String) {
    node.record(Outcome::ReinitRequested(false));
    record_event(node, EventKind::ReinitFailed, failure);
}

/// Records in the Raft log that `reinit` has failed.
async fn fail_replicated_request(node: &Node, reinit: &Reinit, failure: String) {
    let end = ProcedureCommand::End {
        key: reinit.key(),
        failure: Some(failure),
    };
    // If this proposal fails, the request stays pending, and the next attempt reports its own result.
    if let Err(error) = propose(node, end).await {
        tracing::warn!(%error, "could not record the failure of the reinitialization");
    }
}

async fn propose(node: &Node, procedure_command: ProcedureCommand) -> Result<(), ProposeError> {
    let command = Command::Procedure {
        request: None,
        action: Box::new(procedure_command),
        at: stamp(),
    };
    node.consensus.propose(command, PROPOSAL_TIMEOUT).await.map(drop)
}

/// Stops the server, and kills it if that fails. Killing is acceptable, because the data is about to be replaced.
async fn stop_or_kill(server: &ManagedServer) -> Result<(), PerformError> {
    if stop(server).await.is_err() {
        server.instance.lifecycle().abort_shutdown().await?;
    }
    Ok(())
}

/// Stops the server and moves its data directory aside. Also deletes the directory if `request` asks for that and was
/// made in `epoch`.
async fn stop_and_move_data(
    node: &Arc<Node>,
    server: &ManagedServer,
    why: &str,
    source: &Upstream,
    epoch: Epoch,
    request: Option<ReinitRequest>,
) -> Result<(), PerformError> {
    let delete = request.is_some_and(|request| request.delete_old_data && request.epoch == epoch);
    if let Err(error) = Box::pin(check_reinit(node, server, delete)).await {
        skip_outside_source(node, source);
        let now = node.clock.now();
        node.lock_state().reinit.record_blocker(now, error.to_string());
        return Err(error);
    }
    check_primary_unchanged(node, epoch)?;
    if request.is_some() {
        record_event(node, EventKind::ReinitStarted, why.to_owned());
    }
    if server.instance.postmaster().borrow().is_some() {
        stop_or_kill(server).await?;
    }
    if delete {
        // This check is the decisive one. The stopped server acknowledges no more commits, and two standbys that are
        // reinitialized concurrently cannot count on each other.
        check_safe_to_delete(node, server, source).await?;
    }
    move_data_aside(node, server, why, epoch, delete).await
}

/// Moves the stopped server's data directory, and forgets what is known about it, including the applied configuration.
/// With `delete`, then deletes the moved directory.
async fn move_data_aside(
    node: &Arc<Node>,
    server: &ManagedServer,
    why: &str,
    epoch: Epoch,
    delete: bool,
) -> Result<(), PerformError> {
    let mut applied_conf = server.operation_lock.lock().await;
    check_primary_unchanged(node, epoch)?;
    let path = server.instance.data_directory().set_data_aside(why)?;
    failpoint::reach("reinit-data-set-aside");
    applied_conf.conf = None;
    node.record(Outcome::DataSetAside);
    tracing::warn!(why, path = %path.display(), delete, "the data directory was set aside");
    let suffix = if delete { " and is being deleted" } else { "" };
    record_event(
        node,
        EventKind::DataSetAside,
        format!("{why}: the old data directory is {}{suffix}", path.display()),
    );
    node.mark_history_unknown().await?;
    drop(applied_conf);
    if delete {
        server.instance.data_directory().schedule_deletion(&path)?;
        let instance = server.instance.clone();
        tokio::task::spawn_blocking(move || instance.data_directory().finish_deletion()).await??;
    }
    Ok(())
}

/// Fails if a change of primary has begun since `epoch`. The checks and the shutdown can be slow, and a failover that
/// began meanwhile may depend on this node's data.
fn check_primary_unchanged(node: &Node, epoch: Epoch) -> Result<(), ReinitError> {
    if node.must_stay_disconnected() || node.consensus.state().epoch != epoch {
        return Err(ReinitError::PrimaryChanging);
    }
    Ok(())
}
