//! Plans a restore: chooses the backup, the timeline and the WAL to replay, or explains why the target is unreachable.
//! Planning performs no I/O. It works from the backups' metadata and the `Inventory`, which lists the archived WAL
//! segments and timeline histories.
//!
//! The planner chooses a backup, follows the timeline history from there, and finds the last segment that recovery can
//! reach without a gap. It then checks that the target is not beyond that segment. Finally, it selects the timeline
//! on which the target lies.

mod backup_choice;
mod reachability;
mod target_timeline;

use crate::backup::backup_metadata::BackupMetadata;
use crate::backup::chains::chain;
use crate::restore::plan_error::PlanError;
use crate::restore::timeline_choice::TimelineNote;
use crate::wal::inventory::{Inventory, SegmentRange, WalGap};
use agent_core::cluster::StopPoint;
use backup_choice::{Candidates, choose_backup};
use pg_formats::{Lsn, TimelineId};
use reachability::{check_target_reachable, gaps_in_ranges};
use serde::Serialize;
use target_timeline::narrow_to_target_timeline;

/// The point at which recovery stops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RecoveryTarget {
    /// The end of the archive.
    Latest,
    /// The end of the backup.
    Immediate,
    /// A time in Unix microseconds. It is serialized in milliseconds.
    #[serde(serialize_with = "crate::timestamp::serialize_as_ms")]
    Time(i64),
    Lsn(Lsn),
    Xid(u64),
    /// A restore point.
    Name(String),
}

/// A restore request. `backup` and `timeline` are set if the operator has chosen them.
#[derive(Debug, Clone, Copy)]
pub struct RestoreRequest<'a> {
    pub target: &'a RecoveryTarget,
    /// Whether recovery stops just before the target instead of just after it.
    pub exclusive: bool,
    pub backup: Option<&'a str>,
    pub timeline: Option<TimelineId>,
}

/// The timeline and position at which a recovery ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TargetLocation {
    pub timeline: TimelineId,
    /// The LSN of the record by which the server would recognize the target. `None` if it is not archived.
    pub at: Option<Lsn>,
}

/// The backup, timeline and WAL that a restore will use. The field names are part of the public JSON output: `reach`
/// is how far recovery can get, and `holes` are gaps in the WAL archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RestorePlan {
    pub backup: String,
    /// The LSN at which replay begins.
    #[serde(skip)]
    pub start: Lsn,
    pub target: RecoveryTarget,
    /// The LSN of the target transaction or restore point, if it was searched for and found in the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_at: Option<Lsn>,
    #[serde(skip)]
    pub exclusive: bool,
    /// Where recovery stops, if the target was resolved to a WAL record.
    #[serde(skip)]
    pub stop: Option<StopPoint>,
    pub timeline: TimelineId,
    /// A warning for the operator about the timeline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline_note: Option<TimelineNote>,
    /// The WAL to replay, oldest first. The last range is open-ended: it ends where the archive does.
    pub spans: Vec<SegmentRange>,
    /// The name of the last segment before any gap.
    pub reach: String,
    /// The timeline and number of the segment `reach`. Recovery must not end before it, except at its target.
    pub reach_at: (TimelineId, u64),
    /// When the segment `reach` was archived, in Unix milliseconds.
    pub reach_ms: Option<i64>,
    /// The time of the last commit up to `reach`, in Unix microseconds. Unlike `reach_ms`, it is a possible target.
    #[serde(skip)]
    pub last_commit_us: Option<i64>,
    /// The last restore point with the target's name, if recovery stops at an earlier one.
    #[serde(skip)]
    pub later_use: Option<Lsn>,
    /// The maximum number of segments to replay.
    pub segments: u64,
    /// The gaps in this timeline history after `reach`.
    pub holes: Vec<WalGap>,
}

/// Chooses a backup and the WAL to replay, without reading any. `backup` and `timeline` override the automatic choice.
///
/// # Errors
/// Explains why the restore is impossible, and suggests an alternative.
pub fn plan(
    backups: &[BackupMetadata],
    inventory: &Inventory,
    target: &RecoveryTarget,
    backup: Option<&str>,
    timeline: Option<TimelineId>,
) -> Result<RestorePlan, PlanError> {
    let request = RestoreRequest {
        target,
        exclusive: false,
        backup,
        timeline,
    };
    plan_with_location(backups, inventory, &request, None)
}

/// Like `plan()`, with the target's location from a search of the archived WAL.
pub(crate) fn plan_with_location(
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    location: Option<TargetLocation>,
) -> Result<RestorePlan, PlanError> {
    let plan_with = |candidates| {
        let chosen = choose_backup(backups, inventory, request, location, candidates)?;
        plan_from(backups, inventory, request, location, chosen)
    };
    // Prefer a reliable backup (one that no check has found fault with), even an older one. It reaches the same target
    // through more WAL, unless that has a gap or the target is the backup's end.
    match request.target {
        RecoveryTarget::Immediate => plan_with(Candidates::All),
        _ => plan_with(Candidates::Reliable).or_else(|_| plan_with(Candidates::All)),
    }
}

