//! Recovers a repository whose marker (the object that holds the repository's ID) was lost, either alone or with all
//! other content.
//!
//! Agents identify a repository by its ID, so that they do not mistake an empty mount point for it. A repository whose
//! content is permanently lost is reinitialized with a new ID, and its marker lists the IDs that it replaces. Agents
//! that expect one of those IDs switch to the new repository, and reject the old disk if it reappears.

use crate::config::RepositoryConfig;
use crate::error::Error;
use crate::format::cipher::random_name;
use crate::format::envelope::{self, HEADER_MAX};
use crate::format::layout::MARKER;
use crate::repository::{FORMAT, RepositoryMarker, read_marker};
use crate::store::Store;
use bytes::Bytes;

/// Recreates the lost marker of a repository. Returns the repository ID, and whether a marker was written.
///
/// # Errors
/// Fails if the store has no repository data, already has a different ID, or cannot be written.
pub async fn adopt(config: &RepositoryConfig, id: Option<&str>) -> Result<(String, bool), Error> {
    let store = Store::connect(config).await?;
    if let Some(marker) = read_marker(&store).await? {
        if id.is_some_and(|id| id != marker.id) {
            let why = format!("cannot change the repository ID: the ID is already {}", marker.id);
            return Err(wrong_repository(&store, why));
        }
        return Ok((marker.id, false));
    }
    if let Some(id) = id {
        validate_id(&store, id)?;
    }
    if !has_pgctl_object(&store).await? {
        let why = format!(
            "no repository data found: check that its volume is mounted. If the data is permanently lost, \
             reinitialize the repository with \"pgctl repo adopt --lost --repository {}\". The first agent \
             initializes a new repository automatically.",
            config.name
        );
        return Err(wrong_repository(&store, why));
    }
    write_marker(&store, id.map(str::to_owned), Vec::new(), config.encrypts()).await
}

/// Reinitializes a repository whose content is permanently lost, so that agents that expect one of the `lost` IDs
/// accept it. If the store already has a marker, its ID is kept. Returns the repository ID, and whether the marker was
/// written.
///
/// # Errors
/// Fails if the store has repository data but no marker, or cannot be written.
pub async fn reinitialize(config: &RepositoryConfig, lost: &[String]) -> Result<(String, bool), Error> {
    reinitialize_store(&Store::connect(config).await?, lost, config.encrypts()).await
}

async fn reinitialize_store(
    store: &Store,
    lost: &[String],
    encrypted: bool,
) -> Result<(String, bool), Error> {
    for id in lost {
        validate_id(store, id)?;
    }
    let Some(mut marker) = read_marker(store).await? else {
        if has_pgctl_object(store).await? {
            let why = format!(
                "cannot reinitialize a repository that is not empty; to use its contents, run \"pgctl repo \
                 adopt --repository {}\"",
                store.name
            );
            return Err(wrong_repository(store, why));
        }
        return write_marker(store, None, lost.to_vec(), encrypted).await;
    };
    let new_ids: Vec<&String> = lost
        .iter()
        .filter(|id| **id != marker.id && !marker.in_place_of.contains(id))
        .collect();
    if new_ids.is_empty() {
        return Ok((marker.id, false));
    }
    marker.in_place_of.extend(new_ids.into_iter().cloned());
    store.replace(MARKER, encode_marker(store, &marker)?).await?;
    Ok((marker.id, true))
}

/// Creates the marker, with a random ID unless `id` is given. `in_place_of` lists the IDs of the lost repositories that
/// this one replaces. The marker is read back to detect a concurrent initialization.
async fn write_marker(
    store: &Store,
    id: Option<String>,
    in_place_of: Vec<String>,
    encrypted: bool,
) -> Result<(String, bool), Error> {
    let id = id.or_else(random_name);
    let id = id.ok_or_else(|| wrong_repository(store, "could not generate random bytes"))?;
    let marker = RepositoryMarker {
        format: FORMAT,
        id: id.clone(),
        in_place_of,
        encrypted,
    };
    store.create(MARKER, encode_marker(store, &marker)?).await?;
    match read_marker(store).await? {
        Some(stored) if stored.id == id => Ok((id, true)),
        _ => Err(wrong_repository(
            store,
            "another process is initializing the repository; try again",
        )),
    }
}

