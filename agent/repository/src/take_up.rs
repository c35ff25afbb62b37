//! Finishes a backup whose writer crashed after writing the metadata to only some repositories.
//!
//! All content is in every repository before the first metadata is written, so only the metadata needs copying.

use crate::catalogue::{Catalogue, backups};
use crate::envelope::Kind;
use crate::error::Error;
use crate::layout::Line;
use crate::repository::Repository;
use futures::StreamExt;

/// The number of object headers read concurrently.
const AT_ONCE: usize = 16;

/// Finds the newest of the backups `ids` that is finished in one repository and has all its content in the others.
/// Writes its metadata to the others, and returns it.
///
/// # Errors
/// Fails if a store is unavailable or rejects the metadata.
pub async fn take_up(
    repositories: &[Repository],
    line: &Line,
    ids: &[String],
) -> Result<Option<Catalogue>, Error> {
    let mut found: Vec<Catalogue> = Vec::new();
    for repository in repositories {
        let there = backups(repository, line).await?.into_iter();
        let of_these = there.filter(|entry| ids.contains(&entry.id));
        for entry in of_these {
            if found.iter().all(|known| known.id != entry.id) {
                found.push(entry);
            }
        }
    }
    found.sort_by_key(|entry| entry.ended_ms);
    while let Some(entry) = found.pop() {
        if everywhere(repositories, line, &entry).await? {
            return Ok(Some(entry));
        }
    }
    Ok(None)
}

async fn everywhere(repositories: &[Repository], line: &Line, entry: &Catalogue) -> Result<bool, Error> {
    let mut lacking = Vec::new();
    for repository in repositories {
        match repository.read_json::<Catalogue>(&line.backup(&entry.id)).await {
            Ok(theirs) if theirs == *entry => {}
            Ok(_) => return Ok(false),
            Err(error) if error.is_missing() => {
                if !has_content(repository, line, entry).await? {
                    return Ok(false);
                }
                lacking.push(repository);
            }
            Err(error) => return Err(error),
        }
    }
    for repository in lacking {
        let writer = repository.encrypting(line, &entry.id).await?;
        if !enter(&writer, line, entry).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Writes the metadata of a backup whose content is already stored. If the content is being deleted concurrently,
/// removes the metadata again and returns `false`.
pub(crate) async fn enter(writer: &Repository, line: &Line, entry: &Catalogue) -> Result<bool, Error> {
    let key = line.backup(&entry.id);
    writer
        .create_json(key.clone(), Kind::Backup, &entry.id, entry)
        .await?;
    // Retention creates its marker before it checks for the metadata, so at least one of the two sees the other.
    if writer.exists(&line.sweep(&entry.id)).await? || !has_content(writer, line, entry).await? {
        writer.delete(&key).await?;
        return Ok(false);
    }
    Ok(true)
}

async fn has_content(repository: &Repository, line: &Line, entry: &Catalogue) -> Result<bool, Error> {
    if repository.exists(&line.sweep(&entry.id)).await?
        || !repository.exists(&line.manifest(&entry.id)).await?
    {
        return Ok(false);
    }
    let looks = entry
        .objects(line)
        .into_iter()
        .map(|(key, hash)| async move { (repository.header(&key).await, hash) });
    let mut looks = futures::stream::iter(looks).buffer_unordered(AT_ONCE);
    while let Some((found, hash)) = looks.next().await {
        match found {
            Ok(header) if header.hash == hash => {}
            Ok(_) | Err(Error::Missing { .. } | Error::Damaged { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}
