//! Plans an in-place restore (point-in-time recovery of the running cluster) from one repository.
//!
//! The `repository` crate chooses the backup, the timeline and the WAL to replay (`RestorePlan`). This module converts
//! that into a `PlannedRestore` for the rest of the agent. It has the recovery settings, a description for the
//! operator, and a serialized `RecoveryPlan`, by which WAL is later served to the server.
//!
//! The node plans again once the cluster is stopped. So the choices of this plan are *pinned*: written into the target.
//! An `incarnation` is the part of a repository that belongs to one cluster name and system identifier.

use super::target::{Requested, convert_exact_time, exact_lsn_target};
use crate::restore::error::RestoreError;
use crate::restore::replay_check::Replay;
use agent_core::cluster::{RestoreTarget, StopPoint};
use agent_ports::PlannedRestore;
use pg_formats::{Lsn, TimelineId};
use repository::{
    BackupMetadata, IncarnationKey, Inventory, PlanError, RecoveryPlan, RecoveryTarget, Repository,
    RestoreEstimate, RestorePlan, RestoreRequest, Tablespace, TimelineNote, chain, check_pause, inventory,
    latest_drill_speed, plan_restore, plan_with_unarchived_wal, restored_sizes, show_time, show_time_exactly,
    usable_backups,
};
use std::path::Path;
use units::Size;

/// The plan that one repository yields.
pub(super) struct RepositoryPlan {
    pub planned: PlannedRestore,
    /// The target, with the results of the WAL search filled in, so that the node makes the same choices once the
    /// cluster is down.
    pub target: RestoreTarget,
    pub tablespaces: Vec<Tablespace>,
    /// Orders the repositories: a greater value means a later history.
    pub recency: (Option<TimelineId>, Lsn),
    pub replay: Replay,
}

/// Plans the restore from one repository. If `major` is set, the backup must be of that PostgreSQL major version.
pub(super) async fn plan_from_repository(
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
        let was_searched_in_wal = matches!(point, RecoveryTarget::Xid(_) | RecoveryTarget::Name(_));
        if was_searched_in_wal {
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
