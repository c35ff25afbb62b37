//! Plans a restore from one repository: chooses the timeline, resolves the target to a WAL record, and only then
//! chooses the backup. The server is given that record's LSN, so it cannot stop anywhere else.
//!
//! This module reads WAL, through `stop_search` for a time or an LSN and through `target_search` for a transaction or a
//! restore point. `restore_plan` makes the decisions that need no WAL. A plan's `reach` is the last segment before any
//! gap in the archive, and the `Inventory` lists the archived segments and timeline histories.
//!
//! `plan_restore` is the entry point, and `plan_reading` performs the steps. The submodule `time_target` resolves a
//! target time, and `unarchived_wal` plans with WAL that is not archived yet.

mod time_target;
mod unarchived_wal;

pub use unarchived_wal::plan_with_unarchived_wal;

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::abandoned::check_timeline;
use crate::restore::dropped_database::check_unfinished_drop;
use crate::restore::plan_error::PlanError;
use crate::restore::restore_plan::{
    RecoveryTarget, RestorePlan, RestoreRequest, TargetLocation, plan_with_location,
};
use crate::restore::stop_search::{History, Side, TargetRecord};
use crate::restore::target_search::{LocatedTarget, ReadSegment, locate};
use crate::restore::timeline_choice::TimelineNote;
use crate::wal::inventory::Inventory;
use crate::wal::wal_name::{Segment, WalName};
use futures::FutureExt;
use pg_formats::{Lsn, TimelineId};

/// Plans a restore. For a transaction or restore point, this may read all WAL since the oldest backup, newest first.
/// Calls `progress` with the name of each segment that it reads.
///
/// # Errors
/// Explains why the restore is impossible.
pub async fn plan_restore(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    progress: impl Fn(&str) + Send + Sync,
) -> Result<RestorePlan, PlanError> {
    reject_time_before_upgrade(repository, incarnation, request).await?;
    let read = |segment| read_archived(repository, incarnation, segment).boxed();
    match plan_reading(&read, backups, inventory, request, &progress).await {
        Err(refusal) => {
            let plan = Box::pin(plan_before_invalid_wal(&read, backups, inventory, request));
            plan.await.ok_or(refusal)
        }
        planned => planned,
    }
}

/// Rejects a target time at which the cluster still ran an older major version, unless the request names a backup. That
/// version's backups and WAL are a separate incarnation (one cluster name and system identifier).
async fn reject_time_before_upgrade(
    repository: &Repository,
    incarnation: &IncarnationKey,
    request: &RestoreRequest<'_>,
) -> Result<(), PlanError> {
    let (RecoveryTarget::Time(micros), None) = (request.target, request.backup) else {
        return Ok(());
    };
    match crate::predecessor_at(repository, incarnation, micros / 1_000).await {
        Ok(Some(old)) => Err(PlanError::BeforeUpgrade(old.incarnation().to_owned())),
        // An unreadable record of an old version must not prevent every restore of the current one.
        Ok(None) | Err(_) => Ok(()),
    }
}

/// A segment with an invalid record counts as a gap. This plans a restore to a target before that record.
async fn plan_before_invalid_wal(
    read: &ReadSegment<'_>,
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
) -> Option<RestorePlan> {
    // `damaged` maps a segment to the LSN up to which it is valid, or to `None` if none of it is.
    let has_partly_valid_segment = inventory.damaged.values().any(Option::is_some);
    if !has_partly_valid_segment {
        return None;
    }
    // Plan as if the partly valid segments were intact, and then check that replay ends before their damage.
    let mut lenient = inventory.clone();
    lenient.damaged.retain(|_, valid_until| valid_until.is_none());
    let plan = plan_reading(read, backups, &lenient, request, &|_| ())
        .await
        .ok()?;
    let end = match request.target {
        RecoveryTarget::Immediate => backups.iter().find(|it| it.id == plan.backup)?.stop,
        _ => plan.stop?.next_record?,
    };
    let replays_invalid_wal = inventory
        .damaged
        .iter()
        .any(|(&(timeline, number), valid_until)| {
            valid_until.is_some_and(|valid_until| valid_until < end)
                && plan.spans.iter().any(|span| span.contains(timeline, number))
        });
    (!replays_invalid_wal).then_some(plan)
}

