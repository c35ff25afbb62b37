//! Creates a standby's data directory, either from a base backup of a running server or from a backup repository.
//!
//! The sources are the primary (the lease `holder`), another standby, and the repository, which `node.restores` reads.
//! If one of the last two fails, it is added to `failed_copy_sources`, so that the next attempt skips it. The parameter
//! `epoch` identifies the current primary, whose history the new copy follows.

use super::actions::background::spawn_background;
use super::actions::proposals::record_event;
use super::error::PerformError;
use super::node::{Node, server_of};
use super::reinit_check::{check_backup, check_server};
use super::state::BackgroundTask;
use agent_core::cluster::{ClusterState, EventKind, ProcedureKind, WorkUnit};
use agent_core::ids::Epoch;
use agent_core::restorable_backup::RestorableBackup;
use agent_core::time::MonoTime;
use agent_core::view::Upstream;
use agent_decide::node::{CopySource, Outcome};
use agent_ports::Restores;
use agent_ports::failpoint;
use agent_postgres::PgError;
use pg_formats::SystemId;
use std::sync::Arc;
use std::time::Duration;

/// A repository that does not respond within this time is treated as having no backup.
const BACKUP_SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the cached newest backup: `Some(None)` if there is none, or `None` if a search is needed.
pub(super) fn cached_backup(node: &Node, now: MonoTime) -> Option<Option<RestorableBackup>> {
    if node.restores.get().is_none() {
        return Some(None);
    }
    node.lock_state().backup_search.cached(now)
}

/// Searches the repositories in the background for the newest backup of this database and major version, and caches the
/// result.
pub(super) fn start_backup_search(node: &Arc<Node>, state: &ClusterState) {
    let (Some(system_id), Some(restores), Some(server)) =
        (state.system_id, node.restores.get().cloned(), &node.server)
    else {
        return;
    };
    let major = server.instance.version_num() / 10_000;
    let task_node = node.clone();
    spawn_background(node, BackgroundTask::SearchBackup, async move {
        let search_result =
            tokio::time::timeout(BACKUP_SEARCH_TIMEOUT, restores.newest(system_id, major)).await;
        let found = match search_result {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => {
                tracing::warn!(%error, "could not find a backup to restore from");
                None
            }
            Err(_) => {
                tracing::warn!("the search for a backup timed out; continuing without the repositories");
                None
            }
        };
        let now = task_node.clock.now();
        task_node.lock_state().backup_search.record(now, found);
        Ok(())
    });
}

/// Takes a base backup from a running server.
pub(super) async fn copy(node: Arc<Node>, from: Upstream, epoch: Epoch) -> Result<(), PerformError> {
    let server = server_of(&node)?;
    let mut applied = server.operation_lock.lock().await;
    // The data directory is about to be replaced, so forget which configuration was applied.
    applied.conf = None;
    // The primary is represented by `None`, because it is never skipped.
    let copy_source = (!is_primary(&node.consensus.state(), &from)).then_some(CopySource::Standby);
    if let Err(error) = Box::pin(check_server(&node, server, &from)).await {
        node.record(Outcome::CopyFailed(copy_source));
        return Err(error);
    }
    let progress = |bytes: u64, total: Option<u64>| {
        if total.is_some_and(|total| bytes > total / 2) {
            failpoint::reach("standby-copy-half-done");
        }
        node.meters
            .update(ProcedureKind::Reinit, WorkUnit::Bytes, bytes, total)
    };
    tracing::info!(
        host = from.host,
        port = from.port,
        "taking a base backup from a running server"
    );
    let damage_was_known = server.instance.data_copy().copy_found_damage();
    let copied = server.instance.data_copy().base_backup(&from, progress).await;
    node.meters.clear(ProcedureKind::Reinit);
    if let Err(error) = copied {
        if !damage_was_known && server.instance.data_copy().copy_found_damage() {
            let text = format!(
                "{} has damaged pages; the next copy does not verify checksums: {error}",
                from.host
            );
            record_event(&node, EventKind::DataDamaged, text);
        }
        node.record(Outcome::CopyFailed(copy_source));
        return Err(error.into());
    }
    record_copy(&node, epoch, copy_source).await
}

/// Restores a backup from a repository. Later WAL comes from the archive and from streaming.
pub(super) async fn restore(node: Arc<Node>, backup: String, epoch: Epoch) -> Result<(), PerformError> {
    let server = server_of(&node)?;
    let mut applied = server.operation_lock.lock().await;
    applied.conf = None;
    let source = node.restores.get().cloned().zip(node.consensus.state().system_id);
    let (restores, system_id) = source.ok_or(PgError::NotRunning {
        action: "restore without a repository",
    })?;
    let restored = async {
        check_backup(&node, server, &backup).await?;
        restore_files(
            &node,
            &*restores,
            system_id,
            backup.clone(),
            ProcedureKind::Reinit,
        )
        .await
    };
    let restored = restored.await;
    if let Err(error) = restored {
        node.record(Outcome::CopyFailed(Some(CopySource::Repository)));
        return Err(error);
    }
    record_event(
        &node,
        EventKind::RestoredFromBackup,
        format!("restored the data directory from backup {backup}"),
    );
    record_copy(&node, epoch, Some(CopySource::Repository)).await?;
    failpoint::reach("standby-restored");
    Ok(())
}

/// Restores the files of `backup` as the data directory, and reports the progress as that of a procedure of `kind`.
pub(super) async fn restore_files(
    node: &Node,
    restores: &dyn Restores,
    system_id: SystemId,
    backup: String,
    kind: ProcedureKind,
) -> Result<(), PerformError> {
    let meters = node.meters.clone();
    let progress = Box::new(move |done, total| meters.update(kind, WorkUnit::Bytes, done, Some(total)));
    let restored = server_of(node)?
        .instance
        .data_directory()
        .restore_with(|destination| restores.restore(system_id, backup, destination, progress))
        .await;
    node.meters.clear(kind);
    Ok(restored?)
}

/// Durably records whose history the new data directory follows. A `copy_source` of `None` is the primary.
async fn record_copy(node: &Node, epoch: Epoch, copy_source: Option<CopySource>) -> Result<(), PerformError> {
    match copy_source {
        // A backup contains no WAL, so its server could not start without an upstream.
        Some(CopySource::Repository) => node.mark_rewound(epoch).await?,
        _ => node.mark_following(epoch).await?,
    }
    node.record(Outcome::Copied(copy_source));
    Ok(())
}

/// Returns whether `from` is the replication address of the lease holder.
fn is_primary(state: &ClusterState, from: &Upstream) -> bool {
    let address = state.holder.and_then(|holder| state.replication_address(holder));
    address == Some((from.host.as_str(), from.port))
}
