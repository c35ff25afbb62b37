//! Determines whether a recovery target is in abandoned WAL: WAL that is no longer in the cluster's timeline history
//! after a restore or a failover.
//!
//! For example, if timeline 2 forks from timeline 1, then whatever timeline 1 wrote after the fork is abandoned.
//! Throughout, `current` is the timeline whose history a recovery would follow. The entry point is `check_timeline`.
//!
//! A target time identifies one timeline, the one that the cluster was on at that time. LSNs and transaction IDs are
//! reused after a timeline fork, so pgctl does not guess which timeline is meant.

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::restore::plan_error::PlanError;
use crate::restore::restore_plan::{RecoveryTarget, RestoreRequest};
use crate::restore::target_search::{ReadSegment, locate, stops_at_record};
use crate::restore::timeline_choice::{Ambiguous, TimelineNote};
use crate::wal::inventory::Inventory;
use crate::wal::transaction_records::commit_time;
use crate::wal::wal_name::Segment;
use crate::wal::wal_scan::{CLOCK_SKEW_MS, find_record};
use pg_formats::{Lsn, TimelineId};

/// The archived WAL of one timeline, starting at `from`.
#[derive(Debug, Clone, Copy)]
struct Branch {
    timeline: TimelineId,
    from: Lsn,
}

/// The end of the commits on a timeline. Ordered by position first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LastCommit {
    at: Lsn,
    time_us: i64,
}

/// Where a target time is, relative to the history that a recovery follows.
#[derive(Debug, PartialEq, Eq)]
enum TimeLocation {
    /// The time is in the history that the recovery follows. The note warns if it is after the last commit of an
    /// earlier timeline.
    InHistory(Option<TimelineNote>),
    /// The time is on this abandoned timeline.
    Abandoned(TimelineId),
    /// The time is after the last archived commit of this abandoned timeline, so the operator must choose.
    AfterLastCommit(TimelineId, Ambiguous),
}

impl Inventory {
    /// Returns the WAL of `timeline` from the point where it forked from its parent.
    fn branch_since_fork(&self, timeline: TimelineId) -> Branch {
        // The last entry of a timeline's history is its parent, and `end` is the LSN of the fork.
        let fork = self
            .histories
            .get(&timeline)
            .and_then(|history| history.switches.last());
        Branch {
            timeline,
            from: fork.map_or(Lsn(0), |fork| fork.end),
        }
    }

    /// Returns the LSN at which the history of `current` leaves `timeline`, if `timeline` is an ancestor of `current`.
    fn fork_from(&self, timeline: TimelineId, current: TimelineId) -> Option<Lsn> {
        self.histories.get(&current)?.end_of(timeline)
    }

    /// Returns the next ancestor of `current` after `timeline`.
    fn next_ancestor(&self, timeline: TimelineId, current: TimelineId) -> Option<TimelineId> {
        let switches = &self.histories.get(&current)?.switches;
        switches
            .iter()
            .map(|switch| switch.timeline)
            .find(|later| *later > timeline)
    }

    /// Returns the archived segments of `branch`, in ascending order.
    fn segments_of(&self, branch: Branch) -> Vec<Segment> {
        let numbers = self.segments.get(&branch.timeline).into_iter();
        let numbers = numbers.flat_map(|numbers| numbers.range(self.segment_number(branch.from)..=u64::MAX));
        numbers
            .map(|number| Segment::numbered(branch.timeline, number, self.segment_bytes))
            .collect()
    }

    /// The archived WAL that may be outside the history of `current`.
    fn branches_outside(&self, current: TimelineId) -> Vec<Branch> {
        let others = self
            .segments
            .keys()
            .copied()
            .filter(|timeline| *timeline != current);
        let branches = others.map(|timeline| match self.fork_from(timeline, current) {
            Some(from) => Branch { timeline, from },
            None => self.branch_since_fork(timeline),
        });
        branches
            .filter(|branch| !self.segments_of(*branch).is_empty())
            .collect()
    }

    /// Whether the archive may have WAL outside the history of `current`.
    #[must_use]
    pub fn has_wal_outside(&self, current: TimelineId) -> bool {
        !self.branches_outside(current).is_empty()
    }
}

