//! Archives the segments and timeline history files that PostgreSQL leaves out. An *epoch* is the numbered period of one
//! primary, whose write *gate* is open once it accepts writes.

use super::actions::background::spawn_background;
use super::node::{ManagedServer, Node};
use super::state::BackgroundTask;
use agent_core::cluster::ClusterState;
use agent_core::view::StandbyView;
use std::sync::Arc;

/// The smallest WAL segment size that PostgreSQL allows.
const MIN_SEGMENT_BYTES: u64 = 1 << 20;

/// Queues the segments that a standby has replayed without receiving their end, whenever replay may have left one.
pub(super) fn archive_replayed_segments(node: &Arc<Node>, server: &ManagedServer, standby: &StandbyView) {
    let (timeline, replayed) = (standby.position.timeline, standby.replay);
    let progress = (timeline, replayed.0.div_ceil(MIN_SEGMENT_BYTES));
    if node.lock_state().work.segments_queued == Some(progress) {
        return;
    }
    let (instance, task_node) = (server.instance.clone(), node.clone());
    spawn_background(node, BackgroundTask::ArchiveSegments, async move {
        let archiver = instance.wal_archiver();
        archiver
            .archive_switched_segments(timeline, Some(replayed))
            .await?;
        task_node.lock_state().work.segments_queued = Some(progress);
        Ok(())
    });
}

/// Once per epoch and agent start: queues the segments of earlier timelines that no server has queued, and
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
        instance
            .wal_archiver()
            .archive_switched_segments(current, None)
            .await?;
        instance
            .wal_archiver()
            .archive_history_files(first, current)
            .await?;
        task_node.lock_state().primary.history_archived = Some(epoch);
        Ok(())
    });
}
