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
        // These objects can be written only once, so a backup that has any of them cannot be resumed.
        let is_closed = [
            incarnation.manifest(id),
            incarnation.files(id),
            incarnation.backup(id),
        ]
        .iter()
        .any(|key| keys.contains(key));
        let is_expiring = repository.exists(&incarnation.tombstone(id)).await?
            || repository.exists(&incarnation.deletion_marker(id)).await?;
        if !is_recent || is_closed || is_expiring {
            return Ok(None);
        }
        // The key of a part ends in its number.
        let numbers = keys
            .iter()
            .filter_map(|key| key.rsplit('/').next()?.parse::<usize>().ok());
        part_count = numbers.map(|number| number + 1).fold(part_count, usize::max);
        listings.push(keys);
    }
    let listings = &listings;
    let parts = stream::iter(0..part_count).map(|number| async move {
        let keys = [incarnation.part(id, number), incarnation.index(id, number)];
        if !listings
            .iter()
            .all(|listing| keys.iter().all(|key| listing.contains(key)))
        {
            return Ok(Part::default());
        }
        let content = common_header(repositories, &keys[0]).await?;
        let index = common_header(repositories, &keys[1]).await?;
        Ok::<_, Error>(
            content
                .zip(index)
                .map_or_else(Part::default, |(content, index)| Part {
                    bytes: content.bytes,
                    hash: content.hash,
                    index: Some(index.hash),
                }),
        )
    });
    let parts: Vec<Part> = parts.buffered(CONCURRENCY).try_collect().await?;
    Ok(parts.iter().any(Part::exists).then(|| InterruptedBackup {
        id: id.to_owned(),
        parts,
        stored_bytes: stored_bytes.unwrap_or_default(),
    }))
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
