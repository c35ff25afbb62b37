//! Creates a repository's marker, the object that holds its ID, and checks that the store supports conditional writes.

use super::{FORMAT, RepositoryMarker, read_marker};
use crate::config::RepositoryConfig;
use crate::error::Error;
use crate::format::cipher::random_name;
use crate::format::layout::MARKER;
use crate::store::{CreateOutcome, Store};
use bytes::Bytes;

/// Initializes an empty store as a repository. If several processes race, one wins and all return its marker.
pub(super) async fn initialize(store: &Store, config: &RepositoryConfig) -> Result<RepositoryMarker, Error> {
    let fail = |why: String| Error::WrongRepository {
        repository: store.name.to_string(),
        why,
    };
    if let Some(path) = &config.path {
        mounts::require_mounted(path).map_err(|error| fail(error.to_string()))?;
    }
    let id = random_name().ok_or_else(|| fail("could not generate random bytes".to_owned()))?;
    let marker = RepositoryMarker {
        format: FORMAT,
        id,
        in_place_of: Vec::new(),
        encrypted: config.encrypts(),
    };
    let json = serde_json::to_vec(&marker).map_err(|error| fail(error.to_string()))?;
    store.create(MARKER, Bytes::from(json)).await?;
    read_marker(store)
        .await?
        .ok_or_else(|| fail(format!("\"{MARKER}\" is missing after a successful write")))
}

/// Checks that creating an object never overwrites one. Two primaries must never replace each other's WAL.
pub(super) async fn check_conditional_writes(store: &Store) -> Result<(), Error> {
    let fail = |why: &str| Error::WrongRepository {
        repository: store.name.to_string(),
        why: why.to_owned(),
    };
    let name = random_name().ok_or_else(|| fail("could not generate random bytes"))?;
    let key = format!("probe/{name}");
    // The first result is ignored, because a retry after a lost reply reports an existing object. Only the second
    // create must fail.
    store.create(&key, Bytes::from_static(b"first")).await?;
    let second = store.create(&key, Bytes::from_static(b"second")).await?;
    let stored = store.get(&key).await?;
    // Append-only credentials cannot remove the probe, and a leftover probe is harmless.
    let _ = store.delete(&key).await;
    if second != CreateOutcome::Exists || stored.as_deref() != Some(b"first") {
        return Err(fail(
            "storage ignores conditional writes (create-if-absent) or loses acknowledged writes; use \
             different storage",
        ));
    }
    Ok(())
}
