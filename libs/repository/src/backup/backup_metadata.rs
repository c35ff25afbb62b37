//! The format of a base backup's metadata. The submodule `listing` reads it, and `required_wal` derives the WAL that
//! the backup needs.
//!
//! A backup's data is stored as numbered objects, called parts. Concatenated, they form a tar archive of the data
//! directory, unless the backup is packed: then they hold only file blocks, which a block index for each part locates.

mod listing;
mod required_wal;

pub(crate) use listing::{MetadataCheck, backups_to_delete_from};
pub use listing::{backups, readable_backups, usable_backups};
pub use required_wal::complete_backups;

use crate::backup::part_list::PartList;
use crate::backup::verdict::Mark;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use pg_formats::{Lsn, SystemId, TimelineId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::PathBuf;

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
}

#[cfg(test)]
pub(crate) mod tests;
