//! Verifies the objects of a repository, and repairs damaged ones from another repository.
//!
//! Every object is read, decrypted, decompressed and compared with its hash. A base backup's archive is also parsed:
//! its files must match the server's manifest, and its pages must have correct checksums. A WAL segment's content must
//! match its name, and no segment may be missing.
//!
//! With a `Sample`, each round reads a different fraction of the objects. For example, a fraction of 5% covers
//! all objects in 20 rounds. Objects that are known to be damaged are read in every round.
//!
//! | Module | Contents |
//! |---|---|
//! | `files`, `pages` | Checks of the files and data pages in a base backup's archive |
//! | `wal_survey` | The search for missing WAL segments |
//! | `repair` | Replacing a damaged object with another repository's copy |
//! | `damage_marks` | The record of damaged backups |
//! | `plaintext` | Unencrypted objects in an encrypted repository |

pub(crate) mod damage_marks;
#[cfg(test)]
mod damage_tests;
mod files;
mod listing;
#[cfg(test)]
mod mark_tests;
mod pages;
mod plaintext;
mod reading;
mod repair;
pub(crate) mod sample;
mod selection;
mod wal_survey;

pub use plaintext::encrypt_in_place;
pub use repair::{repair, repair_segment};

use crate::backup::backup_metadata::BackupMetadata;
use crate::backup::chains::{Chains, chain};
use crate::backup::outline::read_outline;
use crate::backup::verdict::{Mark, read_marks};
use crate::error::{Error, Refusal};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::wal::inventory::{Inventory, inventory};
use listing::Listing;
use reading::Verifier;
use sample::Sample;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use wal_survey::WalSurvey;

/// How long after its end a backup's WAL may still be on its way.
const WAL_GRACE_MS: u64 = 30_000;

/// The kind of defect that verification has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum DefectKind {
    /// The object differs from what was written.
    Damaged,
    /// The object should exist but does not.
    Missing,
    /// The object's content does not match its name.
    Misnamed,
    /// The object is stored as written, but is not a valid, complete copy of the server's data.
    Unsound,
    /// The object could not be read, because of a missing key, a denial or a failing disk.
    Unreadable,
    /// The object is intact, but can be read without the key of an encrypted repository.
    Unencrypted,
}

impl fmt::Display for DefectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DefectKind::Damaged => "damaged",
            DefectKind::Missing => "missing",
            DefectKind::Misnamed => "misnamed",
            DefectKind::Unsound => "unsound",
            DefectKind::Unreadable => "unreadable",
            DefectKind::Unencrypted => "unencrypted",
        })
    }
}

/// A defect in one object. The field names `wrong` and `mended_from` are part of the public JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub key: String,
    /// The kind of defect.
    pub wrong: DefectKind,
    pub why: String,
    /// The repository that the object was repaired from, if it was repaired.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mended_from: Option<String>,
}

/// The result of a verification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct VerifyReport {
    /// The number of objects read.
    pub objects: u64,
    pub stored_bytes: u64,
    /// The total number of objects in the incarnation (the area for this cluster name and system identifier), including
    /// those not read.
    pub all_objects: u64,
    pub all_stored_bytes: u64,
    /// The number of backups that were read completely and are intact.
    pub backups: u64,
    /// The number of external tablespaces in those backups.
    pub tablespaces: u64,
    /// The number of relation pages with a valid checksum in those backups.
    pub pages: u64,
    pub findings: Vec<Finding>,
    /// Warnings about backups that are intact but may still restore wrong rows.
    pub warnings: Vec<String>,
    /// The IDs of the backups whose objects were all read.
    #[serde(skip)]
    pub checked_backups: Vec<String>,
    /// The objects that were known to be damaged, and were read again.
    #[serde(skip)]
    pub rechecked: BTreeSet<String>,
    /// For each finding of an invalid WAL record: its position, and the keys of the segments that it spans.
    #[serde(skip)]
    pub invalid_records: BTreeMap<String, (pg_formats::Lsn, Vec<String>)>,
    /// The missing segments that follow all archived WAL, so that they may still arrive.
    #[serde(skip)]
    pub awaited: BTreeSet<String>,
}

