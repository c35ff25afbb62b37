//! Holds the `object_store` clients through which one repository is accessed.
//!
//! A bucket has two clients, because uploads need other options than all other requests; see `cloud::Purpose`. Azure
//! and Google Cloud credentials can come from a file. When that file has changed, both clients are built again, so a
//! rotation needs no restart.

use super::cloud::{self, Purpose};
use crate::config::RepositoryConfig;
use crate::error::ConnectError;
use object_store::ObjectStore;
use parking_lot::Mutex;
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Clients {
    current: Mutex<Connected>,
    /// The configuration from which a bucket's clients are built again. `None` for a directory.
    config: Option<RepositoryConfig>,
}

#[derive(Debug)]
struct Connected {
    /// Reads, lists and deletes.
    general: Arc<dyn ObjectStore>,
    /// Uploads.
    writer: Arc<dyn ObjectStore>,
    /// The hash of the file with the credentials, from before the clients read it.
    credentials: Option<blake3::Hash>,
}

/// Returns the hash of the file with the credentials, if one is configured and readable.
fn credentials_of(config: &RepositoryConfig) -> Option<blake3::Hash> {
    let azure = config.azure.as_ref().and_then(|it| it.access_key_file.as_ref());
    let google = config
        .gcs
        .as_ref()
        .and_then(|it| it.service_account_file.as_ref());
    let path = azure.or(google)?;
    let content = limits::read(path).ok()?;
    Some(blake3::hash(&content))
}

impl Connected {
    fn to(config: &RepositoryConfig) -> Result<Connected, ConnectError> {
        Ok(Connected {
            credentials: credentials_of(config),
            general: cloud::connect(config.location()?, Purpose::General)?,
            writer: cloud::connect(config.location()?, Purpose::Upload)?,
        })
    }
}

impl Clients {
    /// Uses `store` for all requests, as for a directory.
    pub(super) fn of(store: Arc<dyn ObjectStore>) -> Clients {
        let current = Connected {
            general: Arc::clone(&store),
            writer: store,
            credentials: None,
        };
        Clients {
            current: Mutex::new(current),
            config: None,
        }
    }

    /// Builds the clients of a bucket.
    pub(super) fn connect(config: &RepositoryConfig) -> Result<Clients, ConnectError> {
        Ok(Clients {
            current: Mutex::new(Connected::to(config)?),
            config: Some(config.clone()),
        })
    }

    pub(super) fn general(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.current.lock().general)
    }

    pub(super) fn writer(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.current.lock().writer)
    }

    /// Builds the clients again if the file with the credentials has changed. Returns the hash of that file, or `None`
    /// if there is none or its credentials cannot be used.
    pub(super) fn reload_credentials(&self) -> Option<blake3::Hash> {
        let config = self.config.as_ref()?;
        let stored = credentials_of(config)?;
        if self.current.lock().credentials != Some(stored) {
            *self.current.lock() = Connected::to(config).ok()?;
        }
        Some(stored)
    }
}
