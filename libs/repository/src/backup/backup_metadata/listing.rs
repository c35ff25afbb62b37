//! Lists the finished base backups of an incarnation (one cluster name and system identifier), oldest first.
//!
//! The functions differ in how they treat damaged metadata:
//!
//! | Function | Damaged metadata |
//! |---|---|
//! | `backups` | Is an error |
//! | `readable_backups` | Is returned separately, as errors |
//! | `usable_backups` | Is logged and skipped, unless no backup remains |
//! | `backups_to_delete_from` | Is returned separately, as backup IDs |
//!
//! A listing reads each backup's *outline*, which is its metadata without the list of the objects that hold its
//! content. It also reads the *marks*, which record why a backup is unreliable.

use super::BackupMetadata;
use crate::backup::outline::read_outline;
use crate::backup::verdict::read_marks;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use futures::StreamExt;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a listing trusts that the metadata in a bucket is unchanged. Asking costs a request for each backup.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);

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
