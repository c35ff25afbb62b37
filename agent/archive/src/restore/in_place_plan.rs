//! Plans an in-place restore (point-in-time recovery of the running cluster), in three stages:
//!
//! * The `repository` crate chooses the backup, the timeline and the WAL to replay (`RestorePlan`).
//! * `plan_from_repository` converts that into a `PlannedRestore` for the rest of the agent. It has the recovery
//!   settings, a description for the operator, and a serialized `RecoveryPlan`, by which WAL is later served to the
//!   server.
//! * `plan_in_place` chooses among the repositories, and adds this node's tablespace locations (`InPlacePlan`).
//!
//! An `incarnation` is the part of a repository that belongs to one cluster name and system identifier.

use crate::Archive;
use crate::restore::error::{RestoreError, SpaceError};
use crate::restore::replay_check::Replay;
use agent_core::cluster::{RestorePoint, RestoreTarget, StopPoint};
use agent_ports::PlannedRestore;
use pg_formats::{Lsn, SystemId, TimelineId};
use repository::{
    BackupMetadata, IncarnationKey, Inventory, PlanError, RecoveryPlan, RecoveryTarget, Repository,
    RestoreEstimate, RestorePlan, RestoreRequest, Tablespace, TablespaceMapping, TimelineNote, chain,
    check_pause, inventory, latest_drill_speed, plan_restore, plan_with_unarchived_wal, required_space,
    restored_sizes, show_time, show_time_exactly, usable_backups,
};
use std::path::{Path, PathBuf};
use units::Size;

/// The space reserved for replayed WAL, in addition to the backup's files.
const WAL_RESERVE_BYTES: u64 = 256 << 20;

impl Archive {
    /// Plans the restore in every repository, and chooses the one with the latest history. If `major` is set, the
    /// backup must be of that PostgreSQL major version. `aside_wal` has the node's WAL if its data directory was set
    /// aside.
    pub(crate) async fn plan_in_place(
        &self,
        system_id: SystemId,
        major: Option<u32>,
        target: &Requested,
        aside_wal: Option<PathBuf>,
        stage: Stage,
    ) -> Result<InPlacePlan, RestoreError> {
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        let wal_dir = aside_wal.filter(|dir| dir.exists());
        let wal_dir = wal_dir.unwrap_or_else(|| self.config.data_dir.join("pg_wal"));
        let (usable, last_error) = self.repository_set.usable_for_job(&incarnation).await;
        let mut errors = Vec::from_iter(last_error.map(RestoreError::Repository));
        let mut plans = Vec::new();
        for opened in usable {
            let repository = &opened.plain;
            match Box::pin(plan_from_repository(
                repository,
                &incarnation,
                major,
                target,
                &wal_dir,
            ))
            .await
            {
                Ok(found) => plans.push(found),
                // A repository that is behind may not know that the target has two meanings.
                Err(error) if is_ambiguous(&error) => return Err(in_repository(repository, error)),
                Err(error) => errors.push(in_repository(repository, error)),
            }
        }
        keep_latest_history(&mut plans);
        let chosen = self.choose_plan(plans, stage, &mut errors).await;
        let Some(mut found) = chosen else {
            return Err(errors.pop().unwrap_or(RestoreError::NoRepository));
        };
        let unused = errors
            .iter()
            .map(|error| format!("WARNING   a repository is not used: {error}"));
        found.planned.description.extend(unused);
        Ok(InPlacePlan {
            mappings: found
                .tablespaces
                .iter()
                .map(|it| self.map_tablespace(it))
                .collect(),
            planned: found.planned,
            target: found.target,
        })
    }

    /// Chooses among `plans`, which are in order of preference. The WAL is checked only while the cluster still serves
    /// clients. Afterward, the plans that have failed that check come last.
    async fn choose_plan(
        &self,
        mut plans: Vec<RepositoryPlan>,
        stage: Stage,
        errors: &mut Vec<RestoreError>,
    ) -> Option<RepositoryPlan> {
        match stage {
            Stage::Serving => self.first_replayable(plans, errors).await,
            Stage::Stopped => {
                plans.sort_by_key(|plan| self.replay_check.has_failed(&plan.replay));
                plans.into_iter().next()
            }
        }
    }

