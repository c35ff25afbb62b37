//! The metadata of base backups: its format, how to list it, and the WAL and parent backups that a backup needs.
//!
//! A backup's data is stored as numbered objects, called parts. Concatenated, they form a tar archive of the data
//! directory, unless the backup is packed: then they hold only file blocks, which a block index for each part locates.
//!
//! To find the WAL that a backup needs, the methods consult an `Inventory`, the list of WAL segments and timeline
//! histories in the repository. A history has one entry in `switches` for each ancestor: its `timeline`, and the LSN
//! `end` at which the next timeline forked from it.

use crate::backup::chains::Chains;
use crate::backup::outline::read_outline;
use crate::backup::part_list::PartList;
use crate::backup::verdict::{Mark, read_marks};
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::wal::inventory::{Inventory, SegmentRange, WalGap};
use futures::StreamExt;
use pg_formats::{Lsn, SystemId, TimelineId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

/// How long a listing trusts that the metadata in a bucket is unchanged. Asking costs a request for each backup.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);

/// The metadata of a base backup. It is written last, so a backup without metadata is unfinished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMetadata {
    /// For example `20261121T072319Z-n2`.
    pub id: String,
    pub cluster: String,
    /// The directory name that distinguishes this database cluster from others with the same cluster name.
    pub incarnation: String,
    pub system_id: SystemId,
    /// The node whose server was copied.
    pub node: String,
    /// Whether that server was a standby.
    pub from_standby: bool,
    /// The `server_version_num`, for example 150018.
    pub server_version: u32,
    pub segment_bytes: u64,
    /// The timeline on which the backup ended.
    pub timeline: TimelineId,
    /// The start of the WAL that a restore needs.
    pub start: Lsn,
    /// The LSN up to which a restore must replay at least.
    pub stop: Lsn,
    /// Unix time in milliseconds, from the agent's wall clock.
    pub begun_ms: i64,
    pub ended_ms: i64,
    /// The parts in which the content is stored.
    pub parts: PartList,
    /// The total size of the parts before compression.
    pub bytes: u64,
    /// BLAKE3 of the parts' concatenated hexadecimal hashes.
    pub hash: String,
    /// The stored size, after compression and encryption.
    pub stored_bytes: u64,
    /// BLAKE3 of PostgreSQL's backup manifest.
    pub manifest_hash: String,
    /// The parent of an incremental backup. `None` for a full backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// The tablespaces outside the data directory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tablespaces: Vec<Tablespace>,
    /// The node's data had invalid pages or lacked files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub damaged_pages: bool,
    /// Describes that damage. Empty in backups by pgctl 0.4.0 and earlier.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damage: Vec<String>,
    /// How much of the primary's WAL a standby had not replayed when the backup began, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind_bytes: Option<u64>,
    /// The reasons to distrust the backup that arose after it was finished, such as a failed verification. They are
    /// separate objects in the repository. [`crate::unreliable`] also considers the backups that this one depends on.
    #[serde(skip)]
    pub marks: BTreeSet<Mark>,
    /// Set if the parts have block indexes. Absent in backups by pgctl 0.2.0 and earlier, and in the incremental
    /// backups based on those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocks: Option<BlockIndexInfo>,
}

/// Describes a backup whose parts have block indexes, which list the hash of each stored block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockIndexInfo {
    /// BLAKE3 of the file list.
    pub files_hash: String,
    /// The parts contain only blocks, and do not form a tar archive.
    pub packed: bool,
    /// The size of all files as a tar archive.
    pub source_bytes: u64,
    /// The number of leading parts that interrupted attempts wrote.
    pub resumed_parts: usize,
    /// Whether the server had data checksums, if known.
    pub checksums: Option<bool>,
}

/// One part of a backup's archive.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub bytes: u64,
    /// BLAKE3 of the part's content. Empty for a part number that a resumed backup skips.
    pub hash: String,
    /// BLAKE3 of the part's block index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<String>,
}

impl Part {
    /// Returns false for a part number that a resumed backup skips.
    pub(crate) fn exists(&self) -> bool {
        !self.hash.is_empty()
    }
}