/// Verifies an incarnation, a sample of it, or one backup with its WAL. Calls `progress` with the stored bytes read so
/// far and the total to read.
///
/// # Errors
/// Fails if the store is unavailable or the backup does not exist. Defective objects are reported as findings, not as errors.
pub async fn verify(
    repository: &Repository,
    incarnation: &IncarnationKey,
    sample: Option<Sample>,
    backup: Option<&str>,
    progress: impl FnMut(u64, u64),
) -> Result<VerifyReport, Error> {
    // Read the metadata before listing the objects, so that the listing has all objects of every finished backup.
    let mut findings = Findings::default();
    let backups = read_metadata(repository, incarnation, &mut findings).await?;
    // From here on, unencrypted objects are read too. `plaintext::find` reports them.
    let repository = &repository.for_inspection();
    let archived = read_inventory(repository, incarnation, &backups, &mut findings).await?;
    let selected = select_backups(&backups, backup)?;
    let wal = match (archived, backup) {
        // A history file is damaged, so gaps cannot be determined.
        (None, _) => WalSurvey::default(),
        (Some(archived), None) => WalSurvey::of_archive(incarnation, archived, &selected, &mut findings),
        (Some(archived), Some(_)) => WalSurvey::of_chain(incarnation, archived, &selected, &mut findings),
    };
    let marks = crate::damage::marks(repository, incarnation).await?;
    let scope = Scope {
        incarnation,
        sample,
        known_damaged: marks.into_iter().filter_map(|mark| mark.object).collect(),
        chain: backup.map(|_| ChainObjects {
            backups: &selected,
            segment_names: &wal.chain_segment_names,
        }),
    };
    let is_chosen = |key: &str| scope.includes(key);
    let listing = Listing::read(repository, incarnation, is_chosen).await?;
    find_missing_backup_objects(incarnation, &listing, &backups, &selected, &mut findings);
    let chosen = listing.chosen;
    // A sample has only some parts, and files can be checked only in a complete archive.
    let fully_read: &[&BackupMetadata] = if sample.is_none() { &selected } else { &[] };
    let chains = Chains::new(&backups);
    let report = VerifyReport {
        all_objects: listing.objects,
        all_stored_bytes: listing.bytes,
        rechecked: scope.rechecked(),
        awaited: wal.awaited,
        warnings: unreliability_warnings(&chains, &selected),
        checked_backups: fully_read.iter().map(|entry| entry.id.clone()).collect(),
        ..VerifyReport::default()
    };
    let verifier = Verifier {
        repository,
        incarnation,
        total_bytes: chosen.bytes,
        progress,
        report,
        found: findings,
        histories: wal.histories,
        last_segments: wal.last_segments,
        chains,
    };
    let mut report = verifier.run(&chosen, fully_read).await?;
    // Add a finding for each unencrypted object, if the incarnation is encrypted.
    plaintext::find(repository, incarnation, &chosen, &mut report.findings).await?;
    Ok(report)
}

/// Decides which objects a verification reads.
struct Scope<'a> {
    incarnation: &'a IncarnationKey,
    sample: Option<Sample>,
    /// The keys of the objects that are marked as damaged. They belong to every sample.
    known_damaged: BTreeSet<String>,
    /// Set if only one backup is verified.
    chain: Option<ChainObjects<'a>>,
}

/// One backup with those that it is based on, and the WAL that they require.
struct ChainObjects<'a> {
    backups: &'a [&'a BackupMetadata],
    segment_names: &'a BTreeSet<String>,
}

impl Scope<'_> {
    fn includes(&self, key: &str) -> bool {
        let is_sampled =
            self.known_damaged.contains(key) || self.sample.is_none_or(|sample| sample.includes(key));
        is_sampled
            && self
                .chain
                .as_ref()
                .is_none_or(|chain| chain.contains(self.incarnation, key))
    }

    /// Returns the objects that are marked as damaged and are read again.
    fn rechecked(&self) -> BTreeSet<String> {
        self.known_damaged
            .iter()
            .filter(|key| self.includes(key))
            .cloned()
            .collect()
    }
}

impl ChainObjects<'_> {
    fn contains(&self, incarnation: &IncarnationKey, key: &str) -> bool {
        let is_in_backup = |id: &str| key.starts_with(&format!("{}/", incarnation.backup_dir(id)));
        self.segment_names.contains(file_name(key))
            || self.backups.iter().any(|entry| is_in_backup(&entry.id))
    }
}

/// Returns a warning for each of `backups` that may restore wrong rows.
fn unreliability_warnings(chains: &Chains<'_>, backups: &[&BackupMetadata]) -> Vec<String> {
    let verdicts = backups.iter().filter_map(|entry| chains.unreliable(&entry.id));
    verdicts.map(|verdict| verdict.to_string()).collect()
}

/// Returns all backups, or the `requested` one together with the backups that it is based on.
fn select_backups<'a>(
    backups: &'a [BackupMetadata],
    requested: Option<&str>,
) -> Result<Vec<&'a BackupMetadata>, Error> {
    let Some(id) = requested else {
        return Ok(backups.iter().collect());
    };
    chain(backups, id).ok_or_else(|| Error::Refused {
        name: format!("backup \"{id}\""),
        why: Refusal::IncompleteChain,
    })
}

/// Collects at most one finding per object.
#[derive(Debug, Default)]
struct Findings {
    found: BTreeMap<String, Finding>,
}

impl Findings {
    fn add(&mut self, key: &str, defect: DefectKind, why: impl Into<String>) {
        self.found.entry(key.to_owned()).or_insert_with(|| Finding {
            key: key.to_owned(),
            wrong: defect,
            why: why.into(),
            mended_from: None,
        });
    }
}

