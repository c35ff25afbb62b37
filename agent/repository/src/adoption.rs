//! Recovers a repository whose marker object was lost, either alone or with all other content.
//!
//! Agents identify a repository by its ID, so that they do not mistake an empty mount point for it. A repository whose
//! content is permanently lost is reinitialized with a new ID, and its marker lists the IDs that it replaces. Agents
//! that expect one of those IDs switch to the new repository, and reject the old disk if it reappears.

use crate::cipher::random_name;
use crate::config::RepositoryConfig;
use crate::envelope::{self, HEADER_MAX};
use crate::error::Error;
use crate::layout::MARKER;
use crate::repository::{FORMAT, Marker, read_marker};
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
            return Err(refused(&store, why));
        }
        return Ok((marker.id, false));
    }
    if let Some(id) = id {
        check(&store, id)?;
    }
    if !has_an_object(&store).await? {
        let why = format!(
            "no repository data found: check that its volume is mounted. If the data is permanently lost, \
             reinitialize the repository with \"pgctl repo adopt --lost --repository {}\". The first agent \
             initializes a new repository automatically.",
            config.name
        );
        return Err(refused(&store, why));
    }
    write(&store, id.map(str::to_owned), Vec::new(), config.encrypts()).await
}

/// Reinitializes a repository whose content is permanently lost, so that agents that expect one of the `lost` IDs
/// accept it. If the store already has a marker, its ID is kept. Returns the repository ID, and whether the marker was
/// written.
///
/// # Errors
/// Fails if the store has repository data but no marker, or cannot be written.
pub async fn begin_anew(config: &RepositoryConfig, lost: &[String]) -> Result<(String, bool), Error> {
    begin_anew_in(&Store::connect(config).await?, lost, config.encrypts()).await
}

async fn begin_anew_in(store: &Store, lost: &[String], encrypted: bool) -> Result<(String, bool), Error> {
    for id in lost {
        check(store, id)?;
    }
    let Some(mut marker) = read_marker(store).await? else {
        if has_an_object(store).await? {
            let why = format!(
                "cannot reinitialize a repository that is not empty; to use its contents, run \"pgctl repo \
                 adopt --repository {}\"",
                store.name
            );
            return Err(refused(store, why));
        }
        return write(store, None, lost.to_vec(), encrypted).await;
    };
    let more: Vec<&String> = lost
        .iter()
        .filter(|id| **id != marker.id && !marker.in_place_of.contains(id))
        .collect();
    if more.is_empty() {
        return Ok((marker.id, false));
    }
    marker.in_place_of.extend(more.into_iter().cloned());
    store.replace(MARKER, json(store, &marker)?).await?;
    Ok((marker.id, true))
}

async fn write(
    store: &Store,
    id: Option<String>,
    in_place_of: Vec<String>,
    encrypted: bool,
) -> Result<(String, bool), Error> {
    let id = id.or_else(random_name);
    let id = id.ok_or_else(|| refused(store, "could not generate random bytes"))?;
    let marker = Marker {
        format: FORMAT,
        id: id.clone(),
        in_place_of,
        encrypted,
    };
    store.create(MARKER, json(store, &marker)?).await?;
    match read_marker(store).await? {
        Some(there) if there.id == id => Ok((id, true)),
        _ => Err(refused(
            store,
            "another process is initializing the repository; try again",
        )),
    }
}

fn json(store: &Store, marker: &Marker) -> Result<Bytes, Error> {
    let json = serde_json::to_vec(marker).map_err(|error| refused(store, error.to_string()))?;
    Ok(Bytes::from(json))
}

fn check(store: &Store, id: &str) -> Result<(), Error> {
    if id.is_empty() || id.len() > 64 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        let why = format!("invalid repository ID {id:?}: the ID must be hexadecimal");
        return Err(refused(store, why));
    }
    Ok(())
}

fn refused(store: &Store, why: impl Into<String>) -> Error {
    Error::NotThisOne {
        repository: store.name.to_string(),
        why: why.into(),
    }
}

/// Returns whether the store contains an object with a valid pgctl header.
async fn has_an_object(store: &Store) -> Result<bool, Error> {
    for listed in store.list("").await? {
        if let Some((beginning, _)) = store.beginning(&listed.key, HEADER_MAX as u64).await?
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

    async fn refuses(config: &RepositoryConfig, known: &str) -> String {
        let opened = crate::Repository::open_to_write(config, Some(known)).await;
        opened.expect_err("the repository ID should not match").to_string()
    }

    #[tokio::test]
    async fn an_emptied_repository_is_used_again_after_one_word_and_never_by_itself() {
        let (old, new) = (
            tempfile::tempdir().expect("a folder"),
            tempfile::tempdir().expect("a folder"),
        );
        let before = RepositoryConfig::directory("near", old.path());
        let now = RepositoryConfig::directory("near", new.path());
        let first = crate::Repository::open_to_write(&before, None)
            .await
            .expect("begun");
        let known = first.id().to_owned();
        let why = refuses(&now, &known).await;
        assert!(why.contains("pgctl repo adopt --lost --repository near"), "{why}");
        let why = adopt(&now, Some(&known))
            .await
            .expect_err("the repository is empty")
            .to_string();
        assert!(why.contains("--lost"), "{why}");

        let (id, written) = begin_anew(&now, std::slice::from_ref(&known))
            .await
            .expect("reinitializes");
        assert!(written && id != known);
        for knows in [known.as_str(), id.as_str()] {
            let opened = crate::Repository::open_to_write(&now, Some(knows))
                .await
                .expect("opens");
            assert_eq!(opened.id(), id);
        }
        refuses(&now, "abcdef").await;
        // If the old disk reappears, an agent that has switched to the new repository rejects it.
        refuses(&before, &id).await;
        let again = begin_anew(&now, std::slice::from_ref(&known))
            .await
            .expect("asked twice");
        assert_eq!(again, (id.clone(), false));
        // A node that was offline throughout expects yet another ID.
        let more = begin_anew(&now, &["abcdef".to_owned()]).await.expect("one more");
        assert_eq!(more, (id, true));
        crate::Repository::open_to_write(&now, Some("abcdef"))
            .await
            .expect("opens");
    }

    #[tokio::test]
    async fn what_still_has_something_is_not_begun_anew() {
        let folder = tempfile::tempdir().expect("a folder");
        let config = RepositoryConfig::directory("near", folder.path());
        let repository = crate::Repository::open_to_write(&config, None)
            .await
            .expect("begun");
        let line = crate::Line::of_parts("demo", "7");
        let owner = crate::Owner {
            cluster_id: "c".to_owned(),
            at_ms: 1,
        };
        crate::claim(&repository, &line, &owner).await.expect("written");
        std::fs::remove_file(folder.path().join(MARKER)).expect("lost");
        let why = begin_anew(&config, &[])
            .await
            .expect_err("it is not empty")
            .to_string();
        assert!(why.contains("pgctl repo adopt --repository near"), "{why}");
        let adopted = adopt(&config, Some(repository.id())).await.expect("adopted");
        assert_eq!(adopted, (repository.id().to_owned(), true));
    }
}