    /// Returns the first plan whose WAL is intact, and adds the errors of those before it to `errors`.
    async fn first_replayable(
        &self,
        plans: Vec<RepositoryPlan>,
        errors: &mut Vec<RestoreError>,
    ) -> Option<RepositoryPlan> {
        for plan in plans {
            match Box::pin(self.replay_check.run(&plan.replay)).await {
                Ok(()) => return Some(plan),
                Err(error) => errors.push(in_repository(&plan.replay.repository, error.into())),
            }
        }
        None
    }

    /// Maps a tablespace to its location on this node.
    fn map_tablespace(&self, tablespace: &Tablespace) -> TablespaceMapping {
        // Normalize the path, for example by dropping a trailing slash, before the lookup.
        let location: PathBuf = tablespace.location.components().collect();
        let local_location = self.config.tablespace_map.get(&location);
        TablespaceMapping {
            oid: tablespace.oid,
            from: tablespace.location.clone(),
            to: local_location.cloned().unwrap_or(location),
            bytes: tablespace.bytes,
        }
    }

    /// Checks the free space. The old data is kept alongside the restored data.
    pub(super) fn check_free_space(&self, plan: &InPlacePlan) -> Result<(), SpaceError> {
        let location = self.config.data_dir.parent().unwrap_or(Path::new("/"));
        for dir in plan
            .mappings
            .iter()
            .map(|it| &it.to)
            .chain([&self.config.data_dir])
        {
            mounts::require_mounted(dir)?;
        }
        let needed = with_headroom(plan.planned.bytes).saturating_add(WAL_RESERVE_BYTES);
        let mut mappings = plan.mappings.clone();
        mappings
            .iter_mut()
            .for_each(|location| location.bytes = with_headroom(location.bytes));
        for space in required_space(location, needed, &mappings)? {
            if space.free_bytes < space.needed_bytes {
                return Err(SpaceError::Insufficient {
                    dirs: space.places,
                    needed: Size(space.needed_bytes),
                    free: Size(space.free_bytes),
                });
            }
        }
        Ok(())
    }
}

fn is_ambiguous(error: &RestoreError) -> bool {
    matches!(error, RestoreError::Plan(it) if it.is_ambiguous())
}

fn in_repository(repository: &Repository, error: RestoreError) -> RestoreError {
    RestoreError::InRepository {
        repository: repository.name().to_owned(),
        source: Box::new(error),
    }
}

/// Sorts the plans, latest history first. A repository that is behind can replace one with damaged WAL only if it stops
/// at the same record, so the other plans are removed.
fn keep_latest_history(plans: &mut Vec<RepositoryPlan>) {
    plans.sort_by_key(|it| std::cmp::Reverse(it.recency));
    let stop_of = |plan: &RepositoryPlan| (plan.replay.plan.timeline, plan.replay.plan.stop);
    let best = plans.first().map(stop_of);
    plans.retain(|plan| Some(stop_of(plan)) == best);
}

/// Whether a restore has stopped the cluster yet. Before that, it also checks its WAL and the free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Serving,
    Stopped,
}

/// A recovery target as the operator gave it. The replicated state holds times in milliseconds only, so the
/// microseconds are kept separately.
pub(crate) struct Requested {
    pub target: RestoreTarget,
    /// The microseconds to add to a target time.
    pub microseconds: u16,
}

impl Requested {
    /// Returns the target in the form that the `repository` crate plans with, in which a time is in microseconds.
    pub(super) fn point(&self) -> RecoveryTarget {
        match &self.target.point {
            RestorePoint::Immediate => RecoveryTarget::Immediate,
            RestorePoint::Time(ms) => {
                RecoveryTarget::Time(ms.saturating_mul(1_000).saturating_add(self.microseconds.into()))
            }
            RestorePoint::Lsn(lsn) => RecoveryTarget::Lsn(*lsn),
            RestorePoint::Xid(xid) => RecoveryTarget::Xid(*xid),
            RestorePoint::Name(name) => RecoveryTarget::Name(name.clone()),
        }
    }
}

