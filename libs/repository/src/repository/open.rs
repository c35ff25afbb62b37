//! Opens a repository, for reading or for writing.
//!
//! The *marker* is the object `repository.json`, which holds the repository's format version and unique ID. A writer
//! compares that ID with the one that it last saw, so that it never mistakes an empty mount point for its repository.

use super::marker::{check_conditional_writes, initialize};
use super::{FORMAT, Repository, RepositoryMarker, read_marker};
use crate::config::RepositoryConfig;
use crate::error::Error;
use crate::format::envelope::Encoding;
use crate::format::keys;
use crate::format::layout::MARKER;
use crate::store::Store;
use std::sync::Arc;

impl Repository {
    /// Opens an existing repository for reading.
    ///
    /// # Errors
    /// Fails if the repository does not exist, has a newer format, or its key is unavailable.
    pub async fn open(config: &RepositoryConfig) -> Result<Repository, Error> {
        let store = Store::connect(config).await?;
        let marker = read_marker(&store).await?.ok_or_else(|| Error::WrongRepository {
            repository: config.name.clone(),
            why: format!(
                "\"{MARKER}\" does not exist: the repository is not initialized, or its location is wrong \
                 (see \"pgctl repo adopt\")"
            ),
        })?;
        Repository::from_marker(config, store, marker).await
    }

    /// Returns whether the location holds a repository.
    ///
    /// # Errors
    /// Fails if the location cannot be read, or its volume is not mounted.
    pub async fn is_initialized(config: &RepositoryConfig) -> Result<bool, Error> {
        if let Some(path) = &config.path {
            mounts::require_mounted(path).map_err(|error| Error::WrongRepository {
                repository: config.name.clone(),
                why: error.to_string(),
            })?;
        }
        Ok(read_marker(&Store::connect(config).await?).await?.is_some())
    }

    /// Opens a repository for writing. Initializes it if it is new, and checks that the store supports
    /// create-if-absent. `known_id` is the ID that the caller last saw. The ID may differ only if an operator has
    /// declared that repository lost.
    ///
    /// # Errors
    /// Fails like [`Repository::open`], if the ID does not match `known_id`, or if the store overwrites existing
    /// objects.
    pub async fn open_to_write(
        config: &RepositoryConfig,
        known_id: Option<&str>,
    ) -> Result<Repository, Error> {
        let store_with_default_retries = Store::connect(config).await?;
        let store = store_with_default_retries.with_retry_time(crate::store::retry::BRIEF_RETRY_TIME);
        let wrong_repository = |why: String| Error::WrongRepository {
            repository: config.name.clone(),
            why,
        };
        let marker = match read_marker(&store).await? {
            Some(marker) => marker,
            None => match known_id {
                Some(known_id) => {
                    return Err(wrong_repository(format!(
                        "\"{MARKER}\" is missing: check that the volume is mounted. If the other files \
                         still exist, run \"pgctl repo adopt --repository {0} --id {known_id}\". If all data \
                         is permanently lost, run \"pgctl repo adopt --lost --repository {0}\".",
                        config.name
                    )));
                }
                None => initialize(&store, config).await?,
            },
        };
        if let Some(known_id) = known_id
            && known_id != marker.id
            && !marker.in_place_of.iter().any(|lost| lost == known_id)
        {
            return Err(wrong_repository(format!(
                "repository ID {} differs from the previously used ID {known_id}. Reconnect the previous \
                 repository, or configure this one under another name. To replace a permanently lost \
                 repository, run: pgctl repo adopt --lost --repository {}",
                marker.id, config.name
            )));
        }
        check_conditional_writes(&store).await?;
        let repository = Repository::from_marker(config, store_with_default_retries, marker).await?;
        // The ballast is reserved disk space that can be freed when the volume is full.
        repository.refill_ballast().await;
        Ok(repository)
    }

    pub(super) async fn from_marker(
        config: &RepositoryConfig,
        store: Store,
        marker: RepositoryMarker,
    ) -> Result<Repository, Error> {
        let repository = config.name.clone();
        if marker.format != FORMAT {
            let why = format!(
                "unsupported repository format {} (this version supports format {FORMAT}); upgrade pgctl",
                marker.format
            );
            return Err(Error::WrongRepository { repository, why });
        }
        let repository_key = keys::load_repository_key(config)
            .await
            .map_err(|why| Error::Key { repository, why })?;
        Ok(Repository {
            store,
            encoding: Encoding {
                codec: config.compression,
                level: config.compression_level,
                key: None,
            },
            accepted_unencrypted: repository_key
                .as_ref()
                .map(|_| config.accept_unencrypted.as_slice().into()),
            repository_key,
            id: marker.id.into(),
            replaces: marker.in_place_of.into(),
            data_keys: Arc::default(),
            cache: Arc::default(),
            claimed: None,
            rejected: Arc::default(),
        })
    }
}