fn encode_marker(store: &Store, marker: &RepositoryMarker) -> Result<Bytes, Error> {
    let json = serde_json::to_vec(marker).map_err(|error| wrong_repository(store, error.to_string()))?;
    Ok(Bytes::from(json))
}

fn validate_id(store: &Store, id: &str) -> Result<(), Error> {
    if id.is_empty() || id.len() > 64 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        let why = format!("invalid repository ID {id:?}: the ID must be hexadecimal");
        return Err(wrong_repository(store, why));
    }
    Ok(())
}

fn wrong_repository(store: &Store, why: impl Into<String>) -> Error {
    Error::WrongRepository {
        repository: store.name.to_string(),
        why: why.into(),
    }
}

/// Returns whether the store contains an object with a valid pgctl header.
async fn has_pgctl_object(store: &Store) -> Result<bool, Error> {
    for listed in store.list("").await? {
        if let Some((beginning, _)) = store.read_head(&listed.key, HEADER_MAX as u64).await?
            && envelope::header(&beginning).is_ok()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the error from opening the repository while expecting the ID `known`.
    async fn open_error(config: &RepositoryConfig, known: &str) -> String {
        let opened = crate::Repository::open_to_write(config, Some(known)).await;
        opened
            .expect_err("the repository ID should not match")
            .to_string()
    }

    #[tokio::test]
    async fn emptied_repository_needs_explicit_reinitialization() {
        let (old, new) = (
            tempfile::tempdir().expect("create a temporary directory"),
            tempfile::tempdir().expect("create a temporary directory"),
        );
        let old_config = RepositoryConfig::directory("near", old.path());
        let new_config = RepositoryConfig::directory("near", new.path());
        let first = crate::Repository::open_to_write(&old_config, None)
            .await
            .expect("initialize the repository");
        let old_id = first.id().to_owned();
        let why = open_error(&new_config, &old_id).await;
        assert!(why.contains("pgctl repo adopt --lost --repository near"), "{why}");
        let why = adopt(&new_config, Some(&old_id))
            .await
            .expect_err("adopting an empty repository must fail")
            .to_string();
        assert!(why.contains("--lost"), "{why}");

        let (id, written) = reinitialize(&new_config, std::slice::from_ref(&old_id))
            .await
            .expect("reinitialize the repository");
        assert!(written && id != old_id);
        for expected_id in [old_id.as_str(), id.as_str()] {
            let opened = crate::Repository::open_to_write(&new_config, Some(expected_id))
                .await
                .expect("open the repository");
            assert_eq!(opened.id(), id);
        }
        open_error(&new_config, "abcdef").await;
        // If the old disk reappears, an agent that has switched to the new repository rejects it.
        open_error(&old_config, &id).await;
        let again = reinitialize(&new_config, std::slice::from_ref(&old_id))
            .await
            .expect("repeating the reinitialization should succeed");
        assert_eq!(again, (id.clone(), false));
        // A node that was offline throughout expects yet another ID.
        let result = reinitialize(&new_config, &["abcdef".to_owned()])
            .await
            .expect("add another replaced ID");
        assert_eq!(result, (id, true));
        crate::Repository::open_to_write(&new_config, Some("abcdef"))
            .await
            .expect("open the repository");
    }

    #[tokio::test]
    async fn refuses_to_reinitialize_nonempty_repository() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let config = RepositoryConfig::directory("near", dir.path());
        let repository = crate::Repository::open_to_write(&config, None)
            .await
            .expect("initialize the repository");
        let incarnation = crate::IncarnationKey::from_parts("demo", "7");
        let owner = crate::Owner {
            cluster_id: "c".to_owned(),
            at_ms: 1,
        };
        crate::claim(&repository, &incarnation, &owner)
            .await
            .expect("claim the incarnation");
        std::fs::remove_file(dir.path().join(MARKER)).expect("remove the marker");
        let why = reinitialize(&config, &[])
            .await
            .expect_err("reinitializing a nonempty repository must fail")
            .to_string();
        assert!(why.contains("pgctl repo adopt --repository near"), "{why}");
        let adopted = adopt(&config, Some(repository.id()))
            .await
            .expect("adopt the repository");
        assert_eq!(adopted, (repository.id().to_owned(), true));
    }
}
