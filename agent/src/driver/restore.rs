//! The file operations of an in-place restore (point-in-time recovery of the running cluster) on this node.
//!
//! The old data directory is renamed ("set aside") and a backup is restored in its place. The agent then supplies the
//! server with the WAL that a recovery plan lists. The restore ends either by keeping the restored data or by moving
//! the old directory back.
//!
//! Invariant: a marker file exists in the state directory from before the old data directory is renamed until it is
//! moved back or the restored server is promoted. While the marker exists, the server starts only with its recovery
//! target.

use super::actions::proposals::record_event;
use super::error::PerformError;
use super::node::{ManagedServer, Node, run_blocking, server_of};
use super::restore_marker::{AsideCondition, RestoreMarker};
use agent_core::cluster::{Command, EventKind, ProcedureKind, RestoreCommand, RestoreTarget};
use agent_core::ids::RequestId;
use agent_decide::node::{DataState, RestoredData};
use agent_ports::{ActiveRecoveryPlan, Restores};
use agent_postgres::{PgError, Recovery, StopMode};
use pg_formats::SystemId;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How long the server may take to stop before the restore replaces its data.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Stores or removes the marker file, and then updates the copy in memory.
async fn set_marker(node: &Node, marker: Option<RestoreMarker>) -> io::Result<()> {
    let (file, written) = (node.marker_file.clone(), marker.clone());
    run_blocking(move || match &written {
        Some(marker) => file.store(marker),
        None => file.remove(),
    })
    .await?;
    node.lock_state().set_restore_marker(marker, node.clock.now());
    Ok(())
}

/// Returns the recovery target that the server must start with, if its data is restored and not yet promoted.
pub(super) fn recovery(node: &Node) -> Option<Recovery> {
    let driver_state = node.lock_state();
    let marker = driver_state.restore_marker().filter(|marker| marker.data.ready)?;
    Some(Recovery {
        settings: marker.settings.clone(),
    })
}

/// Returns whether this node may report its WAL position as a candidate for the next primary. Restored data counts only
/// while its restore is being committed.
pub(super) fn may_report_position(node: &Node) -> bool {
    let state = node.consensus.state();
    let driver_state = node.lock_state();
    driver_state
        .memory
        .restored
        .as_ref()
        .is_none_or(|restored| restored.may_report_position(&state))
}

/// Resumes supplying WAL to the restored server after an agent restart.
pub(crate) fn resume_wal_supply(node: &Node, restores: &dyn Restores) {
    let plan = {
        let driver_state = node.lock_state();
        driver_state
            .restore_marker()
            .filter(|marker| marker.data.ready)
            .map(RestoreMarker::recovery_request)
    };
    // The plan exists only if the backup was restored completely (`ready`).
    if plan.is_some()
        && let Err(error) = restores.set_recovery_plan(plan)
    {
        tracing::error!(
            %error,
            "cannot supply WAL to the restored server; run \"pgctl restore\" with --abort or --step"
        );
    }
}

/// Sets the plan that defines which WAL the restored server may fetch. `None` stops the supply.
fn set_wal_supply(node: &Node, plan: Option<ActiveRecoveryPlan>) -> Result<(), PerformError> {
    match node.restores.get() {
        Some(restores) => restores.set_recovery_plan(plan).map_err(PerformError::Restore),
        None => Ok(()),
    }
}

/// Prepares the data directory for recovery to `target`, and reports a failure to the cluster. `round` numbers the
/// targets of the restore `id`, which the operator can change. With `resumes`, the data that is already restored is
/// kept, and only the plan changes.
pub(super) async fn restore(
    node: Arc<Node>,
    id: RequestId,
    round: u32,
    target: RestoreTarget,
    resumes: bool,
) -> Result<(), PerformError> {
    let outcome = try_restore(&node, &id, round, target, resumes).await;
    if let Err(error) = &outcome {
        let restore_command = RestoreCommand::AttemptFailed {
            id,
            round,
            why: format!("node \"{}\": {error}", node.consensus.state().name_of(node.id())),
        };
        let command = Command::Restore {
            request: None,
            action: Box::new(restore_command),
            at: agent_ports::wall_time::stamp(),
        };
        // This report is only for operators, and the next attempt sends it again.
        if let Err(error) = node.consensus.propose(command, Duration::from_secs(5)).await {
            tracing::warn!(%error, "could not report the restore failure to the cluster");
        }
    }
    outcome
}

