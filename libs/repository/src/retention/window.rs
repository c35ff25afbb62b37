//! Computes restore windows: the time ranges to which point-in-time recovery is possible.
//!
//! Recovery from a backup can replay archived WAL along a timeline's history until the first missing segment. A window
//! therefore runs from the end of a backup to that last reachable segment. The `Inventory` lists the archived segments
//! and timeline histories. A *fork* is the LSN at which a new timeline leaves its parent.

use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::wal::inventory::{Inventory, SegmentRange};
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
    // Finding the ends is expensive, so it is done once for all backups of one place.
    let mut ends_by_place = BTreeMap::new();
    let mut windows: BTreeMap<(TimelineId, u64), RestoreWindow> = BTreeMap::new();
    for backup in complete_backups(backups, inventory) {
        let place = forks.place_of(backup, inventory);
        let ends = ends_by_place
            .entry(place)
            .or_insert_with(|| recovery_ends(backup, inventory));
        for &(timeline, last) in ends.iter() {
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

/// Where a backup lies among the forks and gaps. Recovery ends at the same segments for all backups of one place. The
/// fields are only compared, as a cache key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    start_timeline: TimelineId,
    /// The last segment on `start_timeline` before the first gap after the backup's start.
    last_before_gap: Option<u64>,
    /// The first fork from `start_timeline` since the backup's start.
    fork_after_start: Option<Lsn>,
    /// The first such fork after the backup's first segment.
    fork_after_first_segment: Option<Lsn>,
    stop_timeline: TimelineId,
    /// The first fork from `stop_timeline` since the backup's end.
    fork_after_stop: Option<Lsn>,
    /// The backup's first segment, if a fork makes recovery read it from another timeline.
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

    /// Returns the first fork from `timeline` at or after `from`.
    fn next_fork(&self, timeline: TimelineId, from: Lsn) -> Option<Lsn> {
        self.0.get(&timeline)?.range(from..).next().copied()
    }

    fn place_of(&self, backup: &BackupMetadata, inventory: &Inventory) -> Place {
        let start_timeline = backup.start_timeline(inventory);
        let first_segment = inventory.segment_number(backup.start);
        let first_segment_end = Lsn((first_segment + 1) * inventory.segment_bytes);
        let fork_after_start = self.next_fork(start_timeline, backup.start);
        let fork_after_first_segment = self.next_fork(start_timeline, first_segment_end);
        let forks_in_first_segment = fork_after_start != fork_after_first_segment;
        Place {
            start_timeline,
            last_before_gap: inventory.end_of_run(start_timeline, first_segment),
            fork_after_start,
            fork_after_first_segment,
            stop_timeline: backup.timeline,
            fork_after_stop: self.next_fork(backup.timeline, backup.stop),
            forked_segment: forks_in_first_segment.then_some(first_segment),
        }
    }
}

/// Returns the last segment of each timeline on which a recovery from `backup` can end, unless a recovery can also pass
/// through that segment to a later timeline.
fn recovery_ends(backup: &BackupMetadata, inventory: &Inventory) -> Vec<(TimelineId, u64)> {
    let start_timeline = backup.start_timeline(inventory);
    let mut ends = Vec::new();
    let mut passed = PassedSegments::default();
    let mut timelines = BTreeSet::from([backup.timeline]);
    timelines.extend(
        inventory
            .histories
            .range(backup.timeline..)
            .map(|(timeline, _)| *timeline),
    );
    for timeline in timelines.into_iter().rev() {
        // If a later timeline's recovery has passed all of this one, it has also passed its ancestors.
        if passed.covers_timeline(timeline, inventory) || !backup.can_reach(inventory, timeline) {
            continue;
        }
        let spans = inventory
            .recovery_ranges(start_timeline, backup.start, timeline)
            .unwrap_or_default();
        let Some((end_timeline, last)) = inventory.last_reachable_segment(&spans) else {
            continue;
        };
        if end_timeline == timeline {
            ends.push((timeline, last));
        }
        passed.add_recovery(&spans, end_timeline);
    }
    ends.retain(|&(timeline, last)| !passed.covers(timeline, last));
    ends
}

/// For each timeline, the last of its segments that is in the path of a recovery which ends on another timeline.
#[derive(Default)]
struct PassedSegments(BTreeMap<TimelineId, u64>);

impl PassedSegments {
    /// Adds a recovery along `spans` that ends on `end_timeline`.
    fn add_recovery(&mut self, spans: &[SegmentRange], end_timeline: TimelineId) {
        for span in spans {
            let is_open_ended = span.last == u64::MAX;
            if span.timeline != end_timeline && !is_open_ended {
                let last = self.0.entry(span.timeline).or_default();
                *last = span.last.max(*last);
            }
        }
    }

    fn covers(&self, timeline: TimelineId, number: u64) -> bool {
        self.0.get(&timeline).is_some_and(|last| *last >= number)
    }

    /// Returns whether a recovery passes through `timeline`, including all its archived segments.
    fn covers_timeline(&self, timeline: TimelineId, inventory: &Inventory) -> bool {
        let last_archived = inventory.segments.get(&timeline).and_then(SegmentSet::last);
        self.covers(timeline, last_archived.unwrap_or(0))
    }
}
