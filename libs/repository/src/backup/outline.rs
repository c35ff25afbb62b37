//! Reads and writes the *outline* of a backup: its metadata without the list of its parts (the objects that hold its
//! content). That list has 13 MB for each TiB of data, and listing the backups does not need it.
//!
//! For a large backup, the outline is stored as a separate object. For a small one, and for backups of earlier
//! versions, the whole metadata is read instead. In both cases, the outline is then cached in the process.

use crate::backup::backup_metadata::BackupMetadata;
use crate::backup::part_list::{PartList, PartNumbers};
use crate::error::Error;
use crate::format::envelope::{Kind, hash};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Smaller metadata is quicker to read than an outline, which needs another request.
const LARGE_BYTES: u64 = 64 << 10;
/// Larger metadata is read one object at a time, because parsing it takes three times its size.
const HUGE_BYTES: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
struct Outline {
    /// The hash in the header of the metadata that this outlines.
    metadata_hash: String,
    parts: PartNumbers,
    metadata: BackupMetadata,
}

/// Stores the outline of `metadata`, if its serialized form `json` is large.
pub(crate) async fn write_outline(
    writer: &Repository,
    incarnation: &IncarnationKey,
    metadata: &BackupMetadata,
    json: &[u8],
) -> Result<(), Error> {
    if json.len() as u64 <= LARGE_BYTES {
        return Ok(());
    }
    let outline = Outline {
        metadata_hash: hash(json),
        parts: metadata.parts.numbers(),
        metadata: BackupMetadata {
            parts: Vec::new().into(),
            ..metadata.clone()
        },
    };
    let (id, key) = (&metadata.id, incarnation.outline(&metadata.id));
    writer
        .create_json(key, Kind::Manifest, id, &outline)
        .await
        .map(drop)
}

/// Returns the outline of backup `id`. Asks the store unless it has done so within `max_age`.
pub(crate) async fn read_outline(
    repository: &Repository,
    incarnation: &IncarnationKey,
    id: String,
    max_age: Duration,
) -> Result<BackupMetadata, Error> {
    let (cache, key) = (&repository.cache.backups, incarnation.backup(&id));
    if let Some(recent) = cache.get_recent(&key, max_age) {
        return Ok(recent);
    }
    let Some(object) = repository.store.head(&key).await? else {
        // Another process has deleted the backup. Its empty directory is listed for some time.
        cache.remove(&key);
        return Err(repository.missing_error(&key).await);
    };
    if let Some(cached) = cache.get(&object) {
        return Ok(cached);
    }
    let outline = if object.bytes > LARGE_BYTES {
        stored_outline(repository, incarnation, &id).await?
    } else {
        None
    };
    let mut metadata = match outline {
        Some(metadata) => metadata,
        None if object.bytes > HUGE_BYTES => {
            let _one_at_a_time = repository.cache.huge_read.lock().await;
            repository.read_json(&key).await?
        }
        None => repository.read_json(&key).await?,
    };
    metadata.parts.unload();
    if may_fill_cache(repository) {
        cache.insert(object, metadata.clone());
    }
    Ok(metadata)
}

/// All handles of a repository share the cache, and must not get unencrypted metadata that only this one accepts.
fn may_fill_cache(repository: &Repository) -> bool {
    // `None` means that the handle accepts every unencrypted object.
    let accepted_names = repository.accepted_unencrypted.as_ref();
    let rejects_all_unencrypted = accepted_names.is_some_and(|names| names.is_empty());
    !repository.has_key() || rejects_all_unencrypted
}

/// Returns `None` unless the outline is readable, and belongs to the stored metadata.
async fn stored_outline(
    repository: &Repository,
    incarnation: &IncarnationKey,
    id: &str,
) -> Result<Option<BackupMetadata>, Error> {
    let read = async {
        let outline: Outline = repository.read_json(&incarnation.outline(id)).await?;
        let header = repository.header(&incarnation.backup(id)).await?;
        if header.hash != outline.metadata_hash {
            return Ok(None);
        }
        let parts = PartList::from_numbers(outline.parts);
        Ok::<_, Error>(Some(BackupMetadata {
            parts,
            ..outline.metadata
        }))
    };
    match read.await {
        Ok(metadata) => Ok(metadata),
        Err(error) if repository.store.is_unavailable(&error) => Err(error),
        Err(_) => Ok(None),
    }
}
