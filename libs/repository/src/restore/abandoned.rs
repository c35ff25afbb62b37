//! Determines whether a recovery target is in abandoned WAL: WAL that is no longer in the cluster's timeline history
//! after a restore or a failover.
//!
//! For example, if timeline 2 forks from timeline 1, then whatever timeline 1 wrote after the fork is abandoned.
//! Throughout, `current` is the timeline whose history a recovery would follow. The entry point is `check_timeline`.
//!
//! A target time identifies one timeline, the one that the cluster was on at that time (see `target_time`). LSNs and
//! transaction IDs are reused after a timeline fork, so pgctl does not guess which timeline is meant.

mod target_time;

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::restore::plan_error::PlanError;
use crate::restore::restore_plan::{RecoveryTarget, RestoreRequest};
use crate::restore::target_search::{ReadSegment, locate, stops_at_record};
use crate::restore::timeline_choice::{Ambiguous, TimelineNote};
use crate::wal::inventory::Inventory;
use crate::wal::wal_name::Segment;
use crate::wal::wal_scan::find_record;
use pg_formats::{Lsn, TimelineId};
use target_time::TimeLocation;

/// The archived WAL of one timeline, starting at `from`.
#[derive(Debug, Clone, Copy)]
struct Branch {
    timeline: TimelineId,
    from: Lsn,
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
