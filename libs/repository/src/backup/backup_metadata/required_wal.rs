//! Determines the WAL that a base backup needs to become consistent, and the timelines that its recovery can follow.
//!
//! The `Inventory` lists the WAL segments and timeline histories in the repository. A history has one entry in
//! `switches` for each ancestor: its `timeline`, and the LSN `end` at which the next timeline forked from it.

use super::BackupMetadata;
use crate::backup::chains::Chains;
use crate::wal::inventory::{Inventory, SegmentRange, WalGap};
use pg_formats::{Lsn, TimelineId};

impl BackupMetadata {
    /// Returns the gaps in the WAL that this backup needs to reach consistency. The backup is complete if there are
    /// none.
    #[must_use]
    pub fn missing_wal(&self, inventory: &Inventory) -> Vec<WalGap> {
        let spans = self.required_wal(inventory);
        spans
            .into_iter()
            .flat_map(|span| inventory.gaps_in(span))
            .collect()
    }

    /// Returns the WAL segments from the backup's start to its end. If a timeline switch follows the end within the
    /// same segment, that segment may be archived only on the later timeline, which starts with a copy of it.
    #[must_use]
    pub fn required_wal(&self, inventory: &Inventory) -> Vec<SegmentRange> {
        let on_own_timeline = self.required_wal_along(inventory, self.timeline);
        let is_archived = |spans: &Vec<SegmentRange>| {
            spans
                .iter()
                .all(|span| inventory.missing_ranges(*span).is_empty())
        };
        if is_archived(&on_own_timeline) {
            return on_own_timeline;
        }
        let later_timelines = inventory.histories.keys().copied();
        let later_timelines = later_timelines
            .filter(|timeline| *timeline != self.timeline && self.can_reach(inventory, *timeline));
        let mut alternatives = later_timelines.map(|timeline| self.required_wal_along(inventory, timeline));
        alternatives
            .find(|spans| !spans.is_empty() && is_archived(spans))
            .unwrap_or(on_own_timeline)
    }

    /// Returns the segments from the backup's start to its end in the history of `timeline`.
    fn required_wal_along(&self, inventory: &Inventory, timeline: TimelineId) -> Vec<SegmentRange> {
        // `stop` is exclusive, so the last segment is the one that contains the byte before it.
        let last_segment = inventory.segment_number(Lsn(self.stop.0.saturating_sub(1)));
        // These are the segments that a recovery from `start` reads on each timeline. Cut them off after
        // `last_segment`.
        let spans = inventory
            .recovery_ranges(self.start_timeline(inventory), self.start, timeline)
            .unwrap_or_default();
        let clipped = spans.into_iter().map(|span| SegmentRange {
            last: span.last.min(last_segment),
            ..span
        });
        clipped.filter(|span| span.first <= span.last).collect()
    }

    /// Returns the timeline of the backup's first WAL. A backup of a standby can start on an earlier timeline than it
    /// ends on.
    #[must_use]
    pub fn start_timeline(&self, inventory: &Inventory) -> TimelineId {
        inventory
            .histories
            .get(&self.timeline)
            .and_then(|history| history.switches.iter().find(|switch| self.start < switch.end))
            .map_or(self.timeline, |switch| switch.timeline)
    }

    /// Returns whether recovery from this backup can follow `timeline`. That must be the backup's timeline, or have
    /// forked from it after the backup's end.
    #[must_use]
    pub fn can_reach(&self, inventory: &Inventory, timeline: TimelineId) -> bool {
        timeline == self.timeline
            || inventory.histories.get(&timeline).is_some_and(|history| {
                history
                    .switches
                    .iter()
                    .any(|switch| switch.timeline == self.timeline && self.stop <= switch.end)
            })
    }
}

/// Returns the backups that can be restored now: their required WAL is archived, and all their ancestors exist.
#[must_use]
pub fn complete_backups<'a>(backups: &'a [BackupMetadata], inventory: &Inventory) -> Vec<&'a BackupMetadata> {
    let chains = Chains::new(backups);
    let is_complete =
        |it: &&BackupMetadata| it.missing_wal(inventory).is_empty() && chains.of(&it.id).is_some();
    backups.iter().filter(is_complete).collect()
}
