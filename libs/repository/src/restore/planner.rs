//! Plans a restore from one repository: chooses the timeline, resolves the target to a WAL record, and only then
//! chooses the backup. The server is given that record's LSN, so it cannot stop anywhere else.
//!
//! This module reads WAL, through `stop_search` for a time or an LSN and through `target_search` for a transaction or a
//! restore point. `restore_plan` makes the decisions that need no WAL. A plan's `reach` is the last segment before any
//! gap in the archive, and the `Inventory` lists the archived segments and timeline histories.

use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::abandoned::check_timeline;
use crate::restore::dropped_database::check_unfinished_drop;
use crate::restore::plan_error::PlanError;
use crate::restore::restore_plan::{
    RecoveryTarget, RestorePlan, RestoreRequest, TargetLocation, plan_with_location,
};
use crate::restore::stop_search::{Commit, History, Search, Side, TargetRecord};
use crate::restore::target_search::{LocatedTarget, ReadSegment, locate};
use crate::restore::timeline_choice::TimelineNote;
use crate::retention::RestoreWindow;
use crate::timestamp::{format_micros, show_briefly};
use crate::wal::inventory::Inventory;
use crate::wal::page_header::check_segment;
use crate::wal::wal_check::check_records;
use crate::wal::wal_name::{Segment, WalName};
use futures::FutureExt;
use pg_formats::{Lsn, SystemId, TimelineId};
use std::path::Path;

/// Plans a restore. For a transaction or restore point, this may read all WAL since the oldest backup, newest first. Calls
/// `progress` with the name of each segment that it reads.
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

/// Plans a restore to a target in the segments of `wal_dir` that continue the archive. The plan's `reach` is still the
/// archive's, so the caller must supply those segments to the server. Returns `None` if they do not have the target.
pub async fn plan_with_unarchived_wal(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    wal_dir: &Path,
) -> Option<RestorePlan> {
    let (timeline, system_id) = (inventory.newest_timeline()?, backups.first()?.system_id);
    let last = inventory.segments.get(&timeline)?.last()?;
    let segment_bytes = inventory.segment_bytes;
    let mut extended = inventory.clone();
    for number in last + 1..u64::MAX {
        let segment = Segment::numbered(timeline, number, segment_bytes);
        if read_unarchived(wal_dir, segment, system_id, segment_bytes)
            .await
            .is_none()
        {
            break;
        }
        extended.segments.entry(timeline).or_default().insert(number);
    }
    if !extended.has(timeline, last + 1) {
        return None;
    }
    let read = |segment: Segment| {
        async move {
            match inventory.has(segment.timeline, segment.number(segment_bytes)) {
                true => read_archived(repository, incarnation, segment).await,
                false => Ok(read_unarchived(wal_dir, segment, system_id, segment_bytes).await),
            }
        }
        .boxed()
    };
    let complete: Vec<BackupMetadata> = complete_backups(backups, inventory)
        .into_iter()
        .cloned()
        .collect();
    let plan = plan_reading(&read, &complete, &extended, request, &|_| ())
        .await
        .ok()?;
    let needs_unarchived_wal = plan.reach_at > (timeline, last);
    needs_unarchived_wal.then(|| RestorePlan {
        reach: inventory.segment_name(timeline, last),
        reach_at: (timeline, last),
        reach_ms: inventory.written_ms.get(&(timeline, last)).copied(),
        last_commit_us: None,
        ..plan
    })
}

/// Reads a segment from `wal_dir`, with zeros after its last valid record. Returns `None` if it is not there.
async fn read_unarchived(
    wal_dir: &Path,
    segment: Segment,
    system_id: SystemId,
    segment_bytes: u64,
) -> Option<Vec<u8>> {
    let path = wal_dir.join(segment.to_string());
    let reading = tokio::task::spawn_blocking(move || os_account::read_large(path).ok());
    let mut content: Vec<u8> = reading.await.ok()??;
    // This rejects a recycled file, whose page header has another address.
    check_segment(segment, system_id, &content).ok()?;
    // The current segment ends with the records of the file's previous use.
    let start = segment.start(segment_bytes);
    if let Err(end) = check_records(start, &content, None) {
        let valid_bytes = usize::try_from(end.at.0.checked_sub(start.0)?).ok()?;
        content.get_mut(valid_bytes..)?.fill(0);
    }
    Some(content)
}

/// Narrows restore windows (the time ranges for point-in-time recovery) to the times that are possible targets,
/// according to the commits near their ends. The clocks of the backup's node and of the store can differ from the
/// primary's.
#[derive(Debug, Default)]
pub struct WindowTimes {
    /// The start of the window that was read last, so that the same WAL is not read again.
    start: Option<WindowStart>,
}

#[derive(Debug, Clone, Copy)]
struct WindowStart {
    /// The end of the window's first backup.
    lsn: Lsn,
    /// The time of the last commit before `lsn`.
    previous_commit_us: Option<i64>,
}

