//! Stores the result of a verification in the repository, so that restores and retention can take it into account.
//!
//! A *mark* is a small object whose name states a fact. A damaged object gets a mark of its own (see `crate::damage`),
//! and a backup that cannot be restored gets `Mark::FailedVerification`. `Finding` has released field names: `wrong` is
//! the kind of defect, and `mended_from` is set once it is repaired.

use super::{DefectKind, Finding, VerifyReport};
use crate::backup::verdict::{Mark, is_needed_for_restore, set_mark};
use crate::damage::Damage;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use std::collections::{BTreeMap, BTreeSet};

/// A missing key or permission makes all objects unreadable. A few of them keep the alarm raised.
const MAX_UNREADABLE_MARKS: usize = 100;

/// What a verification has shown about a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BackupState {
    Intact,
    Damaged,
    /// The verification has shown neither damage nor its absence.
    Unknown,
}

/// Marks each object and each backup that has a defect which was not repaired. A backup that was read completely
/// without any remaining finding loses its mark.
///
/// # Errors
/// Fails if the repository cannot be written.
pub async fn record_damage(
    repository: &Repository,
    incarnation: &IncarnationKey,
    report: &VerifyReport,
) -> Result<(), Error> {
    let intact = mark_objects(repository, report).await?;
    for (id, state) in backup_states(incarnation, report) {
        if state != BackupState::Unknown {
            let is_damaged = state == BackupState::Damaged;
            set_mark(repository, incarnation, id, Mark::FailedVerification, is_damaged).await?;
        }
    }
    crate::damage::remove_marks(repository, incarnation, &intact).await
}

/// Returns the state of each backup that was read completely or has a remaining finding, by ID.
fn backup_states<'a>(
    incarnation: &IncarnationKey,
    report: &'a VerifyReport,
) -> BTreeMap<&'a str, BackupState> {
    let mut states = BTreeMap::new();
    for id in &report.checked_backups {
        states.insert(id.as_str(), BackupState::Intact);
    }
    let directory = format!("{}/", incarnation.backups());
    for finding in report.findings.iter().filter(|it| it.mended_from.is_none()) {
        let Some((id, _)) = finding
            .key
            .strip_prefix(&directory)
            .and_then(|it| it.split_once('/'))
        else {
            continue;
        };
        let state = states.entry(id).or_insert(BackupState::Unknown);
        if damages_backup(incarnation, id, finding) {
            *state = BackupState::Damaged;
        } else if finding.wrong == DefectKind::Unreadable && *state == BackupState::Intact {
            *state = BackupState::Unknown;
        }
    }
    states
}

/// Returns whether a finding about an object of backup `id` is a reason to mark that backup.
fn damages_backup(incarnation: &IncarnationKey, id: &str, finding: &Finding) -> bool {
    match finding.wrong {
        DefectKind::Unencrypted | DefectKind::Unreadable => false,
        // A backup without its metadata is never chosen, and retention would not remove its mark.
        DefectKind::Damaged | DefectKind::Misnamed if finding.key == incarnation.backup(id) => false,
        _ => is_needed_for_restore(&finding.key),
    }
}

/// Marks the objects that have a defect. Returns those that were marked before, and have none now.
async fn mark_objects(repository: &Repository, report: &VerifyReport) -> Result<BTreeSet<String>, Error> {
    let mut intact = report.rechecked.clone();
    let mut unreadable_marks = 0;
    for finding in report.findings.iter().filter(|it| it.mended_from.is_none()) {
        intact.remove(&finding.key);
        let Some(DamagedObjects { keys, damage }) = objects_to_mark(report, finding) else {
            continue;
        };
        if damage == Damage::Unreadable {
            if unreadable_marks >= MAX_UNREADABLE_MARKS {
                continue;
            }
            unreadable_marks += 1;
        }
        for key in keys {
            intact.remove(key);
            // The failure that made the object unreadable must not prevent the other marks.
            match repository.with_brief_retries().store.head(key).await {
                Ok(Some(object)) => repository.mark_damaged(&object, damage).await?,
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "could not record that the object is damaged"),
            }
        }
    }
    Ok(intact)
}

/// The objects that one finding affects, and how.
struct DamagedObjects<'a> {
    keys: &'a [String],
    damage: Damage,
}

/// Returns `None` if the finding does not show that a stored object is damaged or unreadable.
fn objects_to_mark<'a>(report: &'a VerifyReport, finding: &'a Finding) -> Option<DamagedObjects<'a>> {
    // The checksum at the end of a WAL record does not show which of its segments is damaged.
    if let Some((at, spanned_keys)) = report.invalid_records.get(&finding.key) {
        return Some(DamagedObjects {
            keys: spanned_keys,
            damage: Damage::InvalidFrom(*at),
        });
    }
    let damage = match finding.wrong {
        // A finding about a backup as a whole has the key of its metadata.
        DefectKind::Unsound if finding.key.ends_with("/backup") => return None,
        DefectKind::Damaged | DefectKind::Misnamed | DefectKind::Unsound => Damage::Total,
        DefectKind::Unreadable => Damage::Unreadable,
        DefectKind::Missing | DefectKind::Unencrypted => return None,
    };
    Some(DamagedObjects {
        keys: std::slice::from_ref(&finding.key),
        damage,
    })
}