/// Stops the server, plans the recovery, replaces the data directory with the backup (unless the recovery `resumes`),
/// and marks the data as ready to start. The server's applied configuration is forgotten.
async fn try_restore(
    node: &Arc<Node>,
    id: &RequestId,
    round: u32,
    mut target: RestoreTarget,
    resumes: bool,
) -> Result<(), PerformError> {
    let server = server_of(node)?;
    let restores = node.restores.get().ok_or(PerformError::NoRepository)?;
    let system_id = node.consensus.state().system_id.ok_or(PerformError::NoSystemId)?;
    // A version number such as 150018 has the major version before its last four digits.
    let major = server.instance.version_num() / 10_000;
    server.instance.data_directory().check_movable()?;
    let mut applied_conf = server.operation_lock.lock().await;
    applied_conf.conf = None;
    server
        .instance
        .lifecycle()
        .stop(StopMode::Immediate, STOP_TIMEOUT)
        .await?;
    server.instance.lifecycle().wait_exit(STOP_TIMEOUT).await?;
    // The marker of an earlier attempt of the same restore, if any.
    let earlier_marker = node
        .lock_state()
        .restore_marker()
        .cloned()
        .filter(|marker| marker.data.id == *id);
    if resumes && let Some(marker) = &earlier_marker {
        // Keep the same backup. A plan from a newer one would omit WAL that this server still needs.
        target.backup = Some(marker.data.backup.clone());
    }
    let earlier_aside = earlier_marker.as_ref().and_then(|it| it.aside.clone());
    let planned = restores
        .plan(system_id, major, target, earlier_aside)
        .await
        .map_err(PerformError::Restore)?;
    let (aside, aside_condition) = old_directory(node, server, earlier_marker.as_ref());
    // `order` holds the recovery plan, and `settings` the recovery target. `ready` is set once the backup has been
    // restored completely.
    let mut marker = RestoreMarker {
        data: RestoredData {
            id: id.clone(),
            round,
            ready: false,
            backup: planned.backup,
            stop: planned.stop,
        },
        aside,
        aside_condition,
        order: planned.recovery_plan,
        settings: planned.settings,
    };
    if !resumes {
        replace_data(node, server, &**restores, system_id, &marker).await?;
    }
    // The data is in place, so the server may now start and fetch the WAL of the plan.
    marker.data.ready = true;
    set_wal_supply(node, Some(marker.recovery_request()))?;
    set_marker(node, Some(marker)).await?;
    Ok(())
}

/// Returns where the old data directory is set aside, and its condition, which `revert_restore` reinstates. If an
/// earlier attempt has already set it aside, both come from that attempt's marker.
fn old_directory(
    node: &Node,
    server: &ManagedServer,
    earlier_marker: Option<&RestoreMarker>,
) -> (Option<PathBuf>, AsideCondition) {
    if let Some(marker) = earlier_marker {
        return (marker.aside.clone(), marker.aside_condition);
    }
    let has_data = server.instance.data_directory().has_data();
    let path = has_data.then(|| server.instance.data_directory().pre_restore_path());
    let data_state = node.lock_state().memory.stored();
    // Data that was `rewound` needs WAL to become consistent.
    let condition = AsideCondition {
        broken: data_state.broken,
        needs_wal: data_state.rewound,
    };
    (path, condition)
}

/// Stores `marker` before any directory changes. Then sets the old data aside, and restores the marker's backup.
async fn replace_data(
    node: &Node,
    server: &ManagedServer,
    restores: &dyn Restores,
    system_id: SystemId,
    marker: &RestoreMarker,
) -> Result<(), PerformError> {
    set_marker(node, Some(marker.clone())).await?;
    node.mark_history_unknown().await?;
    set_wal_supply(node, None)?;
    let (instance, dir) = (server.instance.clone(), marker.aside.clone());
    run_file_operation(move || match dir {
        Some(dir) => instance.data_directory().clear_for_restore(&dir),
        None => instance.data_directory().remove_restored(),
    })
    .await?;
    let backup = marker.data.backup.clone();
    super::copy::restore_files(node, restores, system_id, backup, ProcedureKind::Restore).await
}

/// Runs a file operation of the server on a blocking thread.
async fn run_file_operation(
    work: impl FnOnce() -> Result<(), PgError> + Send + 'static,
) -> Result<(), PerformError> {
    Ok(tokio::task::spawn_blocking(work).await??)
}

/// Replaces the restored data directory with the old one.
pub(super) async fn revert_restore(node: Arc<Node>, id: RequestId) -> Result<(), PerformError> {
    let server = server_of(&node)?;
    let mut applied_conf = server.operation_lock.lock().await;
    applied_conf.conf = None;
    let Some(marker) = node
        .lock_state()
        .restore_marker()
        .cloned()
        .filter(|marker| marker.data.id == id)
    else {
        return Ok(());
    };
    set_wal_supply(&node, None)?;
    let (instance, dir) = (server.instance.clone(), marker.aside.clone());
    run_file_operation(move || match dir {
        Some(dir) => instance.data_directory().move_back(&dir),
        None => instance.data_directory().remove_restored(),
    })
    .await?;
    // If the old directory was broken or needed WAL when it was set aside, it still does.
    if !marker.aside_condition.is_intact() {
        node.update_data_state(|data_state| DataState {
            broken: marker.aside_condition.broken,
            rewound: marker.aside_condition.needs_wal,
            ..data_state
        })
        .await?;
    }
    set_marker(&node, None).await?;
    record_event(
        &node,
        EventKind::OldDataReturned,
        "the data directory from before the restore is back in place".to_owned(),
    );
    Ok(())
}

/// Makes the restored data the cluster's data by removing the marker.
pub(super) async fn keep_restored_data(node: &Arc<Node>) -> Result<(), PerformError> {
    let Some(marker) = node.lock_state().restore_marker().cloned() else {
        return Ok(());
    };
    set_wal_supply(node, None)?;
    set_marker(node, None).await?;
    if let Some(aside) = &marker.aside {
        record_event(
            node,
            EventKind::RestoredDataKept,
            format!(
                "the data directory from before the restore is in {}; delete it when you no longer need it",
                aside.display()
            ),
        );
    }
    Ok(())
}
