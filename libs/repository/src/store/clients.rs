//! The clients of one store. They are built again when the file with their credentials has changed.

use super::cloud::{self, Purpose};
use crate::config::RepositoryConfig;
use crate::error::ConnectError;
use object_store::ObjectStore;
use parking_lot::Mutex;
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Clients {
    current: Mutex<Connected>,
    /// The configuration of a bucket.
    config: Option<RepositoryConfig>,
}

#[derive(Debug)]
struct Connected {
    general: Arc<dyn ObjectStore>,
    writer: Arc<dyn ObjectStore>,
    /// The hash of the file with the credentials, from before the clients read it.
    credentials: Option<blake3::Hash>,
}

fn credentials_of(config: &RepositoryConfig) -> Option<blake3::Hash> {
    let azure = config.azure.as_ref().and_then(|it| it.access_key_file.as_ref());
    let google = config
        .gcs
        .as_ref()
        .and_then(|it| it.service_account_file.as_ref());
    Some(blake3::hash(&limits::read(azure.or(google)?).ok()?))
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

    /// Takes over changed credentials. Returns the identity of the current ones, if they come from a file.
    pub(super) fn reload_credentials(&self) -> Option<blake3::Hash> {
        let config = self.config.as_ref()?;
        let stored = credentials_of(config)?;
        if self.current.lock().credentials != Some(stored) {
            *self.current.lock() = Connected::to(config).ok()?;
        }
        Some(stored)
    }
}