/// Plans a restore from the backup `chosen`.
fn plan_from(
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    location: Option<TargetLocation>,
    chosen: &BackupMetadata,
) -> Result<RestorePlan, PlanError> {
    check_complete(backups, inventory, chosen)?;
    // Find the WAL that leads from the backup to the end of the timeline, and how far it extends without a gap.
    let timeline = request
        .timeline
        .unwrap_or_else(|| newest_descendant(inventory, chosen));
    let start_timeline = chosen.start_timeline(inventory);
    let not_in_history = || PlanError::NotInHistory {
        backup: chosen.id.clone(),
        from: chosen.timeline,
        to: timeline,
    };
    if !chosen.can_reach(inventory, timeline) {
        return Err(not_in_history());
    }
    let spans = inventory
        .recovery_ranges(start_timeline, chosen.start, timeline)
        .ok_or_else(not_in_history)?;
    let first_segment = inventory.segment_number(chosen.start);
    let reach_at = inventory
        .last_reachable_segment(&spans)
        .ok_or_else(|| PlanError::Incomplete {
            id: chosen.id.clone(),
            first: inventory.segment_name(start_timeline, first_segment),
            last: inventory.segment_name(start_timeline, first_segment),
        })?;
    let (reach_timeline, reach_number) = reach_at;
    let holes = gaps_in_ranges(inventory, &spans);
    let found_at = location.and_then(|location| location.at);
    let is_xid_or_name = matches!(request.target, RecoveryTarget::Xid(_) | RecoveryTarget::Name(_));
    let plan = RestorePlan {
        backup: chosen.id.clone(),
        start: chosen.start,
        target: request.target.clone(),
        target_at: if is_xid_or_name { found_at } else { None },
        exclusive: request.exclusive,
        stop: None,
        timeline,
        timeline_note: None,
        reach: inventory.segment_name(reach_timeline, reach_number),
        reach_at,
        reach_ms: inventory.written_ms.get(&reach_at).copied(),
        last_commit_us: None,
        later_use: None,
        segments: reach_number + 1 - first_segment,
        spans,
        holes,
    };
    check_target_reachable(&plan, inventory, found_at)?;
    // Only a search of the WAL can override the timeline that the operator has chosen.
    if request.timeline.is_some() && location.is_none() {
        return Ok(plan);
    }
    Ok(narrow_to_target_timeline(plan, inventory, chosen, location))
}

/// Checks that the backups on which `chosen` is based and the WAL that it needs all exist.
fn check_complete(
    backups: &[BackupMetadata],
    inventory: &Inventory,
    chosen: &BackupMetadata,
) -> Result<(), PlanError> {
    if chain(backups, &chosen.id).is_none() {
        return Err(PlanError::BrokenChain(chosen.id.clone()));
    }
    if let Some(gap) = chosen.missing_wal(inventory).first() {
        return Err(PlanError::Incomplete {
            id: chosen.id.clone(),
            first: gap.first.clone(),
            last: gap.last.clone(),
        });
    }
    Ok(())
}

/// Returns the highest timeline that descends from the backup, which is the one that the cluster used last.
pub(crate) fn newest_descendant(inventory: &Inventory, backup: &BackupMetadata) -> TimelineId {
    let newest = inventory
        .histories
        .keys()
        .rev()
        .find(|to| backup.can_reach(inventory, **to));
    newest.copied().unwrap_or(backup.timeline)
}

impl RestorePlan {
    /// Describes the ways in which the target may not be the one that the operator means.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let later_use = self.later_use.map(|at| {
            format!("the name was used again later; to stop at its last use, use --to-lsn {at} as the target")
        });
        self.timeline_note
            .iter()
            .map(ToString::to_string)
            .chain(later_use)
    }

    /// Returns the highest LSN at which a replayed record can start, or `Lsn(u64::MAX)` if that is unknown. `backup` is
    /// the plan's.
    pub(crate) fn last_replayed(&self, backup: &BackupMetadata) -> Lsn {
        match (self.stop, &self.target) {
            (Some(stop), _) => stop.last_record,
            (None, RecoveryTarget::Immediate) => Lsn(backup.stop.0.saturating_sub(1)),
            (None, _) => Lsn(u64::MAX),
        }
    }

    /// Ranks the plans that several repositories have for one request. The one that knows the latest history is the
    /// greatest.
    #[must_use]
    pub fn recency(&self, inventory: &Inventory) -> (Option<TimelineId>, Lsn) {
        let position = match self.target {
            RecoveryTarget::Latest => Lsn(self.reach_at.1.saturating_mul(inventory.segment_bytes)),
            RecoveryTarget::Immediate => self.start,
            RecoveryTarget::Name(_) => self.target_at.unwrap_or_default(),
            // These targets mean the same position in every repository, so only the timeline ranks them.
            RecoveryTarget::Time(_) | RecoveryTarget::Lsn(_) | RecoveryTarget::Xid(_) => Lsn(0),
        };
        (inventory.newest_timeline(), position)
    }

    /// Returns the target that the server is given. It does not search for one that was resolved.
    pub(crate) fn server_target(&self) -> RecoveryTarget {
        self.stop.map_or_else(
            || self.target.clone(),
            |stop| RecoveryTarget::Lsn(stop.last_record),
        )
    }

    /// Describes the plan's timeline for display.
    #[must_use]
    pub fn describe_timeline(&self, inventory: &Inventory) -> String {
        match inventory
            .newest_timeline()
            .filter(|newest| *newest != self.timeline)
        {
            None => format!("{}, the cluster's newest", self.timeline),
            Some(newest) => format!("{}; the cluster's newest is {newest}", self.timeline),
        }
    }
}

#[cfg(test)]
mod tests;
