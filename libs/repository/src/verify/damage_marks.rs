//! Adds the result of a verification to the verdicts on the backups, and to the marks of damaged objects.

use super::{DefectKind, VerifyReport};
use crate::backup::verdict::{Mark, is_needed_for_restore, set_mark};
use crate::damage::Damage;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use std::collections::{BTreeMap, BTreeSet};

/// A missing key or permission makes all objects unreadable. A few of them keep the alarm raised.
const MAX_UNREADABLE_MARKS: usize = 100;

/// Marks each object and each backup that has a defect which was not repaired. A backup that was read completely without any remaining
/// finding loses its mark.
///
/// # Errors
/// Fails if the repository cannot be written.
pub async fn record_damage(
    repository: &Repository,
    incarnation: &IncarnationKey,
    report: &VerifyReport,
) -> Result<(), Error> {
    let intact = mark_objects(repository, report).await?;
    // `None` means that the verification has shown neither damage nor its absence.
    let checked = report.checked_backups.iter();
    let mut is_damaged: BTreeMap<&str, Option<bool>> = checked.map(|id| (id.as_str(), Some(false))).collect();
    let directory = format!("{}/", incarnation.backups());
    for finding in report.findings.iter().filter(|it| it.mended_from.is_none()) {
        let Some((id, _)) = finding
            .key
            .strip_prefix(&directory)
            .and_then(|it| it.split_once('/'))
        else {
            continue;
        };
        let verdict = is_damaged.entry(id).or_default();
        match finding.wrong {
            DefectKind::Unencrypted => {}
            DefectKind::Unreadable => *verdict = verdict.filter(|is_damaged| *is_damaged),
            // A backup without its metadata is never chosen, and retention would not remove its mark.
            DefectKind::Damaged | DefectKind::Misnamed if finding.key == incarnation.backup(id) => {}
            _ if !is_needed_for_restore(&finding.key) => {}
            _ => *verdict = Some(true),
        }
    }
    for (id, is_damaged) in is_damaged {
        if let Some(is_damaged) = is_damaged {
            set_mark(repository, incarnation, id, Mark::FailedVerification, is_damaged).await?;
        }
    }
    crate::damage::remove_marks(repository, incarnation, &intact).await
}

/// Marks the objects that have a defect. Returns those that were marked before, and have none now.
async fn mark_objects(repository: &Repository, report: &VerifyReport) -> Result<BTreeSet<String>, Error> {
    let (mut intact, mut unreadable) = (report.rechecked.clone(), 0);
    for finding in report.findings.iter().filter(|it| it.mended_from.is_none()) {
        intact.remove(&finding.key);
        let mut keys = std::slice::from_ref(&finding.key);
        let damage = match (finding.wrong, report.invalid_records.get(&finding.key)) {
            // The checksum at the end of a record does not show which of its segments is damaged.
            (_, Some((at, spanned))) => {
                keys = spanned;
                Damage::InvalidFrom(*at)
            }
            // A finding about a backup as a whole has the key of its metadata.
            (DefectKind::Unsound, _) if finding.key.ends_with("/backup") => continue,
            (DefectKind::Damaged | DefectKind::Misnamed | DefectKind::Unsound, _) => Damage::Total,
            (DefectKind::Unreadable, _) if unreadable < MAX_UNREADABLE_MARKS => {
                unreadable += 1;
                Damage::Unreadable
            }
            _ => continue,
        };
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
