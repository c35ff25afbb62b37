//! Has the primary archive the timeline history files. An *epoch* is the numbered period of one primary, whose write
//! *gate* is open once it accepts writes.

use super::actions::background::spawn_background;
use super::node::{ManagedServer, Node};
use super::state::BackgroundTask;
use agent_core::cluster::ClusterState;
use std::sync::Arc;

/// Once per epoch and agent start: queues the last segments of earlier timelines that no server has queued, and
/// completes the timeline history in the operator's WAL archive.
pub(super) fn archive_history(node: &Arc<Node>, server: &ManagedServer, state: &ClusterState) {
    let (epoch, current) = (state.epoch, state.timeline);
    if !node.gate_open(epoch) || node.lock_state().primary.history_archived == Some(epoch) {
        return;
    }
    // The earliest timeline in the recorded history of primaries. Later timeline IDs were chosen by pgctl.
    let first = state.history.iter().find_map(|record| record.position);
    let first = first.map_or(current, |position| position.timeline);
    let (instance, task_node) = (server.instance.clone(), node.clone());
    spawn_background(node, BackgroundTask::ArchiveHistory, async move {
        instance.wal_archiver().archive_switched_segments(current).await?;
        instance
            .wal_archiver()
            .archive_history_files(first, current)
            .await?;
        task_node.lock_state().primary.history_archived = Some(epoch);
        Ok(())
    });
}
