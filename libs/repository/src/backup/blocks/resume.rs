//! Finds an interrupted backup whose parts a new backup can reuse.
//!
//! The new backup takes over the ID and adds parts. It reuses a block only if the file has the same content again,
//! and it deletes nothing. If the earlier writer is still running, one of the two writers fails when it creates an
//! object that already exists.

use crate::backup::backup_metadata::{Part, readable_backups};
use crate::error::Error;
use crate::format::envelope::Header;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeSet;

/// The maximum age of a resumable backup. Retention deletes an unfinished backup after twice as long.
const RESUMABLE_MS: i64 = 86_400_000;
const CONCURRENCY: usize = 32;

/// An unfinished backup: it has parts, but no metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterruptedBackup {
    pub id: String,
    /// Indexed by part number. An entry is empty if the part or its index is missing from any repository.
    pub(crate) parts: Vec<Part>,
    /// The stored size in the first repository.
    pub stored_bytes: u64,
}

/// Finds a resumable backup that was interrupted within the last day and after the newest finished backup began.
pub async fn find_interrupted(
    repositories: &[Repository],
    incarnation: &IncarnationKey,
    now_ms: i64,
) -> Result<Option<InterruptedBackup>, Error> {
    let Some(first) = repositories.first() else {
        return Ok(None);
    };
    let (finished, _) = readable_backups(first, incarnation).await?;
    let since_ms = finished
        .iter()
        .map(|entry| entry.begun_ms)
        .fold(now_ms - RESUMABLE_MS, i64::max);
    let ids = first.store.list_dirs(&incarnation.backups()).await?;
    let unfinished = ids
        .iter()
        .filter(|id| finished.iter().all(|entry| entry.id != **id));
    // The IDs of scheduled and manual backups do not sort by time together.
    for id in unfinished.rev() {
        if let Some(found) = resumable(repositories, incarnation, id, since_ms).await? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Returns the unfinished backup `id` if every repository has written to it since `since_ms`, none has begun to finish
/// or delete it, and at least one part is reusable.
async fn resumable(
    repositories: &[Repository],
    incarnation: &IncarnationKey,
    id: &str,
    since_ms: i64,
) -> Result<Option<InterruptedBackup>, Error> {
    let mut part_count = 0;
    let mut stored_bytes = None;
    let mut listings: Vec<BTreeSet<String>> = Vec::new();
    for repository in repositories {
        let listed = repository.list(&incarnation.backup_dir(id)).await?;
        let is_recent = listed.iter().any(|object| object.modified_ms >= since_ms);
        stored_bytes.get_or_insert_with(|| listed.iter().map(|object| object.bytes).sum());
        let keys: BTreeSet<String> = listed.into_iter().map(|object| object.key).collect();
        let is_expiring = repository.exists(&incarnation.tombstone(id)).await?
            || repository.exists(&incarnation.deletion_marker(id)).await?;
        if !is_recent || has_begun_to_finish(incarnation, id, &keys) || is_expiring {
            return Ok(None);
        }
        part_count = part_count.max(count_parts(&keys));
        listings.push(keys);
    }
    let listings = &listings;
    let parts = stream::iter(0..part_count)
        .map(|number| reusable_part(repositories, listings, incarnation, id, number));
    let parts: Vec<Part> = parts.buffered(CONCURRENCY).try_collect().await?;
    Ok(parts.iter().any(Part::exists).then(|| InterruptedBackup {
        id: id.to_owned(),
        parts,
        stored_bytes: stored_bytes.unwrap_or_default(),
    }))
}

/// Returns whether `keys` has one of a backup's last objects, which can be written only once.
fn has_begun_to_finish(incarnation: &IncarnationKey, id: &str, keys: &BTreeSet<String>) -> bool {
    [
        incarnation.manifest(id),
        incarnation.files(id),
        incarnation.backup(id),
    ]
    .iter()
    .any(|key| keys.contains(key))
}

/// Counts the parts up to the highest number in `keys`, including missing ones. The key of a part ends in its number.
fn count_parts(keys: &BTreeSet<String>) -> usize {
    keys.iter()
        .filter_map(|key| key.rsplit('/').next()?.parse::<usize>().ok())
        .max()
        .map_or(0, |highest| highest + 1)
}

/// Returns an empty part unless every repository has a reusable copy of part `number` and of its index.
async fn reusable_part(
    repositories: &[Repository],
    listings: &[BTreeSet<String>],
    incarnation: &IncarnationKey,
    id: &str,
    number: usize,
) -> Result<Part, Error> {
    let (part_key, index_key) = (incarnation.part(id, number), incarnation.index(id, number));
    let is_listed_everywhere = listings
        .iter()
        .all(|listing| listing.contains(&part_key) && listing.contains(&index_key));
    if !is_listed_everywhere {
        return Ok(Part::default());
    }
    let content = common_header(repositories, &part_key).await?;
    let index = common_header(repositories, &index_key).await?;
    let (Some(content), Some(index)) = (content, index) else {
        return Ok(Part::default());
    };
    Ok(Part {
        bytes: content.bytes,
        hash: content.hash,
        index: Some(index.hash),
    })
}

/// Returns the object's header if every repository has the complete object, with the same content and under its current
/// encryption key.
async fn common_header(repositories: &[Repository], key: &str) -> Result<Option<Header>, Error> {
    let mut common: Option<Header> = None;
    for repository in repositories {
        match repository.header(key).await {
            Ok(header) if !repository.can_reuse(key, &header).await? => return Ok(None),
            Ok(header) if common.as_ref().is_none_or(|other| other.hash == header.hash) => {
                common = Some(header)
            }
            Ok(_) | Err(Error::Missing { .. } | Error::Damaged { .. }) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    Ok(common)
}