/// A plan for reaching the target, with the tablespace locations on this node.
pub(crate) struct InPlacePlan {
    pub planned: PlannedRestore,
    pub target: RestoreTarget,
    pub mappings: Vec<TablespaceMapping>,
}

/// The plan that one repository yields.
struct RepositoryPlan {
    planned: PlannedRestore,
    /// The target, with the results of the WAL search filled in, so that the node makes the same choices once the
    /// cluster is down.
    target: RestoreTarget,
    tablespaces: Vec<Tablespace>,
    /// Orders the repositories: a greater value means a later history.
    recency: (Option<TimelineId>, Lsn),
    replay: Replay,
}

impl InPlacePlan {
    /// Returns the description for the operator, with one more line for each tablespace.
    pub(super) fn lines(&self) -> Vec<String> {
        let tablespace_lines = self.mappings.iter().map(|mapping| {
            format!(
                "tablespace {} at {}, {}",
                mapping.oid,
                mapping.to.display(),
                Size(mapping.bytes)
            )
        });
        self.planned
            .description
            .iter()
            .cloned()
            .chain(tablespace_lines)
            .collect()
    }
}

/// Adds a margin of 20%.
fn with_headroom(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 5)
}

/// The backups and WAL of one repository, and the node's own WAL.
struct Candidates<'a> {
    repository: &'a Repository,
    incarnation: &'a IncarnationKey,
    backups: &'a [BackupMetadata],
    archived: &'a Inventory,
    wal_dir: &'a Path,
}

impl Candidates<'_> {
    /// Chooses the backup and the timeline for `point`, with the other options of `target`. Searches the archive first,
    /// and the node's unarchived WAL only if that can change the result.
    async fn choose(&self, point: &RecoveryTarget, target: &RestoreTarget) -> Result<RestorePlan, PlanError> {
        let Candidates {
            repository,
            incarnation,
            backups,
            archived,
            wal_dir,
        } = *self;
        let request = RestoreRequest {
            target: point,
            exclusive: target.exclusive,
            backup: target.backup.as_deref(),
            timeline: target.timeline,
        };
        let from_archive = plan_restore(repository, incarnation, backups, archived, &request, |_| ()).await;
        // The node's WAL can have the target, or a later restore point of the same name.
        let searches_node = match &from_archive {
            Ok(_) => matches!(point, RecoveryTarget::Name(_)),
            Err(error) => error.may_be_recent(),
        };
        if !searches_node {
            return from_archive;
        }
        let from_node =
            plan_with_unarchived_wal(repository, incarnation, backups, archived, &request, wal_dir).await;
        match (from_archive, from_node) {
            // The archive suffices. The node only adds whether the name of the restore point was used again later.
            (Ok(archived), Some(recent)) if archived.stop == recent.stop => Ok(RestorePlan {
                later_use: recent.later_use,
                ..archived
            }),
            (_, Some(recent)) => Ok(recent),
            (from_archive, None) => from_archive,
        }
    }

    /// Describes the plan, with a duration that is estimated from the last drill (a test restore).
    async fn describe_with_estimate(
        &self,
        planned: &RestorePlan,
        backup: &BackupMetadata,
        total_bytes: u64,
    ) -> Vec<String> {
        // An unreadable drill result must not prevent the restore.
        let speed = latest_drill_speed(self.repository, self.incarnation)
            .await
            .ok()
            .flatten();
        let estimate = RestoreEstimate::new(planned, backup, total_bytes, self.archived, speed.as_ref());
        let mut lines = [describe(planned, backup, self.archived), estimate.lines()].concat();
        if let Some(found) = repository::unreliable(self.backups, &backup.id) {
            lines.push(format!("WARNING   {found}"));
        }
        lines
    }

    /// Returns whether a plan with the options of `pinned` is possible, and ends at the same record as `stop`.
    async fn still_stops_at(&self, stop: StopPoint, point: &RecoveryTarget, pinned: &RestoreTarget) -> bool {
        let replanned = Box::pin(self.choose(point, pinned)).await;
        let new_stop = replanned.ok().and_then(|plan| plan.stop);
        new_stop.is_some_and(|new_stop| new_stop.last_record == stop.last_record)
    }

    /// Stores the choices of `planned` in `target`, so that planning it again has the same result.
    async fn pin_choices(
        &self,
        point: &RecoveryTarget,
        target: &RestoreTarget,
        planned: &RestorePlan,
    ) -> RestoreTarget {
        let mut pinned = target.clone();
        if matches!(point, RecoveryTarget::Xid(_) | RecoveryTarget::Name(_)) {
            pinned.backup = Some(planned.backup.clone());
            let has_other_timeline = self.archived.newest_timeline() != Some(planned.timeline)
                || self.archived.has_wal_outside(planned.timeline);
            if has_other_timeline {
                pinned.timeline = Some(planned.timeline);
            }
        }
        // The target may be on a timeline that the cluster has since abandoned. Record that timeline, because a step to
        // or from another timeline history must restore the backup again.
        if let Some(TimelineNote::Abandoned { timeline }) = planned.timeline_note {
            pinned.timeline = Some(timeline);
        }
        // With its backup named, a restore point that was used twice can mean the other use. Name its LSN in that case.
        if let Some(stop) = planned.stop
            && pinned.backup != target.backup
            && !self.still_stops_at(stop, point, &pinned).await
        {
            return exact_lsn_target(planned, stop);
        }
        pinned
    }
}

