//! Decides whether a backup is unreliable, meaning that it may fail to restore or restore wrong rows.
//!
//! A reason for that is called an *objection*. The *verdict* on a backup is the first objection in its chain (the
//! backup and those that it depends on). Damage that the source node found is in the backup's metadata. Each later
//! objection is stored as a *mark*, an object whose name identifies the backup and the objection. Marks are not
//! encrypted, so they name no table.

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

/// The server versions (`server_version_num`) whose WAL summaries are known to be correct. Every other version counts
/// as defective.
const CORRECT_SUMMARIES: Range<u32> = 170_012..180_000;

/// An objection that arose after a backup was finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    /// A restore drill (a test restore) found that the restored data differs from the primary. This mark is
    /// permanent, because replay can overwrite a wrong page while a restore to an earlier time remains wrong.
    Differs,
    /// The node that took the backup differed from the primary later. Nothing shows since when.
    NodeDiffers,
    /// A verification found damage. The mark stays until a complete verification passes. It also applies while any
    /// object of the backup is known to be damaged.
    FailedVerification,
    /// A restore drill failed. The mark stays until a drill passes.
    FailedDrill,
}

impl Mark {
    pub(crate) fn key(self, incarnation: &IncarnationKey, id: &str) -> String {
        let suffix = match self {
            Mark::Differs => ".differs",
            Mark::NodeDiffers => ".node-differs",
            Mark::FailedVerification => "",
            Mark::FailedDrill => ".drill",
        };
        format!("{}/{id}{suffix}", incarnation.damage_marks())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Objection {
    /// The node's data was damaged or incomplete.
    SourceDamage,
    Marked(Mark),
    /// pgctl 0.3.0 and earlier took incremental backups from WAL summaries, which can lack changed blocks. Every stored
    /// page is valid, so no verification detects that. `parent` is not affected.
    DefectiveSummaries {
        parent: String,
    },
}

/// A backup that may fail to restore, or restore wrong rows. It is never the basis of a standby or a new backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreliable {
    pub backup: String,
    /// The backup of its chain to which the objection applies.
    pub cause: String,
    pub objection: Objection,
}

impl fmt::Display for Unreliable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "backup \"{}\" may restore wrong rows: the backup ",
            self.backup
        )?;
        if self.cause != self.backup {
            write!(f, "depends on \"{}\", which ", self.cause)?;
        }
        f.write_str(match &self.objection {
            Objection::SourceDamage => "was taken from damaged or incomplete data",
            Objection::Marked(Mark::Differs) => "is in a chain that differed from the primary in a restore drill",
            Objection::Marked(Mark::NodeDiffers) => "was taken on a node that differed from the primary",
            Objection::Marked(Mark::FailedVerification) => "failed verification",
            Objection::Marked(Mark::FailedDrill) => "failed its last restore drill",
            Objection::DefectiveSummaries { parent } => {
                return write!(
                    f,
                    "was taken from WAL summaries of a PostgreSQL version with known defects. Only a comparison with \
                     the primary can detect this. To avoid it, restore with \"--backup {parent}\" and replay the WAL from there."
                );
            }
        })
    }
}

/// Returns the verdict on the last backup of `chain`.
pub(super) fn verdict_on(chain: &[&BackupMetadata]) -> Option<Unreliable> {
    let verdict = |cause: &BackupMetadata, objection: Objection| {
        Some(Unreliable {
            backup: chain.last()?.id.clone(),
            cause: cause.id.clone(),
            objection,
        })
    };
    for backup in chain {
        if let Some(objection) = own_objection(backup) {
            return verdict(backup, objection);
        }
    }
    for (parent, child) in chain.iter().zip(chain.iter().skip(1)) {
        if let Some(objection) = summary_objection(parent, child) {
            return verdict(child, objection);
        }
    }
    None
}

fn own_objection(backup: &BackupMetadata) -> Option<Objection> {
    if backup.damaged_pages {
        return Some(Objection::SourceDamage);
    }
    backup.marks.first().copied().map(Objection::Marked)
}

fn summary_objection(parent: &BackupMetadata, child: &BackupMetadata) -> Option<Objection> {
    // The summaries cover the time since the parent, so the version at that time counts too. A packed backup was made
    // by pgctl's own block comparison, which uses no summaries.
    let versions = [parent.server_version, child.server_version];
    if child.is_packed() || versions.iter().all(|it| CORRECT_SUMMARIES.contains(it)) {
        return None;
    }
    Some(Objection::DefectiveSummaries {
        parent: parent.id.clone(),
    })
}

/// Returns whether a backup is unreliable if this object of it is damaged.
pub(crate) fn is_needed_for_restore(key: &str) -> bool {
    let mut components = key.rsplit('/');
    let (file, directory) = (components.next(), components.next());
    // An outline only repeats the metadata, and the markers of attempts only concern running backups.
    file != Some("outline") && directory != Some("attempts")
}

