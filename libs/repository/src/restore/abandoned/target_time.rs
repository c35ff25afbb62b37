//! Determines whether a target time is in the timeline history that a recovery follows, the history of `current`.
//!
//! `locate_time` first finds the timeline that the cluster was on at that time:
//!
//! | That timeline is | Result |
//! |---|---|
//! | `current` | `InHistory` |
//! | An ancestor, and the time precedes any commit after the fork | `InHistory` |
//! | Any other, and the time is not after its last commit | `Abandoned` |
//! | Any other, and the time is after its last commit | `AfterLastCommit` |
//!
//! A `Branch` is the archived WAL of one timeline from some LSN on. Times are in Unix microseconds.

use super::{Branch, BranchSearch};
use crate::error::Error;
use crate::restore::timeline_choice::{Ambiguous, TimelineNote};
use crate::wal::transaction_records::commit_time;
use crate::wal::wal_name::Segment;
use crate::wal::wal_scan::{CLOCK_SKEW_MS, find_record};
use pg_formats::{Lsn, TimelineId};

/// The end of the commits on a timeline. Ordered by position first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LastCommit {
    at: Lsn,
    time_us: i64,
}

/// Where a target time is, relative to the history that a recovery follows.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TimeLocation {
    /// The time is in the history that the recovery follows. The note warns if it is after the last commit of an
    /// earlier timeline.
    InHistory(Option<TimelineNote>),
    /// The time is on this abandoned timeline.
    Abandoned(TimelineId),
    /// The time is after the last archived commit of this abandoned timeline, so the operator must choose.
    AfterLastCommit(TimelineId, Ambiguous),
}

impl BranchSearch<'_, '_> {
    /// Determines whether the cluster's state at `time` is in the history of `current`.
    pub(super) async fn locate_time(&self, time: i64) -> Result<TimeLocation, Error> {
        let (inventory, current) = (self.inventory, self.current);
        let Some(timeline) = self
            .timeline_at(time)
            .await?
            .filter(|timeline| *timeline != current)
        else {
            return Ok(TimeLocation::InHistory(None));
        };
        // The cluster was on another timeline. Whether that matters depends on its last commit.
        let mut last_commit = self.last_commit(inventory.branch_since_fork(timeline)).await?;
        // If the timeline is an ancestor of `current`, its WAL up to the fork is still in the history.
        if let Some(fork) = inventory.fork_from(timeline, current) {
            let in_fork_copy = self.last_commit_in_fork_copy(timeline, fork).await?;
            last_commit = last_commit.max(in_fork_copy);
            let has_abandoned_commit = last_commit.is_some_and(|last| last.at >= fork);
            if !has_abandoned_commit {
                let note = last_commit.and_then(|last| self.after_end_note(timeline, last, time));
                return Ok(TimeLocation::InHistory(note));
            }
            // The target is also in the history if it precedes the first abandoned commit.
            let first_abandoned = self.first_commit_time(Branch { timeline, from: fork }).await?;
            if first_abandoned.is_some_and(|first| first > time) {
                return Ok(TimeLocation::InHistory(None));
            }
        }
        // The time is on an abandoned branch. If it is after that branch's last commit, the intent is unclear.
        Ok(match last_commit {
            Some(last) if last.time_us < time => TimeLocation::AfterLastCommit(
                timeline,
                Ambiguous::AfterEnd {
                    timeline,
                    last: last.at,
                    last_commit_us: last.time_us,
                    current,
                },
            ),
            _ => TimeLocation::Abandoned(timeline),
        })
    }

    /// The timeline that the cluster was on at `time`: the highest one with a commit up to then.
    async fn timeline_at(&self, time: i64) -> Result<Option<TimelineId>, Error> {
        let inventory = self.inventory;
        // Go from the highest timeline to the lowest.
        let mut timelines = inventory.segments.iter().rev().peekable();
        while let Some((timeline, numbers)) = timelines.next() {
            let is_oldest = timelines.peek().is_none();
            // The archive time is from the store's clock, so it proves the order only beyond the possible skew.
            let archived_ms = numbers
                .first()
                .and_then(|first| inventory.written_ms.get(&(*timeline, first)));
            let began_well_before = archived_ms.is_some_and(|ms| *ms < time / 1_000 - CLOCK_SKEW_MS);
            // In these cases, no WAL needs reading.
            if is_oldest || began_well_before {
                return Ok(Some(*timeline));
            }
            let first = self.first_commit_time(inventory.branch_since_fork(*timeline));
            if first.await?.is_some_and(|first| first <= time) {
                return Ok(Some(*timeline));
            }
        }
        Ok(None)
    }

    /// The position of the last commit, and the latest commit time in its segment.
    async fn last_commit(&self, branch: Branch) -> Result<Option<LastCommit>, Error> {
        let segments = self.inventory.segments_of(branch);
        let mut last: Option<LastCommit> = None;
        // Search backward, and stop at the first segment that has a commit. `visit` returns `None` to see all records.
        for first in (0..segments.len()).rev() {
            // A record can end in the next segment.
            let pair = segments[first..].iter().take(2).copied().collect();
            let visit = |at: Lsn, record: &[u8]| {
                let time = commit_time(record).filter(|_| at >= branch.from)?;
                let time_us = last.map_or(time, |earlier| earlier.time_us.max(time));
                last = Some(LastCommit { at, time_us });
                None::<()>
            };
            find_record(self.read, pair, self.inventory.segment_bytes, visit).await?;
            if last.is_some() {
                break;
            }
        }
        Ok(last)
    }

    /// The next timeline begins with a copy of the segment that contains the `fork` from `timeline`. That copy may be
    /// the only one archived. Returns its last commit before the fork.
    async fn last_commit_in_fork_copy(
        &self,
        timeline: TimelineId,
        fork: Lsn,
    ) -> Result<Option<LastCommit>, Error> {
        let inventory = self.inventory;
        let number = inventory.segment_number(fork);
        let Some((child_timeline, _)) = inventory.fork_segment_copy(timeline, number) else {
            return Ok(None);
        };
        let segments = vec![Segment::numbered(child_timeline, number, inventory.segment_bytes)];
        let mut last: Option<LastCommit> = None;
        let visit = |at: Lsn, record: &[u8]| {
            let time_us = commit_time(record).filter(|_| at < fork)?;
            last = last.max(Some(LastCommit { at, time_us }));
            None::<()>
        };
        find_record(self.read, segments, inventory.segment_bytes, visit).await?;
        Ok(last)
    }

    async fn first_commit_time(&self, branch: Branch) -> Result<Option<i64>, Error> {
        self.find(branch, |_, record| commit_time(record)).await
    }

    /// Returns a warning if `time` is after `last`, the last commit of the ancestor `timeline`, and no later timeline
    /// can have had a commit in between.
    fn after_end_note(&self, timeline: TimelineId, last: LastCommit, time: i64) -> Option<TimelineNote> {
        // A following timeline without a segment of its own may have had the commits up to `time`.
        let next = self.inventory.next_ancestor(timeline, self.current);
        let is_certain = next.is_none_or(|next| self.inventory.segments.contains_key(&next));
        (is_certain && last.time_us <= time).then_some(TimelineNote::AfterEnd {
            timeline,
            last_commit_us: last.time_us,
        })
    }
}