fn check_version(backup: &BackupMetadata, expected: Option<u32>) -> Result<(), RestoreError> {
    let found = backup.server_version / 10_000;
    match expected {
        Some(expected) if expected != found => Err(RestoreError::WrongVersion {
            backup: backup.id.clone(),
            found,
            expected,
        }),
        _ => Ok(()),
    }
}

/// Returns a target that can mean nothing but `stop`.
fn exact_lsn_target(planned: &RestorePlan, stop: StopPoint) -> RestoreTarget {
    RestoreTarget {
        point: RestorePoint::Lsn(stop.next_record.unwrap_or(stop.last_record)),
        exclusive: stop.next_record.is_some(),
        backup: Some(planned.backup.clone()),
        timeline: Some(planned.timeline),
    }
}

/// A target time that was replaced by the LSN at which it stops.
struct ConvertedTime {
    target: RestoreTarget,
    /// A line for the plan's description.
    explanation: String,
}

/// Converts a target time with microseconds to an LSN, because the replicated state cannot hold them. Returns `None`
/// for any other target.
fn convert_exact_time(requested: &Requested, planned: &RestorePlan) -> Option<ConvertedTime> {
    let RecoveryTarget::Time(us) = requested.point() else {
        return None;
    };
    if requested.microseconds == 0 {
        return None;
    }
    let target = exact_lsn_target(planned, planned.stop?);
    // An exclusive target omits a commit at exactly that time, so it is one microsecond earlier.
    let last_included_us = us - i64::from(requested.target.exclusive);
    let explanation = format!(
        "stops     {}, the first commit after {}",
        describe_target(&target),
        show_time_exactly(last_included_us)
    );
    Some(ConvertedTime { target, explanation })
}