/// Fills in the marks of `backups`.
pub(crate) async fn read_marks(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &mut [BackupMetadata],
) -> Result<(), Error> {
    let listed = repository.list(&incarnation.damage_marks()).await?;
    let keys: BTreeSet<String> = listed.into_iter().map(|object| object.key).collect();
    // The marks of damaged objects are in the same directory. Read them only if one concerns a backup.
    let mut damaged = BTreeSet::new();
    if keys.iter().any(|key| key.contains("/objects/backups/")) {
        damaged = crate::damage::damaged_objects(repository, incarnation).await?;
        damaged.retain(|key| is_needed_for_restore(key));
    }
    for backup in backups {
        let all = [
            Mark::Differs,
            Mark::NodeDiffers,
            Mark::FailedVerification,
            Mark::FailedDrill,
        ];
        let is_stored = |mark: &Mark| keys.contains(&mark.key(incarnation, &backup.id));
        backup.marks = all.into_iter().filter(is_stored).collect();
        let directory = format!("{}/", incarnation.backup_dir(&backup.id));
        // The set is sorted, so any key within that directory comes first in this range.
        let next_damaged = damaged.range(directory.clone()..).next();
        if next_damaged.is_some_and(|key| key.starts_with(&directory)) {
            backup.marks.insert(Mark::FailedVerification);
        }
    }
    Ok(())
}

/// Adds a mark to backup `id`, or removes it.
///
/// # Errors
/// Fails if the repository cannot be written.
pub async fn set_mark(
    repository: &Repository,
    incarnation: &IncarnationKey,
    id: &str,
    mark: Mark,
    applies: bool,
) -> Result<(), Error> {
    let key = mark.key(incarnation, id);
    // Credentials that cannot delete must not fail on a mark that does not exist.
    match (applies, repository.store.get(&key).await?.is_some()) {
        (true, false) => repository.create_json(key, Kind::Mark, id, &id).await.map(drop),
        (false, true) => repository.delete(&key).await,
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::backup_metadata::BlockIndexInfo;
    use crate::backup::backup_metadata::tests::entry;
    use crate::unreliable;

    /// Returns a chain of backups with the IDs "0", "1" and so on. Each element of `links` gives a backup's server
    /// version and whether it is packed (made by pgctl's own block comparison), or `None` for a backup without block
    /// indexes.
    fn chain_of(links: &[(u32, Option<bool>)]) -> Vec<BackupMetadata> {
        let link = |(number, &(server_version, packed)): (usize, &(u32, Option<bool>))| BackupMetadata {
            server_version,
            parent: number.checked_sub(1).map(|parent| parent.to_string()),
            blocks: packed.map(|packed| BlockIndexInfo {
                files_hash: String::new(),
                packed,
                source_bytes: 0,
                resumed_parts: 0,
                checksums: None,
            }),
            ..entry(&number.to_string(), 1, 0, 1, 0)
        };
        links.iter().enumerate().map(link).collect()
    }

    #[test]
    fn summaries_are_trusted_only_on_versions_known_to_be_correct() {
        for (parent, child, is_affected) in [
            (170_000, 170_000, true),
            (170_011, 170_011, true),
            (170_010, 170_012, true),
            (170_012, 170_010, true),
            (170_012, 170_012, false),
            (170_012, 170_013, false),
            (180_006, 180_006, true),
            (180_007, 180_007, true),
            (0, 0, true),
        ] {
            for indexed in [None, Some(false)] {
                let all = chain_of(&[(parent, indexed), (child, indexed)]);
                assert_eq!(unreliable(&all, "0"), None, "a full backup is never unreliable");
                assert_eq!(unreliable(&all, "1").is_some(), is_affected, "{parent} {child}");
            }
            let compared = chain_of(&[(parent, Some(false)), (child, Some(true))]);
            assert_eq!(
                unreliable(&compared, "1"),
                None,
                "a backup from pgctl's block comparison must be reliable"
            );
        }
    }

    #[test]
    fn every_descendant_of_an_affected_backup_is_unreliable() {
        let all = chain_of(&[false, true, false, true, false].map(|packed| (180_006, Some(packed))));
        assert_eq!(unreliable(&all, "1"), None);
        for id in ["2", "3", "4"] {
            let found = unreliable(&all, id).expect("the backup should be reported as unreliable");
            assert_eq!([found.backup, found.cause], [id, "2"]);
            assert_eq!(
                found.objection,
                Objection::DefectiveSummaries {
                    parent: "1".to_owned()
                }
            );
        }
    }

    #[test]
    fn each_objection_extends_to_the_descendants_only() {
        let marks = [
            Mark::Differs,
            Mark::NodeDiffers,
            Mark::FailedVerification,
            Mark::FailedDrill,
        ];
        for mark in marks.map(Some).into_iter().chain([None]) {
            let mut all = chain_of(&[false, true, true].map(|packed| (180_006, Some(packed))));
            (all[1].marks, all[1].damaged_pages) = (mark.into_iter().collect(), mark.is_none());
            let objection = mark.map_or(Objection::SourceDamage, Objection::Marked);
            let verdicts = ["0", "1", "2"].map(|id| unreliable(&all, id).map(|it| (it.cause, it.objection)));
            let expected = Some(("1".to_owned(), objection));
            assert_eq!(verdicts, [None, expected.clone(), expected]);
        }
    }
}
