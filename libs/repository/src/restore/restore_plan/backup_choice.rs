//! Chooses the backup from which a restore starts, or explains why none is suitable.

use super::{RecoveryTarget, RestoreRequest, TargetLocation};
use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::backup::chains::Chains;
use crate::restore::plan_error::PlanError;
use crate::timestamp::show_briefly;
use crate::wal::inventory::Inventory;

/// The backups among which the automatic choice is made.
#[derive(Clone, Copy)]
pub(super) enum Candidates {
    Reliable,
    All,
}

/// Returns the requested backup, or else the newest complete one in the followed timeline's history. Either must have
/// ended before the target.
pub(super) fn choose_backup<'a>(
    backups: &'a [BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    location: Option<TargetLocation>,
    candidates: Candidates,
) -> Result<&'a BackupMetadata, PlanError> {
    if let Some(id) = request.backup {
        return named_backup(backups, id, request.target, location);
    }
    let Some(newest) = backups.last() else {
        return Err(PlanError::NoBackup);
    };
    // A newer backup may be on an abandoned timeline, which must never be restored by accident.
    let followed_timeline = request.timeline.or(inventory.newest_timeline());
    let mut in_history = complete_backups(backups, inventory);
    let newest_complete = in_history.last().copied();
    in_history.retain(|backup| followed_timeline.is_none_or(|to| backup.can_reach(inventory, to)));
    let Some(oldest) = in_history.first() else {
        return Err(explain_no_backup_in_history(
            newest,
            newest_complete,
            inventory,
            request,
        ));
    };
    let chains = Chains::new(backups);
    let is_candidate = |backup: &BackupMetadata| match candidates {
        Candidates::Reliable => chains.unreliable(&backup.id).is_none(),
        Candidates::All => true,
    };
    in_history
        .iter()
        .copied()
        .rfind(|backup| target_before_end(backup, request.target, location).is_none() && is_candidate(backup))
        .ok_or_else(|| PlanError::TooEarly {
            target: target_before_end(oldest, request.target, location).unwrap_or_default(),
            oldest: describe_end(oldest),
        })
}

fn named_backup<'a>(
    backups: &'a [BackupMetadata],
    id: &str,
    target: &RecoveryTarget,
    location: Option<TargetLocation>,
) -> Result<&'a BackupMetadata, PlanError> {
    let named = backups.iter().find(|backup| backup.id == id);
    let named = named.ok_or_else(|| PlanError::NoSuchBackup(id.to_owned()))?;
    match target_before_end(named, target, location) {
        None => Ok(named),
        Some(target) => Err(PlanError::EndsAfterTarget {
            id: id.to_owned(),
            end: describe_end(named),
            target,
        }),
    }
}

/// Returns the most useful reason why no complete backup leads to the followed timeline.
fn explain_no_backup_in_history(
    newest: &BackupMetadata,
    newest_complete: Option<&BackupMetadata>,
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
) -> PlanError {
    if request.timeline.is_none()
        && let Some(abandoned) = newest_complete
        && let Some(newest_timeline) = inventory.newest_timeline()
    {
        return PlanError::AllBackupsAbandoned {
            newest: newest_timeline,
            backup: abandoned.id.clone(),
            timeline: abandoned.timeline,
        };
    }
    if let Some(gap) = newest.missing_wal(inventory).first() {
        return PlanError::Incomplete {
            id: newest.id.clone(),
            first: gap.first.clone(),
            last: gap.last.clone(),
        };
    }
    match request.timeline {
        Some(to) => PlanError::NotInHistory {
            backup: newest.id.clone(),
            from: newest.timeline,
            to,
        },
        None => PlanError::NoBackup,
    }
}

/// Describes the target if `backup` ended after it.
fn target_before_end(
    backup: &BackupMetadata,
    target: &RecoveryTarget,
    location: Option<TargetLocation>,
) -> Option<String> {
    match (target, location.and_then(|location| location.at)) {
        (RecoveryTarget::Time(time), Some(at)) => (backup.stop > at).then(|| show_briefly(*time)),
        (RecoveryTarget::Time(at), None) => (backup.ended_ms > at / 1_000).then(|| show_briefly(*at)),
        (RecoveryTarget::Lsn(lsn), _) => (backup.stop > *lsn).then(|| lsn.to_string()),
        (RecoveryTarget::Xid(_) | RecoveryTarget::Name(_), Some(at)) => {
            (backup.stop > at).then(|| format!("the recovery target at {at}"))
        }
        // `Latest` and `Immediate` follow every backup. So does a transaction or restore point that was not found in
        // the archive, because it can only have been written later.
        _ => None,
    }
}

fn describe_end(backup: &BackupMetadata) -> String {
    format!(
        "{} ({})",
        backup.stop,
        crate::timestamp::format_millis(backup.ended_ms)
    )
}