/// Reads the metadata of all backups, oldest first. Defective metadata is added to `found` instead.
async fn read_metadata(
    repository: &Repository,
    incarnation: &IncarnationKey,
    found: &mut Findings,
) -> Result<Vec<BackupMetadata>, Error> {
    let mut entries: Vec<BackupMetadata> = Vec::new();
    let inspector = &repository.for_inspection();
    for id in repository.store.list_dirs(&incarnation.backups()).await? {
        let key = incarnation.backup(&id);
        // An outline is the metadata without its part list. Unencrypted metadata is read too, and is reported later.
        let read = match read_outline(repository, incarnation, id.clone(), Duration::ZERO).await {
            Err(error) if error.is_unencrypted() => {
                read_outline(inspector, incarnation, id.clone(), Duration::ZERO).await
            }
            read => read,
        };
        match read {
            Ok(entry) if entry.id == id => entries.push(entry),
            Ok(entry) => found.add(
                &key,
                DefectKind::Misnamed,
                format!("object contains the metadata of backup \"{}\"", entry.id),
            ),
            Err(error) if concerns_only_the_object(&error) => {
                if let Some((defect, why)) =
                    reading::classify_error(inspector, incarnation, &key, error).await?
                {
                    found.add(&key, defect, why);
                }
            }
            // The backup is unfinished, or was removed after the listing.
            Err(error) if error.is_missing() => {}
            Err(error) => return Err(error),
        }
    }
    read_marks(repository, incarnation, &mut entries).await?;
    for entry in &mut entries {
        // This verification replaces the verdict of the last one.
        entry.marks.remove(&Mark::FailedVerification);
    }
    entries.sort_by(|a, b| (a.ended_ms, &a.id).cmp(&(b.ended_ms, &b.id)));
    Ok(entries)
}

/// Returns whether a read error is a finding about one object, rather than a failure of the verification.
fn concerns_only_the_object(error: &Error) -> bool {
    matches!(error, Error::Key { .. } | Error::Damaged { .. }) || error.is_in_cold_storage()
}

/// Returns `None` after damage, because gaps cannot be determined without the timeline histories.
async fn read_inventory(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &[BackupMetadata],
    found: &mut Findings,
) -> Result<Option<Inventory>, Error> {
    match settled_inventory(repository, incarnation, backups).await {
        Ok(archived) => Ok(Some(archived)),
        Err(Error::Damaged { key, why, .. }) => {
            found.add(&key, DefectKind::Damaged, why);
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Lists the archived WAL. A backup is listed before its last segment is archived, so this waits for the WAL of those
/// that have just ended, and for uploads in flight, instead of reporting them as damaged.
async fn settled_inventory(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &[BackupMetadata],
) -> Result<Inventory, Error> {
    loop {
        let mut archived = inventory(repository, incarnation).await?;
        // The segments that are marked as damaged are verified again, so they do not count as gaps.
        archived.damaged.clear();
        if !expects_more_wal(&archived, backups, repository.upload_time()) {
            return Ok(archived);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Returns whether a backup that has just ended still lacks WAL, or a gap may be an upload in flight.
fn expects_more_wal(archived: &Inventory, backups: &[BackupMetadata], upload_time: Duration) -> bool {
    #[allow(clippy::disallowed_methods, reason = "a wrong clock only changes the wait")]
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now_ms = now.as_millis() as i64;
    let awaits_wal = |backup: &BackupMetadata| {
        let has_just_ended = backup.ended_ms.abs_diff(now_ms) < WAL_GRACE_MS;
        has_just_ended && !backup.missing_wal(archived).is_empty()
    };
    if backups.iter().any(awaits_wal) {
        return true;
    }
    let gaps = archived.wal_gaps();
    gaps.iter()
        .any(|gap| archived.may_be_in_flight(gap, now_ms, upload_time))
}

/// Reports missing objects that the metadata lists, and incremental backups with a missing ancestor.
fn find_missing_backup_objects(
    incarnation: &IncarnationKey,
    listing: &Listing,
    all_backups: &[BackupMetadata],
    selected: &[&BackupMetadata],
    found: &mut Findings,
) {
    let chains = Chains::new(all_backups);
    // A backup whose metadata is gone is being deleted.
    for entry in selected.iter().filter(|entry| listing.has_backup(&entry.id)) {
        for key in listing.missing_objects(incarnation, entry) {
            found.add(
                &key,
                DefectKind::Missing,
                format!("required by backup \"{}\"", entry.id),
            );
        }
        if chains.of(&entry.id).is_none() {
            let parent = entry.parent.as_deref().unwrap_or_default();
            let why = format!("parent backup \"{parent}\" or one of its ancestors is missing");
            found.add(&incarnation.backup(&entry.id), DefectKind::Unsound, why);
        }
    }
}

fn file_name(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or_default()
}