/// Plans the restore from one repository. If `major` is set, the backup must be of that PostgreSQL major version.
async fn plan_from_repository(
    repository: &Repository,
    incarnation: &IncarnationKey,
    major: Option<u32>,
    requested: &Requested,
    wal_dir: &Path,
) -> Result<RepositoryPlan, RestoreError> {
    let target = &requested.target;
    let all_backups = usable_backups(repository, incarnation).await?;
    let archived = inventory(repository, incarnation).await?;
    let recovery_target = requested.point();
    let candidates = Candidates {
        repository,
        incarnation,
        backups: &all_backups,
        archived: &archived,
        wal_dir,
    };
    let planned = Box::pin(candidates.choose(&recovery_target, target)).await?;
    let chain = chain(&all_backups, &planned.backup);
    let chain = chain.ok_or_else(|| RestoreError::BackupDeleted {
        backup: planned.backup.clone(),
    })?;
    let (bytes, tablespaces) = restored_sizes(&chain);
    let backup_metadata = chain.last().ok_or(RestoreError::EmptyPlan)?;
    check_version(backup_metadata, major)?;
    check_pause(repository, incarnation, &archived, (&planned, backup_metadata)).await?;
    let recovery_plan = RecoveryPlan::from_plan(&planned, repository, incarnation, &archived);
    let total_bytes = bytes + tablespaces.iter().map(|it| it.bytes).sum::<u64>();
    let mut lines = candidates
        .describe_with_estimate(&planned, backup_metadata, total_bytes)
        .await;
    let mut resolved_target = candidates.pin_choices(&recovery_target, target, &planned).await;
    if let Some(converted) = convert_exact_time(requested, &planned) {
        resolved_target = converted.target;
        lines.push(converted.explanation);
    }
    let recency = planned.recency(&archived);
    let for_agent = PlannedRestore {
        backup: backup_metadata.id.clone(),
        bytes,
        recovery_plan: serde_json::to_string(&recovery_plan).map_err(RestoreError::EncodePlan)?,
        settings: settings(&planned, &archived),
        stop: planned.stop,
        description: lines,
    };
    Ok(RepositoryPlan {
        planned: for_agent,
        replay: Replay {
            repository: repository.clone(),
            incarnation: incarnation.clone(),
            backup: (*backup_metadata).clone(),
            plan: planned,
            archived,
        },
        target: resolved_target,
        tablespaces,
        recency,
    })
}

/// Returns the recovery settings. The server pauses at the target, and stays there until the cluster promotes it.
fn settings(planned: &RestorePlan, archived: &Inventory) -> Vec<(String, String)> {
    let fixed_settings = [
        ("recovery_target_action", "pause".to_owned()),
        ("hot_standby", "on".to_owned()),
    ];
    planned
        .target_settings(archived)
        .into_iter()
        .chain(fixed_settings)
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

/// Formats the plan for the operator: its backup, timeline and WAL range, then warnings and WAL gaps (`holes`). `reach`
/// is how far the archived WAL extends.
fn describe(planned: &RestorePlan, entry: &BackupMetadata, archived: &Inventory) -> Vec<String> {
    let mut lines = vec![
        format!(
            "backup    {} of {}, ended {}, {}",
            entry.id,
            entry.node,
            show_time(entry.ended_ms),
            Size(entry.bytes)
        ),
        format!("timeline  {}", planned.describe_timeline(archived)),
        format!(
            "WAL       at most {} segments of {}, up to {}",
            planned.segments,
            Size(archived.segment_bytes),
            planned.reach
        ),
    ];
    if let Some(micros) = planned.last_commit_us {
        lines.push(format!(
            "          archived until {}; later WAL is read from the node's data directory",
            show_time_exactly(micros)
        ));
    }
    lines.extend(planned.warnings().map(|warning| format!("WARNING   {warning}")));
    lines.extend(planned.holes.iter().map(|gap| {
        format!(
            "MISSING   {} to {}: recovery cannot continue past this gap",
            gap.first, gap.last
        )
    }));
    lines
}

pub(super) fn describe_target(target: &RestoreTarget) -> String {
    let before = if target.exclusive { "just before " } else { "" };
    match &target.point {
        RestorePoint::Immediate => "the end of the backup".to_owned(),
        RestorePoint::Time(ms) => format!("{before}{}", show_time(*ms)),
        RestorePoint::Lsn(lsn) => format!("{before}{lsn}"),
        RestorePoint::Xid(xid) => format!("{before}transaction {xid}"),
        RestorePoint::Name(name) => format!("restore point {name}"),
    }
}
