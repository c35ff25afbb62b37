//! Computes restore windows: the time ranges to which point-in-time recovery is possible.
//!
//! Recovery from a backup can replay archived WAL along a timeline's history until the first missing segment. A window
//! therefore runs from the end of a backup to that last reachable segment. The `Inventory` lists the archived segments
//! and timeline histories.

use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::wal::inventory::Inventory;
use crate::wal::segment_set::SegmentSet;
use pg_formats::{Lsn, TimelineId};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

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
}

/// Returns the restore windows, sorted by start time. A backup whose later WAL has been deleted forms its own window.
#[must_use]
pub fn windows(backups: &[BackupMetadata], inventory: &Inventory) -> Vec<RestoreWindow> {
    let forks = Forks::of(inventory);
    let mut known_ends = BTreeMap::new();
    let mut windows: BTreeMap<(TimelineId, u64), RestoreWindow> = BTreeMap::new();
    for backup in complete_backups(backups, inventory) {
        let ends = known_ends.entry(forks.place_of(backup, inventory));
        for &(timeline, last) in ends.or_insert_with(|| recovery_ends(backup, inventory)).iter() {
            // Backups that reach the same segment share a window, which starts at the oldest of them.
            let window = windows.entry((timeline, last)).or_insert_with(|| RestoreWindow {
                timeline,
                from_ms: backup.ended_ms,
                from_lsn: backup.stop,
                to: inventory.segment_name(timeline, last),
                to_ms: inventory.written_ms.get(&(timeline, last)).copied(),
                last_commit_us: None,
                backups: Vec::new(),
            });
            window.backups.push(backup.id.clone());
        }
    }
    let mut windows = Vec::from_iter(windows.into_values());
    windows.sort_by_key(|window| (window.from_ms, window.timeline));
    windows
}

/// The positions at which other timelines leave each timeline.
struct Forks(BTreeMap<TimelineId, BTreeSet<Lsn>>);

/// Where a backup lies among the forks and gaps. Recovery ends at the same segments for all backups of one place.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    start_timeline: TimelineId,
    end_of_run: Option<u64>,
    /// The next fork, and the next one in a later segment.
    forks_after_start: [Option<Lsn>; 2],
    timeline: TimelineId,
    fork_after_stop: Option<Lsn>,
    /// The first segment, if a fork makes recovery read it from another timeline.
    forked_segment: Option<u64>,
}

impl Forks {
    fn of(inventory: &Inventory) -> Forks {
        let mut forks: BTreeMap<TimelineId, BTreeSet<Lsn>> = BTreeMap::new();
        for switch in inventory.histories.values().flat_map(|history| &history.switches) {
            forks.entry(switch.timeline).or_default().insert(switch.end);
        }
        Forks(forks)
    }

    fn place_of(&self, backup: &BackupMetadata, inventory: &Inventory) -> Place {
        let next = |timeline, from: Lsn| self.0.get(&timeline)?.range(from..).next().copied();
        let (start_timeline, first) = (
            backup.start_timeline(inventory),
            inventory.segment_number(backup.start),
        );
        let next_segment = Lsn((first + 1) * inventory.segment_bytes);
        let forks_after_start = [backup.start, next_segment].map(|from| next(start_timeline, from));
        Place {
            start_timeline,
            end_of_run: inventory.end_of_run(start_timeline, first),
            forks_after_start,
            timeline: backup.timeline,
            fork_after_stop: next(backup.timeline, backup.stop),
            forked_segment: (forks_after_start[0] != forks_after_start[1]).then_some(first),
        }
    }
}

/// Returns the last segment of each timeline on which a recovery from `backup` can end, unless a recovery can also pass
/// through that segment to a later timeline.
fn recovery_ends(backup: &BackupMetadata, inventory: &Inventory) -> Vec<(TimelineId, u64)> {
    let start_timeline = backup.start_timeline(inventory);
    let mut ends = Vec::new();
    // The last segment of each timeline that a recovery which ends on another one would replay.
    let mut passed: BTreeMap<TimelineId, u64> = BTreeMap::new();
    let later = inventory
        .histories
        .range(backup.timeline..)
        .map(|(timeline, _)| *timeline);
    for timeline in BTreeSet::from_iter(later.chain([backup.timeline]))
        .into_iter()
        .rev()
    {
        // A later timeline's recovery has passed all of this one, and its ancestors.
        let last_archived = inventory.segments.get(&timeline).and_then(SegmentSet::last);
        if passed
            .get(&timeline)
            .is_some_and(|last| Some(*last) >= last_archived)
        {
            continue;
        }
        let spans = inventory.recovery_ranges(start_timeline, backup.start, timeline);
        let spans = spans
            .filter(|_| backup.can_reach(inventory, timeline))
            .unwrap_or_default();
        let Some(end) = inventory.last_reachable_segment(&spans) else {
            continue;
        };
        ends.extend((end.0 == timeline).then_some(end));
        for span in spans
            .iter()
            .filter(|it| it.timeline != end.0 && it.last != u64::MAX)
        {
            let last = passed.entry(span.timeline).or_default();
            *last = span.last.max(*last);
        }
    }
    ends.retain(|(timeline, last)| passed.get(timeline) < Some(last));
    ends
}
