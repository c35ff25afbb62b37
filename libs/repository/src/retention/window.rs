//! Computes restore windows: the time ranges to which point-in-time recovery is possible.
//!
//! Recovery from a backup can replay archived WAL along a timeline's history until the first missing segment. A window
//! therefore runs from the end of a backup to that last reachable segment. The `Inventory` lists the archived segments
//! and timeline histories.

use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::wal::inventory::Inventory;
use pg_formats::{Lsn, TimelineId};
use serde::Serialize;

/// A time range in one timeline history, every point of which can be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RestoreWindow {
    /// The timeline on which the window ends.
    pub timeline: TimelineId,
    /// The end of the window's first backup in Unix milliseconds, or its last commit if the WAL was read and that is later.
    pub from_ms: i64,
    pub from_lsn: Lsn,
    /// The name of the last segment.
    pub to: String,
    /// When the last segment was archived, in Unix milliseconds. Commits until shortly before then are restorable.
    pub to_ms: Option<i64>,
    /// The time of the last commit in Unix microseconds, if the WAL was read and has one. No later time is a target.
    #[serde(skip)]
    pub last_commit_us: Option<i64>,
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
    let mut all_windows: Vec<RestoreWindow> = Vec::new();
    for timeline in &timelines {
        let mut timeline_windows: Vec<RestoreWindow> = Vec::new();
        let usable_backups = restorable
            .iter()
            .filter(|backup| backup.can_reach(inventory, *timeline));
        for backup in usable_backups {
            let ranges = inventory.recovery_ranges(backup.start_timeline(inventory), backup.start, *timeline);
            // Find the last segment that recovery can replay before any gap, as a pair of timeline and segment number.
            let Some(reach) = ranges.and_then(|ranges| inventory.last_reachable_segment(&ranges)) else {
                continue;
            };
            // Report each window only under the timeline on which it ends.
            if reach.0 != *timeline || continues_on_later_timeline(backup, inventory, *timeline, reach.1) {
                continue;
            }
            // Backups that reach the same segment share a window, which starts at the oldest of them.
            match timeline_windows.iter_mut().find(|window| window.reach == reach.1) {
                Some(window) => window.backups.push(backup.id.clone()),
                None => timeline_windows.push(RestoreWindow {
                    timeline: *timeline,
                    from_ms: backup.ended_ms,
                    from_lsn: backup.stop,
                    to: inventory.segment_name(reach.0, reach.1),
                    to_ms: inventory.written_ms.get(&reach).copied(),
                    last_commit_us: None,
                    backups: vec![backup.id.clone()],
                    reach: reach.1,
                }),
            }
        }
        all_windows.extend(timeline_windows);
    }
    all_windows.sort_by_key(|window| (window.from_ms, window.timeline));
    all_windows
}

/// Returns whether recovery from `backup` can replay `timeline` through `last_segment` and continue on a later
/// timeline.
fn continues_on_later_timeline(
    backup: &BackupMetadata,
    inventory: &Inventory,
    timeline: TimelineId,
    reach: u64,
) -> bool {
    let later = inventory.histories.keys().filter(|later| **later != timeline);
    later
        .filter(|later| backup.can_reach(inventory, **later))
        .filter_map(|later| inventory.recovery_ranges(backup.start_timeline(inventory), backup.start, *later))
        .any(|spans| {
            // The later timeline must fork from `timeline` in or after that segment. Only a range that ends at a fork
            // has an end other than `u64::MAX`. Recovery must then also get past the fork without a gap.
            let forks_at_or_after_segment = spans
                .iter()
                .any(|span| span.timeline == timeline && span.last != u64::MAX && span.last >= reach);
            forks_at_or_after_segment
                && inventory
                    .last_reachable_segment(&spans)
                    .is_some_and(|(end_timeline, _)| end_timeline != timeline)
        })
}
