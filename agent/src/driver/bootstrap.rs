//! Finds where this node's WAL ends during *bootstrap*, the first start of a cluster. If several nodes already have
//! data directories, the Raft leader compares these positions to choose the first primary.

use super::actions::background::spawn_background;
use super::node::{ManagedServer, Node};
use super::node_loop::MAX_REPORT_AGE;
use super::state::BackgroundTask;
use agent_core::cluster::ClusterState;
use agent_core::view::PgObservation;
use pg_formats::WalScan;
use std::sync::Arc;
use std::time::{Duration, Instant};

const RESCAN_AFTER: Duration = Duration::from_secs(1);

/// Returns the latest scan of the WAL, if another node has data too. Keeps scanning in the background.
pub(super) fn wal_scan(
    node: &Arc<Node>,
    server: &ManagedServer,
    state: &ClusterState,
    pg: &PgObservation,
) -> Option<WalScan> {
    // There is nothing to choose if the cluster already has a primary (`holder`), or replicates from another cluster.
    if state.holder.is_some() || state.following.is_some() {
        return None;
    }
    // A cached scan is valid only for the same database, checkpoint and server process.
    let key = pg
        .control
        .map(|control| (control.system_id, control.checkpoint, pg.postmaster_pid))?;
    let peers = node.peers(node.clock.now(), MAX_REPORT_AGE);
    let mut others = peers.iter().filter_map(|report| report.pg.as_ref());
    // Return `None` unless another node reports a control file.
    others.find(|other| other.control.is_some())?;
    let (task_node, instance) = (node.clone(), server.instance.clone());
    spawn_background(node, BackgroundTask::ScanWal, async move {
        let started = Instant::now();
        let scan = match instance.wal_files().scan_wal().await {
            Ok(end) => WalScan::End(end),
            Err(error) => WalScan::Failed {
                error: error.to_string(),
            },
        };
        task_node.lock_state().wal_scan.record(key, scan);
        // A blocked bootstrap must not keep the disk busy.
        tokio::time::sleep(RESCAN_AFTER.max(started.elapsed() * 4)).await;
        Ok(())
    });
    node.lock_state().wal_scan.get(key)
}
