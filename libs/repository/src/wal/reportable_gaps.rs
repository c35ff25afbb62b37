//! Selects the gaps in the archived WAL that an operator needs to know about. The `Inventory` lists the archived
//! segments.
//!
//! Two kinds of gaps are harmless. One is an upload that is still running, while later segments have already arrived.
//! The other is WAL that was written before archiving was enabled. A gap's `given_up` is set if a node discarded some
//! of its segments without archiving them. Such a gap is never harmless.

use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::wal::inventory::{Inventory, SegmentRange, WalGap};
use crate::wal::segment_set::SegmentSet;
use std::time::Duration;

/// A node archives no segment that is further ahead of one whose upload has not finished.
const UPLOADS_AHEAD: u64 = 8;

impl Inventory {
    /// Returns whether `gap` may be an upload in flight, which later ones have overtaken within `upload_time`.
    #[must_use]
    pub fn may_be_in_flight(&self, gap: &WalGap, now_ms: i64, upload_time: Duration) -> bool {
        let Some(first_missing) = crate::Segment::parse(&gap.first) else {
            return false;
        };
        let first_missing = first_missing.number(self.segment_bytes);
        let last_archived = self.segments.get(&gap.timeline).and_then(SegmentSet::last);
        let is_near_end = last_archived.is_some_and(|last| last <= first_missing + UPLOADS_AHEAD);
        let has_other_cause =
            gap.given_up.is_some() || self.damaged.contains_key(&(gap.timeline, first_missing));
        // `before_ms` is when the segment after the gap was archived.
        let is_recent = gap
            .before_ms
            .is_some_and(|ms| u128::from(ms.abs_diff(now_ms)) < upload_time.as_millis());
        is_near_end && is_recent && !has_other_cause
    }

    /// [`Inventory::wal_gaps`] without the WAL that was written before archiving was enabled.
    #[must_use]
    pub fn reportable_gaps(&self, backups: &[BackupMetadata]) -> Vec<WalGap> {
        let gaps = self.reportable_missing_ranges(backups.iter());
        gaps.map(|gap| self.describe_gap(gap.timeline, gap.first, gap.last))
            .collect()
    }

    /// Returns whether `backup` needs WAL from before the oldest segment that was ever archived, and one of `backups`
    /// that started after it is complete. Nodes archive their oldest WAL first, so that WAL will not arrive.
    ///
    /// The repository cannot show whether that WAL was lost or never archived. Its gap is therefore reported for as
    /// long as the backup exists.
    pub(crate) fn is_superseded_without_wal(
        &self,
        backup: &BackupMetadata,
        backups: &[BackupMetadata],
    ) -> bool {
        let stored = self.segments.values().filter_map(SegmentSet::first);
        let oldest = stored.chain(self.expired.iter().map(|range| range.first)).min();
        oldest.is_some_and(|oldest| self.segment_number(backup.start) < oldest)
            && complete_backups(backups, self)
                .iter()
                .any(|later| later.begun_ms > backup.ended_ms)
    }

    /// Returns the unexpected missing ranges, except those before the oldest segment and backup. Timeline histories
    /// also describe such WAL, but no restore can need it. Discarded WAL is always reported.
    pub(crate) fn reportable_missing_ranges<'a>(
        &self,
        backups: impl Iterator<Item = &'a BackupMetadata>,
    ) -> impl Iterator<Item = SegmentRange> {
        let segments = self.segments.values().filter_map(SegmentSet::first);
        let oldest = segments
            .chain(backups.map(|backup| self.segment_number(backup.start)))
            .min();
        self.unexpected_missing_ranges().into_iter().filter(move |gap| {
            oldest.is_some_and(|oldest| gap.last >= oldest)
                || self
                    .describe_gap(gap.timeline, gap.first, gap.last)
                    .given_up
                    .is_some()
        })
    }
}