/// Returns `None` for a segment that is damaged or has been deleted, because the target may be in another one.
pub(super) async fn read_archived(
    repository: &Repository,
    incarnation: &IncarnationKey,
    segment: Segment,
) -> Result<Option<Vec<u8>>, Error> {
    match repository.get_wal(incarnation, WalName::Segment(segment)).await {
        Ok(fetched) => Ok(Some(fetched.content)),
        Err(error) if error.is_missing() || matches!(error, Error::Damaged { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Implements `plan_restore`, with `read` as the source of WAL segments.
pub(crate) async fn plan_reading(
    read: &ReadSegment<'_>,
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<RestorePlan, PlanError> {
    let timeline_note = check_timeline(read, backups, inventory, request, progress).await?;
    // If the target is on an abandoned timeline (outside the current history), plan as if the request had named it.
    let request = match timeline_note {
        Some(TimelineNote::Abandoned { timeline }) => RestoreRequest {
            timeline: Some(timeline),
            ..*request
        },
        _ => *request,
    };
    let Some(timeline) = request.followed_timeline(backups, inventory) else {
        return plan_with_location(backups, inventory, &request, None);
    };
    let planner = Planner {
        history: History::new(read, progress, inventory, timeline),
        backups,
        inventory,
        request,
        timeline,
    };
    let side = if request.exclusive {
        Side::Before
    } else {
        Side::After
    };
    let plan = match request.target {
        RecoveryTarget::Latest | RecoveryTarget::Immediate => planner.plan_unresolved(request.target)?,
        RecoveryTarget::Time(time) => planner.plan_time(*time).await?,
        RecoveryTarget::Lsn(lsn) => planner.plan_lsn(*lsn, side).await?,
        RecoveryTarget::Xid(_) => planner.plan_xid_or_name(read, progress, side).await?,
        RecoveryTarget::Name(_) => planner.plan_xid_or_name(read, progress, Side::After).await?,
    };
    let history = History::new(read, progress, inventory, plan.timeline);
    let last_commit = history
        .last_commit(planner.backup_of(&plan)?.stop, plan.reach_at.1)
        .await;
    Ok(RestorePlan {
        timeline_note,
        last_commit_us: last_commit.map(|commit| commit.time_us),
        ..plan
    })
}

/// One request, whose timeline has been chosen.
struct Planner<'a, 'r> {
    history: History<'a, 'r>,
    backups: &'a [BackupMetadata],
    inventory: &'a Inventory,
    request: RestoreRequest<'a>,
    timeline: TimelineId,
}

impl Planner<'_, '_> {
    /// Fails if `target` is impossible even judging by the metadata alone. After a search has found nothing, that is
    /// the more useful error.
    fn reject_if_impossible(&self, target: &RecoveryTarget) -> Result<(), PlanError> {
        self.plan_unresolved(target).map(drop)
    }

    /// Plans the request for `target` without reading WAL.
    fn plan_unresolved(&self, target: &RecoveryTarget) -> Result<RestorePlan, PlanError> {
        let request = RestoreRequest {
            target,
            ..self.request
        };
        plan_with_location(self.backups, self.inventory, &request, None)
    }

    fn backup_of(&self, plan: &RestorePlan) -> Result<&BackupMetadata, PlanError> {
        let backup = self.backups.iter().find(|it| it.id == plan.backup);
        backup.ok_or_else(|| PlanError::NoSuchBackup(plan.backup.clone()))
    }

    async fn plan_xid_or_name(
        &self,
        read: &ReadSegment<'_>,
        progress: &(dyn Fn(&str) + Sync),
        side: Side,
    ) -> Result<RestorePlan, PlanError> {
        let found = locate(read, self.backups, self.inventory, &self.request, progress).await;
        let found = found.map_err(|error| PlanError::SearchFailed(error.to_string()))?;
        let Some(LocatedTarget {
            location: TargetLocation { at: Some(at), .. },
            later_use,
        }) = found
        else {
            self.reject_if_impossible(self.request.target)?;
            return Err(PlanError::TargetNotFound);
        };
        let plan = self.plan_lsn(at, side).await?;
        Ok(RestorePlan { later_use, ..plan })
    }

    async fn plan_lsn(&self, lsn: Lsn, side: Side) -> Result<RestorePlan, PlanError> {
        let Some(target) = self.history.find_lsn(lsn, side).await?.target else {
            self.reject_if_impossible(self.request.target)?;
            return Err(PlanError::TooLate {
                target: lsn.to_string(),
                reach: self.history.last_segment(),
            });
        };
        self.plan_to(target).await
    }

    /// Chooses the backup for a target that is resolved to a record.
    async fn plan_to(&self, target: TargetRecord) -> Result<RestorePlan, PlanError> {
        let location = TargetLocation {
            timeline: self.inventory.timeline_of(target.stop.last_record, self.timeline),
            at: Some(target.at),
        };
        let plan = plan_with_location(self.backups, self.inventory, &self.request, Some(location))?;
        check_unfinished_drop(&self.history, self.backup_of(&plan)?, target.stop.last_record).await?;
        Ok(RestorePlan {
            stop: Some(target.stop),
            ..plan
        })
    }
}
