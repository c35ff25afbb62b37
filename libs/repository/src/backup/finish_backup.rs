//! Finishes a backup whose writer crashed after writing the metadata to only some repositories.
//!
//! The writer stores all content in every repository before it writes any metadata, so only the metadata needs copying.

use crate::backup::backup_metadata::{BackupMetadata, readable_backups};
use crate::error::{EncodeError, Error};
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use futures::StreamExt;

/// The number of object headers read concurrently.
const CONCURRENCY: usize = 16;

/// Finds the newest of the backups `ids` that is finished in one repository and has all its content in the others.
/// Writes its metadata to the others, and returns it.
///
/// # Errors
/// Fails if a store is unavailable or rejects the metadata.
pub async fn finish_backup(
    repositories: &[Repository],
    incarnation: &IncarnationKey,
    ids: &[String],
) -> Result<Option<BackupMetadata>, Error> {
    let mut found: Vec<BackupMetadata> = Vec::new();
    for repository in repositories {
        let listed = readable_backups(repository, incarnation).await?.0.into_iter();
        let candidates = listed.filter(|entry| ids.contains(&entry.id));
        for entry in candidates {
            if found.iter().all(|known| known.id != entry.id) {
                found.push(entry.with_parts(repository).await?);
            }
        }
    }
    found.sort_by_key(|entry| entry.ended_ms);
    while let Some(entry) = found.pop() {
        if finish_everywhere(repositories, incarnation, &entry).await? {
            return Ok(Some(entry));
        }
    }
    Ok(None)
}

/// Writes `entry` to every repository that lacks it. Returns `false` if a repository has different metadata under that
/// ID, or lacks some of the content.
async fn finish_everywhere(
    repositories: &[Repository],
    incarnation: &IncarnationKey,
    entry: &BackupMetadata,
) -> Result<bool, Error> {
    let mut without_metadata = Vec::new();
    for repository in repositories {
        match repository
            .read_json::<BackupMetadata>(&incarnation.backup(&entry.id))
            .await
        {
            Ok(stored) if stored == *entry => {}
            Ok(_) => return Ok(false),
            Err(error) if error.is_missing() => {
                if !has_content(repository, incarnation, entry).await? {
                    return Ok(false);
                }
                without_metadata.push(repository);
            }
            Err(error) => return Err(error),
        }
    }
    for repository in without_metadata {
        let writer = repository.with_new_data_key(incarnation, &entry.id).await?;
        if !publish_metadata(&writer, incarnation, entry).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Writes the metadata of a backup whose content is already stored. If the content is being deleted concurrently,
/// removes the metadata again and returns `false`.
pub(crate) async fn publish_metadata(
    writer: &Repository,
    incarnation: &IncarnationKey,
    entry: &BackupMetadata,
) -> Result<bool, Error> {
    let key = incarnation.backup(&entry.id);
    let json = serde_json::to_vec_pretty(entry)
        .map_err(|error| Error::refused(&entry.id, EncodeError::Json(error)))?;
    super::outline::write_outline(writer, incarnation, entry, &json).await?;
    writer
        .create(key.clone(), Kind::Backup, &entry.id, Default::default(), json)
        .await?;
    // Retention creates a deletion marker before it checks for the metadata. So either retention sees the metadata, or
    // this check sees the deletion.
    if writer.exists(&incarnation.deletion_marker(&entry.id)).await?
        || !has_content(writer, incarnation, entry).await?
    {
        writer.delete(&key).await?;
        return Ok(false);
    }
    Ok(true)
}

/// Returns whether the repository has every object of the backup with the expected hash, and is not deleting them.
async fn has_content(
    repository: &Repository,
    incarnation: &IncarnationKey,
    entry: &BackupMetadata,
) -> Result<bool, Error> {
    if repository.exists(&incarnation.deletion_marker(&entry.id)).await?
        || !repository.exists(&incarnation.manifest(&entry.id)).await?
    {
        return Ok(false);
    }
    let headers = entry
        .objects(incarnation, &entry.load_parts(repository).await?)
        .into_iter()
        .map(|(key, hash)| async move { (repository.header(&key).await, hash) });
    let mut headers = futures::stream::iter(headers).buffer_unordered(CONCURRENCY);
    while let Some((found, hash)) = headers.next().await {
        match found {
            Ok(header) if header.hash == hash => {}
            Ok(_) | Err(Error::Missing { .. } | Error::Damaged { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}