/// Returns the hash of a backup that consists of these parts.
pub(crate) fn combined_hash(parts: &[Part]) -> String {
    let all: String = parts.iter().map(|part| part.hash.as_str()).collect();
    crate::format::envelope::hash(all.as_bytes())
}

/// Lists every finished base backup of an incarnation (one cluster name and system identifier), oldest first.
///
/// # Errors
/// Fails if the listing fails or any metadata is damaged, because a caller that deletes or builds on backups must see
/// all of them.
pub async fn backups(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<BackupMetadata>, Error> {
    let (found, mut damaged) = readable_backups(repository, incarnation).await?;
    match damaged.pop() {
        Some(error) => Err(error),
        None => Ok(found),
    }
}

/// Like [`backups`], but returns damaged metadata as a separate list of errors. Readers use this so that one damaged
/// object does not hide the other backups.
///
/// # Errors
/// Fails if the listing fails or an encryption key is missing.
pub async fn readable_backups(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<(Vec<BackupMetadata>, Vec<Error>), Error> {
    list_backups(repository, incarnation, RECHECK_INTERVAL).await
}

/// Like [`readable_backups`], for a job that only needs one backup, and has no operator to warn.
///
/// # Errors
/// Also fails if all metadata is damaged.
pub async fn usable_backups(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<BackupMetadata>, Error> {
    let (found, mut damaged) = readable_backups(repository, incarnation).await?;
    for error in &damaged {
        tracing::warn!(%error, "skipping a backup");
    }
    match damaged.pop() {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found),
    }
}

/// How a listing establishes that cached metadata is still current.
#[derive(Clone, Copy)]
pub(crate) enum MetadataCheck {
    /// Asks the store about each backup.
    AskStore,
    /// Trusts an answer from within `RECHECK_INTERVAL`.
    MayUseCache,
}

/// Lists the backups for a run that deletes some, and the IDs of those whose metadata is damaged.
pub(crate) async fn backups_to_delete_from(
    repository: &Repository,
    incarnation: &IncarnationKey,
    check: MetadataCheck,
) -> Result<(Vec<BackupMetadata>, BTreeSet<String>), Error> {
    let max_age = match check {
        MetadataCheck::AskStore => Duration::ZERO,
        MetadataCheck::MayUseCache => RECHECK_INTERVAL,
    };
    let (found, errors) = list_backups(repository, incarnation, max_age).await?;
    let mut damaged = BTreeSet::new();
    for error in errors {
        match id_of_damaged_metadata(incarnation, &error) {
            Some(id) => damaged.insert(id),
            None => return Err(error),
        };
    }
    Ok((found, damaged))
}

/// Returns the backup's ID if `error` reports damage in a backup's metadata.
fn id_of_damaged_metadata(incarnation: &IncarnationKey, error: &Error) -> Option<String> {
    let Error::Damaged { key, .. } = error else {
        return None;
    };
    let id = key.rsplit('/').nth(1)?;
    (incarnation.backup(id) == *key).then(|| id.to_owned())
}

/// Removes the incarnation's backups from the cache, except for `ids`.
fn uncache_unlisted(repository: &Repository, incarnation: &IncarnationKey, ids: &[String]) {
    let listed_keys: BTreeSet<String> = ids.iter().map(|id| incarnation.backup(id)).collect();
    let directory = incarnation.backups();
    let cache = &repository.cache.backups;
    cache.retain(|key| listed_keys.contains(key) || !key.starts_with(&directory));
}

/// Returns the readable metadata without its part lists, oldest first, and the errors of the damaged metadata. In a
/// bucket, cached metadata is trusted for `max_age`. A directory is always asked.
async fn list_backups(
    repository: &Repository,
    incarnation: &IncarnationKey,
    max_age: Duration,
) -> Result<(Vec<BackupMetadata>, Vec<Error>), Error> {
    let (mut found, mut damaged): (Vec<BackupMetadata>, Vec<Error>) = Default::default();
    // The cache must not hide a deletion. That has a marker from before the metadata is deleted until after the
    // directory is.
    let may_use_cache = repository.store.is_remote();
    let deletion_markers = match may_use_cache {
        true => repository.list(&incarnation.deletion_markers()).await?,
        false => Vec::new(),
    };
    // List directories, because listing objects would include every part.
    let ids = repository.store.list_dirs(&incarnation.backups()).await?;
    uncache_unlisted(repository, incarnation, &ids);
    let read = |id: String| {
        let marker = incarnation.deletion_marker(&id);
        let is_being_deleted = deletion_markers.iter().any(|it| it.key == marker);
        let max_age = match may_use_cache && !is_being_deleted {
            true => max_age,
            false => Duration::ZERO,
        };
        read_outline(repository, incarnation, id, max_age)
    };
    let mut entries = futures::stream::iter(ids)
        .map(read)
        .buffered(crate::wal::listing::CONCURRENCY);
    while let Some(entry) = entries.next().await {
        match entry {
            Ok(entry) => found.push(entry),
            // The backup is unfinished or is being deleted.
            Err(error) if error.is_missing() => {}
            Err(error @ Error::Damaged { .. }) => damaged.push(error),
            Err(error) if error.is_unencrypted() || error.is_in_cold_storage() => damaged.push(error),
            Err(error) => return Err(error),
        }
    }
    read_marks(repository, incarnation, &mut found).await?;
    found.sort_by(|a, b| (a.ended_ms, &a.id).cmp(&(b.ended_ms, &b.id)));
    Ok((found, damaged))
}

/// Reads PostgreSQL's manifest of a backup, which an incremental backup based on it needs.
///
/// # Errors
/// Fails if the manifest is damaged or missing. Older pgctl versions stored it only inside the archive.
pub async fn manifest_of(repository: &Repository, backup: &BackupMetadata) -> Result<Vec<u8>, Error> {
    let incarnation = IncarnationKey::new(&backup.cluster, backup.system_id);
    let key = incarnation.manifest(&backup.id);
    let (header, manifest) = repository.read(&key).await?;
    if header.hash != backup.manifest_hash {
        return Err(repository.damaged(&key, "manifest does not match the backup metadata"));
    }
    Ok(manifest)
}

/// An external tablespace of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tablespace {
    pub oid: u32,
    /// The location on the source server.
    pub location: PathBuf,
    /// The total size of its files in the backup's archive.
    pub bytes: u64,
}

impl BackupMetadata {
    /// Returns whether the parts contain only file blocks, and so do not form a tar archive.
    #[must_use]
    pub fn is_packed(&self) -> bool {
        self.blocks.as_ref().is_some_and(|blocks| blocks.packed)
    }

    /// Returns the size of all files as a tar archive.
    #[must_use]
    pub fn source_bytes(&self) -> u64 {
        self.blocks
            .as_ref()
            .map_or(self.bytes, |blocks| blocks.source_bytes)
    }

    /// Returns the key and hash of every object that the backup needs. Only backups with block indexes need the
    /// manifest object.
    pub(crate) fn objects(&self, incarnation: &IncarnationKey, parts: &[Part]) -> Vec<(String, String)> {
        let mut objects = Vec::new();
        for (number, part) in parts.iter().enumerate().filter(|(_, part)| part.exists()) {
            objects.push((incarnation.part(&self.id, number), part.hash.clone()));
            objects.extend(
                part.index
                    .clone()
                    .map(|hash| (incarnation.index(&self.id, number), hash)),
            );
        }
        if let Some(blocks) = &self.blocks {
            objects.push((incarnation.files(&self.id), blocks.files_hash.clone()));
            objects.push((incarnation.manifest(&self.id), self.manifest_hash.clone()));
        }
        objects
    }

    /// Returns the keys of [`BackupMetadata::objects`].
    pub(crate) fn object_keys(&self, incarnation: &IncarnationKey) -> Vec<String> {
        let parts = self
            .parts
            .stored()
            .iter()
            .map(|it| incarnation.part(&self.id, it as usize));
        let indexes = self
            .parts
            .indexed()
            .iter()
            .map(|it| incarnation.index(&self.id, it as usize));
        // Without any parts, `objects` returns only the file list and the manifest.
        let others = self.objects(incarnation, &[]).into_iter().map(|(key, _)| key);
        parts.chain(indexes).chain(others).collect()
    }

    /// Returns the gaps in the WAL that this backup needs to reach consistency. The backup is complete if there are
    /// none.
    #[must_use]
    pub fn missing_wal(&self, inventory: &Inventory) -> Vec<WalGap> {
        let spans = self.required_wal(inventory);
        spans
            .into_iter()
            .flat_map(|span| inventory.gaps_in(span))
            .collect()
    }

    /// Returns the WAL segments from the backup's start to its end. If a timeline switch follows the end within the
    /// same segment, that segment may be archived only on the later timeline, which starts with a copy of it.
    #[must_use]
    pub fn required_wal(&self, inventory: &Inventory) -> Vec<SegmentRange> {
        let on_own_timeline = self.required_wal_along(inventory, self.timeline);
        let is_archived = |spans: &Vec<SegmentRange>| {
            spans
                .iter()
                .all(|span| inventory.missing_ranges(*span).is_empty())
        };
        if is_archived(&on_own_timeline) {
            return on_own_timeline;
        }
        let later_timelines = inventory.histories.keys().copied();
        let later_timelines = later_timelines
            .filter(|timeline| *timeline != self.timeline && self.can_reach(inventory, *timeline));
        let mut alternatives = later_timelines.map(|timeline| self.required_wal_along(inventory, timeline));
        alternatives
            .find(|spans| !spans.is_empty() && is_archived(spans))
            .unwrap_or(on_own_timeline)
    }

    /// Returns the segments from the backup's start to its end in the history of `timeline`.
    fn required_wal_along(&self, inventory: &Inventory, timeline: TimelineId) -> Vec<SegmentRange> {
        // `stop` is exclusive, so the last segment is the one that contains the byte before it.
        let last_segment = inventory.segment_number(Lsn(self.stop.0.saturating_sub(1)));
        // These are the segments that a recovery from `start` reads on each timeline. Cut them off after
        // `last_segment`.
        let spans = inventory
            .recovery_ranges(self.start_timeline(inventory), self.start, timeline)
            .unwrap_or_default();
        let clipped = spans.into_iter().map(|span| SegmentRange {
            last: span.last.min(last_segment),
            ..span
        });
        clipped.filter(|span| span.first <= span.last).collect()
    }

    /// Returns the timeline of the backup's first WAL. A backup of a standby can start on an earlier timeline than it
    /// ends on.
    #[must_use]
    pub fn start_timeline(&self, inventory: &Inventory) -> TimelineId {
        inventory
            .histories
            .get(&self.timeline)
            .and_then(|history| history.switches.iter().find(|switch| self.start < switch.end))
            .map_or(self.timeline, |switch| switch.timeline)
    }

    /// Returns whether recovery from this backup can follow `timeline`. That must be the backup's timeline, or have
    /// forked from it after the backup's end.
    #[must_use]
    pub fn can_reach(&self, inventory: &Inventory, timeline: TimelineId) -> bool {
        timeline == self.timeline
            || inventory.histories.get(&timeline).is_some_and(|history| {
                history
                    .switches
                    .iter()
                    .any(|switch| switch.timeline == self.timeline && self.stop <= switch.end)
            })
    }
}

/// Returns the backups that can be restored now: their required WAL is archived, and all their ancestors exist.
#[must_use]
pub fn complete_backups<'a>(backups: &'a [BackupMetadata], inventory: &Inventory) -> Vec<&'a BackupMetadata> {
    let chains = Chains::new(backups);
    let is_complete =
        |it: &&BackupMetadata| it.missing_wal(inventory).is_empty() && chains.of(&it.id).is_some();
    backups.iter().filter(is_complete).collect()
}

#[cfg(test)]
pub(crate) mod tests;