/// Checks that the target is in the timeline history that the operator has chosen, or else in the default one. Returns
/// a warning for the operator, if there is one. `TimelineNote::Abandoned` also means that the recovery must follow the
/// abandoned timeline. Fails if the target is ambiguous, so that the operator must choose a timeline.
pub(crate) async fn check_timeline(
    read: &ReadSegment<'_>,
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Option<TimelineNote>, PlanError> {
    let Some(current) = request.followed_timeline(backups, inventory) else {
        return Ok(None);
    };
    let search = BranchSearch {
        read,
        inventory,
        current,
    };
    match (request.target, request.timeline) {
        (RecoveryTarget::Time(time), None) => match search.locate_time(*time).await.map_err(unreadable)? {
            TimeLocation::InHistory(note) => Ok(note),
            TimeLocation::Abandoned(timeline) => Ok(Some(TimelineNote::Abandoned { timeline })),
            TimeLocation::AfterLastCommit(_, ambiguous) => Err(ambiguous.into()),
        },
        // With a chosen timeline, only warn (`Bypassed`) if the cluster was on another one at that time. Unreadable WAL
        // of another timeline must not prevent this restore.
        (RecoveryTarget::Time(time), Some(_)) => Ok(match search.locate_time(*time).await {
            Ok(TimeLocation::InHistory(note)) => note,
            Ok(TimeLocation::Abandoned(timeline) | TimeLocation::AfterLastCommit(timeline, _)) => {
                Some(TimelineNote::Bypassed { timeline })
            }
            Err(_) => None,
        }),
        // These targets fit any history, and for the others, an explicit timeline leaves no doubt.
        (RecoveryTarget::Latest | RecoveryTarget::Immediate, _) | (_, Some(_)) => Ok(None),
        // An LSN, a transaction ID or a restore point, without a chosen timeline.
        (_, None) => search.check_ambiguous_target(backups, request, progress).await,
    }
}

fn unreadable(error: Error) -> PlanError {
    PlanError::TimelineUnread(error.to_string())
}

/// Searches the archived WAL of the timelines. Times are in Unix microseconds.
struct BranchSearch<'a, 'r> {
    /// Fetches a WAL segment from the repository.
    read: &'a ReadSegment<'r>,
    inventory: &'a Inventory,
    /// The timeline whose history a recovery would follow.
    current: TimelineId,
}

impl BranchSearch<'_, '_> {
    /// Checks a target that can occur on several timelines.
    async fn check_ambiguous_target(
        &self,
        backups: &[BackupMetadata],
        request: &RestoreRequest<'_>,
        progress: &(dyn Fn(&str) + Sync),
    ) -> Result<Option<TimelineNote>, PlanError> {
        let (inventory, current) = (self.inventory, self.current);
        let mut abandoned = self
            .abandoned_timelines_containing(request.target)
            .await
            .map_err(unreadable)?;
        if let Some(backup) = request.named_backup(backups) {
            abandoned.retain(|timeline| backup.can_reach(inventory, *timeline));
        }
        if abandoned.is_empty() {
            return Ok(None);
        }
        // Only a restore point name can select an abandoned timeline. The current timeline will use each LSN and
        // transaction ID too, perhaps in WAL that is not archived yet.
        if let (RecoveryTarget::Name(_), &[timeline]) = (request.target, abandoned.as_slice()) {
            let is_also_in_history = self.history_has_target(backups, request, progress).await?;
            if !is_also_in_history {
                return Ok(Some(TimelineNote::Abandoned { timeline }));
            }
        }
        Err(Ambiguous::Target { abandoned, current }.into())
    }

    /// Returns whether the archived history of `current` has the request's restore point, after any backup.
    async fn history_has_target(
        &self,
        backups: &[BackupMetadata],
        request: &RestoreRequest<'_>,
        progress: &(dyn Fn(&str) + Sync),
    ) -> Result<bool, PlanError> {
        let in_history = RestoreRequest {
            backup: None,
            timeline: Some(self.current),
            ..*request
        };
        let found = locate(self.read, backups, self.inventory, &in_history, progress)
            .await
            .map_err(unreadable)?;
        Ok(found.is_some_and(|found| found.location.at.is_some()))
    }

    /// Returns the first result that `visit` yields for a record of `branch`.
    async fn find<T>(
        &self,
        branch: Branch,
        visit: impl Fn(Lsn, &[u8]) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let segments = self.inventory.segments_of(branch);
        let visit = |at: Lsn, record: &[u8]| visit(at, record).filter(|_| at >= branch.from);
        find_record(self.read, segments, self.inventory.segment_bytes, visit).await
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

    /// Determines whether the cluster's state at `time` is in the history of `current`.
    async fn locate_time(&self, time: i64) -> Result<TimeLocation, Error> {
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

    /// Returns the timelines outside the history of `current` on which a recovery would find `target`, which is an LSN,
    /// a transaction or a restore point.
    async fn abandoned_timelines_containing(
        &self,
        target: &RecoveryTarget,
    ) -> Result<Vec<TimelineId>, Error> {
        let mut found = Vec::new();
        for mut branch in self.inventory.branches_outside(self.current) {
            if let RecoveryTarget::Lsn(lsn) = target {
                // An LSN up to the branch's start is not on it. Otherwise, search from that LSN.
                if *lsn <= branch.from {
                    continue;
                }
                branch.from = *lsn;
            }
            let is_target = |at: Lsn, record: &[u8]| {
                let recovery_stops_here = stops_at_record(target, at, record) == Some(true);
                recovery_stops_here.then_some(branch.timeline)
            };
            found.extend(self.find(branch, is_target).await?);
        }
        Ok(found)
    }
}
