//! Opens repositories in the stores that tests provide.

use super::marker::initialize;
use super::*;
use crate::config::RepositoryConfig;

impl Repository {
    /// Opens a repository in a store that a test provides.
    pub(crate) async fn from_store(inner: Arc<dyn object_store::ObjectStore>) -> Result<Repository, Error> {
        Repository::from_store_with_config(&RepositoryConfig::directory("memory", "/"), inner).await
    }

    /// Like `from_store`, with the name and key from `config`. The location in `config` is ignored.
    pub(crate) async fn from_store_with_config(
        config: &RepositoryConfig,
        inner: Arc<dyn object_store::ObjectStore>,
    ) -> Result<Repository, Error> {
        let store = Store::from_object_store(&config.name, inner);
        let marker = match read_marker(&store).await? {
            Some(marker) => marker,
            None => initialize(&store, config).await?,
        };
        Repository::from_marker(config, store, marker).await
    }
}
