//! Selects the WAL that expires, after the backups to keep have been selected.
//!
//! Every kept backup needs the WAL that makes it consistent. A backup that is kept as `Last`, `Within`, `BeginsWindow`
//! or `Newest` also *opens a restore window* for point-in-time recovery: it needs all later WAL, on every timeline that
//! it can reach.
//!
//! A segment expires if no kept backup needs it and it was archived before the *horizon*: the start time of the oldest
//! backup that opens a restore window. Segments archived later may belong to a timeline whose history file has not
//! arrived yet.
//!
//! `Selector::reasons` has the reasons to keep each backup, and the `Inventory` lists the archived WAL.

use super::{ExpiredWal, KeepReason, Selector};
use crate::backup::backup_metadata::BackupMetadata;
use crate::wal::inventory::{Inventory, SegmentRange, ranges_from_numbers};
use pg_formats::TimelineId;
use std::collections::BTreeMap;

pub(super) struct WalSelection {
    pub expired: Vec<ExpiredWal>,
    pub needed: Vec<SegmentRange>,
}

impl WalSelection {
    /// Expires only the WAL that `other` expires too, and needs the WAL that either needs.
    pub(super) fn also_keep(&mut self, other: WalSelection, inventory: &Inventory) {
        let expired_by_other = Vec::from_iter(other.expired.iter().map(|it| it.span));
        let mut expired_by_both = Vec::new();
        for ExpiredWal { span, .. } in &self.expired {
            let kept_by_other = span.without(&expired_by_other);
            let common = span.without(&kept_by_other).into_iter();
            expired_by_both.extend(common.map(|span| ExpiredWal::of(inventory, span)));
        }
        self.expired = expired_by_both;
        self.needed.extend(other.needed);
    }
}

impl ExpiredWal {
    fn of(inventory: &Inventory, span: SegmentRange) -> ExpiredWal {
        let sizes = inventory
            .sizes
            .range((span.timeline, span.first)..=(span.timeline, span.last));
        ExpiredWal {
            span,
            stored_bytes: sizes.map(|(_, bytes)| bytes).sum(),
        }
    }
}

impl KeepReason {
    fn opens_restore_window(&self) -> bool {
        matches!(
            self,
            KeepReason::Last | KeepReason::Within | KeepReason::BeginsWindow | KeepReason::Newest
        )
    }
}

impl Selector<'_> {
    /// Returns the expired WAL and the needed ranges.
    pub(super) fn select_wal(&self) -> WalSelection {
        let inventory = self.input.inventory;
        let mut needed = Vec::new();
        for entry in self.input.backups {
            if self.reasons.contains_key(&entry.id) {
                needed.extend(entry.required_wal(inventory));
            }
        }
        let mut openers = self.restorable.clone();
        openers.retain(|entry| self.opens_restore_window(entry));
        needed.extend(reachable_wal(&openers, inventory));
        let needed = SegmentRange::merge(needed);
        let expired = match openers.iter().map(|entry| entry.begun_ms).min() {
            Some(horizon_ms) => unneeded_wal_before(horizon_ms, &needed, inventory),
            // Without a horizon, no WAL is known to be unneeded.
            None if self.input.successors.is_empty() => Vec::new(),
            // All WAL of a cluster that an upgrade has replaced counts as old enough.
            None => unneeded_wal_before(i64::MAX, &needed, inventory),
        };
        WalSelection { expired, needed }
    }

    fn opens_restore_window(&self, entry: &BackupMetadata) -> bool {
        let reasons = self.reasons.get(&entry.id);
        reasons.is_some_and(|reasons| reasons.iter().any(KeepReason::opens_restore_window))
    }
}

/// Returns the segments outside `needed` that were archived before `horizon_ms`.
fn unneeded_wal_before(horizon_ms: i64, needed: &[SegmentRange], inventory: &Inventory) -> Vec<ExpiredWal> {
    let mut expired_wal = Vec::new();
    for (timeline, numbers) in &inventory.segments {
        let is_old_enough = |number: &u64| {
            let written = inventory.written_ms.get(&(*timeline, *number));
            written.is_some_and(|written| *written < horizon_ms)
        };
        let whole = SegmentRange {
            timeline: *timeline,
            first: 0,
            last: u64::MAX,
        };
        let unneeded = whole.without(needed).into_iter();
        let unneeded = unneeded
            .flat_map(|span| numbers.range(span.first..=span.last))
            .filter(is_old_enough);
        let spans = ranges_from_numbers(*timeline, unneeded).into_iter();
        expired_wal.extend(spans.map(|span| ExpiredWal::of(inventory, span)));
    }
    expired_wal
}

/// Backups, grouped by the timelines on which they start and end.
type BackupGroups<'a> = BTreeMap<(TimelineId, TimelineId), Vec<&'a BackupMetadata>>;

/// Returns the WAL that a recovery from any of `backups` can replay, on every timeline that it can reach.
fn reachable_wal(backups: &[&BackupMetadata], inventory: &Inventory) -> Vec<SegmentRange> {
    let groups = group_earliest_backups(backups, inventory);
    let mut targets = inventory.timelines();
    targets.extend(backups.iter().map(|it| it.timeline));
    let mut reachable = Vec::new();
    for target in targets {
        reachable.extend(wal_leading_to(target, &groups, inventory));
    }
    reachable
}

/// Groups `backups` by their timelines. To save work, omits a backup if its group has one that starts and stops no
/// later, because that one reaches all the same WAL.
fn group_earliest_backups<'a>(backups: &[&'a BackupMetadata], inventory: &Inventory) -> BackupGroups<'a> {
    let mut groups: BackupGroups<'a> = BTreeMap::new();
    for &backup in backups {
        let timelines = (backup.start_timeline(inventory), backup.timeline);
        let group = groups.entry(timelines).or_default();
        let is_redundant = group
            .iter()
            .any(|it| it.start <= backup.start && it.stop <= backup.stop);
        if !is_redundant {
            group.push(backup);
        }
    }
    groups
}

/// Returns the WAL that recoveries from the backups in `groups` replay on their way to the timeline `target`.
fn wal_leading_to(target: TimelineId, groups: &BackupGroups<'_>, inventory: &Inventory) -> Vec<SegmentRange> {
    let mut replayed = Vec::new();
    // For each timeline, the segment from which `replayed` already has the whole path to `target`.
    let mut covered_from: BTreeMap<TimelineId, u64> = BTreeMap::new();
    for ((start_timeline, _), group) in groups {
        for backup in group {
            let first_segment = inventory.segment_number(backup.start);
            let is_covered = covered_from
                .get(start_timeline)
                .is_some_and(|from| *from <= first_segment);
            if is_covered || !backup.can_reach(inventory, target) {
                continue;
            }
            let ranges = inventory.recovery_ranges(*start_timeline, backup.start, target);
            for range in ranges.unwrap_or_default() {
                covered_from.insert(range.timeline, range.first);
                replayed.push(range);
            }
        }
    }
    replayed
}
