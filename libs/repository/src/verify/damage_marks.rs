//! Adds the result of a verification to the verdicts on the backups, and to the marks of damaged objects.

use super::{DefectKind, VerifyReport};
use crate::backup::verdict::{Mark, set_mark};
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use std::collections::BTreeMap;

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
    let mut intact = report.rechecked.clone();
    for finding in report.findings.iter().filter(|it| it.mended_from.is_none()) {
        intact.remove(&finding.key);
        // A finding about a backup as a whole has the key of its metadata.
        let is_of_backup = finding.wrong == DefectKind::Unsound && finding.key.ends_with("/backup");
        if matches!(
            finding.wrong,
            DefectKind::Damaged | DefectKind::Misnamed | DefectKind::Unsound
        ) && !is_of_backup
            && let Some(object) = repository.store.head(&finding.key).await?
        {
            repository.mark_damaged(&object).await?;
        }
    }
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
