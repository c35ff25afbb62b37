//! Computes restore windows: the time ranges to which point-in-time recovery is possible.

use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::wal::inventory::Inventory;
use agent_core::pg::{Lsn, TimelineId};
use serde::Serialize;

/// A time range in one timeline history, every point of which can be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RestoreWindow {
    /// The timeline on which the window ends.
    pub timeline: TimelineId,
    /// The end of the window's first backup, in Unix milliseconds.
    pub from_ms: i64,
    pub from_lsn: Lsn,
    /// The name of the last segment.
    pub to: String,
    /// When the last segment was archived, in Unix milliseconds. Commits until shortly before then are restorable.
    pub to_ms: Option<i64>,
    /// The IDs of the backups in the window.
    pub backups: Vec<String>,
    /// The number of the last segment.
    #[serde(skip)]
    reach: u64,
}

/// Returns the restore windows, sorted by start time. A backup whose later WAL has been deleted forms its own window.
#[must_use]
pub fn windows(backups: &[BackupMetadata], inventory: &Inventory) -> Vec<RestoreWindow> {
    let restorable = complete_backups(backups, inventory);
    let timelines = inventory.timelines();
    let mut found: Vec<RestoreWindow> = Vec::new();
    for timeline in &timelines {
        let mut timeline_windows: Vec<RestoreWindow> = Vec::new();
        let reaching = restorable
            .iter()
            .filter(|entry| entry.can_reach(inventory, *timeline));
        for entry in reaching {
            let spans = inventory.recovery_ranges(entry.start_timeline(inventory), entry.start, *timeline);
            // `reach` is the timeline and number of the last segment that recovery can replay before any gap.
            let Some(reach) = spans.and_then(|spans| inventory.last_reachable_segment(&spans)) else {
                continue;
            };
            // Report each window only under the timeline on which it ends.
            if reach.0 != *timeline || continues_on_later_timeline(entry, inventory, *timeline, reach.1) {
                continue;
            }
            // Backups that reach the same segment share a window, which starts at the oldest of them.
            match timeline_windows.iter_mut().find(|window| window.reach == reach.1) {
                Some(window) => window.backups.push(entry.id.clone()),
                None => timeline_windows.push(RestoreWindow {
                    timeline: *timeline,
                    from_ms: entry.ended_ms,
                    from_lsn: entry.stop,
                    to: inventory.segment_name(reach.0, reach.1),
                    to_ms: inventory.written_ms.get(&reach).copied(),
                    backups: vec![entry.id.clone()],
                    reach: reach.1,
                }),
            }
        }
        found.extend(timeline_windows);
    }
    found.sort_by_key(|window| (window.from_ms, window.timeline));
    found
}

/// Returns whether recovery from `entry` can replay `timeline` through segment `reach` and continue on a later
/// timeline.
fn continues_on_later_timeline(
    entry: &BackupMetadata,
    inventory: &Inventory,
    timeline: TimelineId,
    reach: u64,
) -> bool {
    let later = inventory.histories.keys().filter(|later| **later != timeline);
    later
        .filter(|later| entry.can_reach(inventory, **later))
        .filter_map(|later| inventory.recovery_ranges(entry.start_timeline(inventory), entry.start, *later))
        .any(|spans| {
            let covers = spans
                .iter()
                .any(|span| span.timeline == timeline && span.last != u64::MAX && span.last >= reach);
            covers
                && inventory
                    .last_reachable_segment(&spans)
                    .is_some_and(|(end, _)| end != timeline)
        })
}
