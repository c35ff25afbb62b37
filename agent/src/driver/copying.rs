//! Creates a standby's data directory from a base backup of a running server or from a repository.

use super::node::{Errand, Node};
use super::perform::{PerformError, errand, note, server_of};
use agent_core::cluster::{ClusterState, ProcedureKind, WorkUnit};
use agent_core::decide::node::{BackupSight, Rung};
use agent_core::ids::Epoch;
use agent_core::time::MonoTime;
use agent_core::view::Upstream;
use agent_ports::failpoint;
use agent_postgres::PgError;
use std::sync::Arc;
use std::time::Duration;

/// How long the result of a backup search is cached.
const BELIEVED: Duration = Duration::from_secs(60);
/// A repository that does not respond within this time is treated as having no backup.
const LOOK: Duration = Duration::from_secs(15);

/// Returns the cached newest backup: `Some(None)` if there is none, or `None` if a search is needed.
pub(super) fn known_backup(node: &Node, now: MonoTime) -> Option<Option<BackupSight>> {
    if node.restores.get().is_none() {
        return Some(None);
    }
    let desk = node.desk();
    let (at, found) = desk.backup.as_ref()?;
    (now.since(*at) < BELIEVED).then(|| found.clone())
}

pub(super) fn look_for_backup(node: &Arc<Node>, state: &ClusterState) {
    let (Some(system_id), Some(restores), Some(server)) =
        (state.system_id, node.restores.get().cloned(), &node.server)
    else {
        return;
    };
    let major = server.instance.version_num() / 10_000;
    let looking = node.clone();
    errand(node, Errand::LookForBackup, async move {
        let looked = tokio::time::timeout(LOOK, restores.newest(system_id, major)).await;
        let found = match looked {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => {
                tracing::warn!(error, "could not find a backup to restore from");
                None
            }
            Err(_) => {
                tracing::warn!("the search for a backup timed out; continuing without the repositories");
                None
            }
        };
        let now = looking.clock.now();
        looking.desk().backup = Some((now, found));
        Ok(())
    });
}

/// Takes a base backup from a running server.
pub(super) async fn copy(node: Arc<Node>, from: Upstream, epoch: Epoch) -> Result<(), PerformError> {
    let server = server_of(&node)?;
    let mut hands = server.hands.lock().await;
    hands.conf = None;
    let rung = (!is_holder(&node.consensus.state(), &from)).then_some(Rung::Standby);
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
    let known = server.instance.copy_found_damage();
    let copied = server.instance.base_backup(&from, progress).await;
    node.meters.clear(ProcedureKind::Reinit);
    if let Err(error) = copied {
        if !known && server.instance.copy_found_damage() {
            let text = format!(
                "{} has damaged pages; the next copy does not verify checksums: {error}",
                from.host
            );
            super::perform::note(&node, "data-damaged", text);
        }
        node.desk().memory.failed_rungs.extend(rung);
        return Err(error.into());
    }
    came(&node, epoch, rung).await
}

/// Restores a backup from a repository. Later WAL comes from the archive and from streaming.
pub(super) async fn restore(node: Arc<Node>, backup: String, epoch: Epoch) -> Result<(), PerformError> {
    let server = server_of(&node)?;
    let mut hands = server.hands.lock().await;
    hands.conf = None;
    let source = node.restores.get().cloned().zip(node.consensus.state().system_id);
    let (restores, system_id) = source.ok_or(PgError::NotRunning {
        doing: "restore without a repository",
    })?;
    let id = backup.clone();
    let restored = server
        .instance
        .take_restored(|place| async move { restores.restore(system_id, id, place).await })
        .await;
    if let Err(error) = restored {
        let mut desk = node.desk();
        desk.memory.failed_rungs.insert(Rung::Repository);
        return Err(error.into());
    }
    note(
        &node,
        "restored-from-backup",
        format!("restored the data directory from backup {backup}"),
    );
    came(&node, epoch, Some(Rung::Repository)).await?;
    failpoint::reach("standby-restored");
    Ok(())
}

async fn came(node: &Node, epoch: Epoch, by: Option<Rung>) -> Result<(), PerformError> {
    match by {
        // A backup contains no WAL, so its server could not start without an upstream.
        Some(Rung::Repository) => node.mark_rewound(epoch).await?,
        _ => node.mark(Some(epoch), false).await?,
    }
    let mut desk = node.desk();
    desk.came_by = by;
    desk.memory.diverged = None;
    desk.memory.rewind_failed = None;
    desk.rewind_failures.1 = 0;
    Ok(())
}

fn is_holder(state: &ClusterState, from: &Upstream) -> bool {
    let address = state.holder.and_then(|holder| state.replication_address(holder));
    address == Some((from.host.as_str(), from.port))
}