impl WindowTimes {
    /// Adjusts the start time of `window`, and sets the time of its last commit.
    pub async fn read(
        &mut self,
        repository: &Repository,
        incarnation: &IncarnationKey,
        inventory: &Inventory,
        window: &mut RestoreWindow,
    ) {
        let read = |segment| read_archived(repository, incarnation, segment).boxed();
        let history = History::new(&read, &|_| (), inventory, window.timeline);
        if self.start.is_none_or(|start| start.lsn != window.from_lsn) {
            let commit = history.last_commit_in(Lsn(0)..window.from_lsn).await;
            self.start = commit.ok().map(|commit| WindowStart {
                lsn: window.from_lsn,
                previous_commit_us: commit.map(|commit| commit.time_us),
            });
        }
        if let Some(micros) = self.start.and_then(|start| start.previous_commit_us) {
            window.from_ms = window.from_ms.max(micros / 1_000 + 1);
        }
        if let Some(last) = Segment::parse(&window.to) {
            let commit = history.last_commit(window.from_lsn, last.number(history.segment_bytes()));
            window.last_commit_us = commit.await.map(|commit| commit.time_us);
        }
    }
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

    /// Returns the start of the newest backup that ended by `time`. The search for that time begins there.
    fn likely_position_before(&self, time: i64) -> Lsn {
        let backup = self
            .backups
            .iter()
            .rfind(|it| it.ended_ms <= time / 1_000 && it.can_reach(self.inventory, self.timeline));
        backup.map_or(Lsn(0), |it| it.start)
    }

    /// Plans a recovery that stops before the first commit after `time`, in Unix microseconds.
    async fn plan_time(&self, time: i64) -> Result<RestorePlan, PlanError> {
        let guess = self.likely_position_before(time);
        // An exclusive target also leaves out the commits at exactly that time.
        let until = time.saturating_sub(i64::from(self.request.exclusive));
        let search = self.history.find_time(until, guess).await?;
        let last_commit_at = search.last_commit.map(|commit| commit.at).unwrap_or_default();
        let refusal = match self.plan_found(time, search).await {
            Ok(plan) => return Ok(plan),
            Err(refusal) => refusal,
        };
        let lacks_commit = refusal.may_be_recent() || matches!(refusal, PlanError::NoEarlierCommit { .. });
        if !lacks_commit {
            return Err(refusal);
        }
        // No later commit is reachable, but the exact time of a commit names it.
        let Some(commit_at) = self.find_commit_at_exactly(until, guess).await? else {
            return Err(refusal);
        };
        // Concurrent commits with earlier times can follow the one with the latest.
        self.plan_lsn(commit_at.max(last_commit_at), Side::After).await
    }

    /// Returns the position of the first commit at or after `time`, provided that it has exactly that time.
    async fn find_commit_at_exactly(&self, time: i64, guess: Lsn) -> Result<Option<Lsn>, PlanError> {
        let search = self.history.find_time(time.saturating_sub(1), guess).await?;
        let commit = search.target.filter(|commit| commit.time == Some(time));
        Ok(commit.map(|commit| commit.at))
    }

    /// Turns the result of the search for `time` into a plan, or explains why that time is no possible target.
    async fn plan_found(&self, time: i64, search: Search) -> Result<RestorePlan, PlanError> {
        let Search { target, last_commit } = search;
        let Some(target) = target else {
            // A missing or incomplete backup is the more basic problem.
            self.reject_if_impossible(&RecoveryTarget::Immediate)?;
            return Err(PlanError::TargetNotArchived {
                target: show_briefly(time),
                is_in_future: time > jiff::Timestamp::now().as_microsecond(),
                reach: self.history.last_segment(),
                nearest: self.suggest(last_commit),
            });
        };
        if last_commit.is_some() {
            return self.plan_to(target).await;
        }
        self.plan_without_earlier_commit(time, target).await
    }

    /// Plans a recovery that stops before `target`, the first commit after `time`, if the WAL before that commit is
    /// missing. Only the backup's end time can then show that the backup precedes `time`.
    async fn plan_without_earlier_commit(
        &self,
        time: i64,
        target: TargetRecord,
    ) -> Result<RestorePlan, PlanError> {
        let prefer_metadata_error = |error| {
            self.reject_if_impossible(self.request.target)
                .err()
                .unwrap_or(error)
        };
        let plan = self.plan_to(target).await.map_err(prefer_metadata_error)?;
        let backup = self.backup_of(&plan)?;
        // A standby's clock is not the one that timed the commits.
        let is_known_to_precede = !backup.from_standby && backup.ended_ms <= time / 1_000;
        if !is_known_to_precede {
            return Err(prefer_metadata_error(PlanError::NoEarlierCommit {
                target: show_briefly(time),
                backup: plan.backup,
                nearest: target.time.map(format_micros).unwrap_or_default(),
            }));
        }
        Ok(plan)
    }

    /// Names the last archived commit as a target, if a recovery can stop there.
    fn suggest(&self, last_commit: Option<Commit>) -> String {
        let is_possible = |commit: &Commit| self.plan_unresolved(&RecoveryTarget::Lsn(commit.at)).is_ok();
        let Some(Commit { at, time_us }) = last_commit.filter(is_possible) else {
            return "Omit the target to recover all archived WAL.".to_owned();
        };
        let needs_timeline = self.request.timeline.is_some() || self.inventory.has_wal_outside(self.timeline);
        let timeline = if needs_timeline {
            format!(" --timeline {}", self.timeline)
        } else {
            String::new()
        };
        format!(
            "To recover up to the last archived commit, of {}, use --to-lsn {at}{timeline} as the target.",
            format_micros(time_us)
        )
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
