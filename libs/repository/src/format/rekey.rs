//! Rotates the repository key.
//!
//! Objects are encrypted with *data keys*. Each data key is stored in the repository, encrypted (*wrapped*) with the
//! repository key. A rotation therefore only has to wrap the data keys again. It does that for each *incarnation* (the
//! part of a repository for one cluster name and system identifier), and updates the incarnation's record of which
//! repository key is in use.

use crate::config::RepositoryConfig;
use crate::error::{Error, KeyError};
use crate::format::cipher::Secret;
use crate::format::encryption::{data_keys, recorded_key, seal_record};
use crate::format::envelope::{self, Encoding, Kind};
use crate::format::keys::{self, WrappedKey};
use crate::format::layout::IncarnationKey;
use crate::store::Store;
use bytes::Bytes;
use serde::Serialize;
use std::collections::BTreeMap;

/// The result of a key rotation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Rekeyed {
    /// Data keys that were encrypted with the new key.
    pub changed: u64,
    /// Data keys that already used the new key.
    pub already: u64,
}

/// Replaces the repository key `old` with the key of `config` in every incarnation. No data is rewritten. The rotation
/// can be interrupted and repeated: at any moment, one of the two keys decrypts each data key.
///
/// # Errors
/// Fails if `config` has no key, neither key decrypts a data key, or the store fails. Nothing is changed if neither key
/// is the current one.
pub async fn rekey(
    config: &RepositoryConfig,
    old: &Secret,
    progress: impl FnMut(Rekeyed),
) -> Result<Rekeyed, Error> {
    rekey_in(&Store::connect(config).await?, config, old, progress).await
}

/// Like [`rekey`], but only for `incarnations`.
///
/// # Errors
/// Fails like [`rekey`].
pub async fn rekey_only(
    config: &RepositoryConfig,
    incarnations: &[IncarnationKey],
    old: &Secret,
    progress: impl FnMut(Rekeyed),
) -> Result<Rekeyed, Error> {
    rotate(
        &Store::connect(config).await?,
        config,
        incarnations,
        old,
        progress,
    )
    .await
}

/// Like `rekey`, but with a store that is already connected.
pub(crate) async fn rekey_in(
    store: &Store,
    config: &RepositoryConfig,
    old: &Secret,
    progress: impl FnMut(Rekeyed),
) -> Result<Rekeyed, Error> {
    rotate(store, config, &all_incarnations(store).await?, old, progress).await
}

/// Lists the incarnations (each a cluster name and a system identifier) of all clusters in the store.
pub(crate) async fn all_incarnations(store: &Store) -> Result<Vec<IncarnationKey>, Error> {
    let mut keys = Vec::new();
    for cluster in store.list_dirs("").await? {
        let incarnations = store.list_dirs(&cluster).await?;
        keys.extend(
            incarnations
                .iter()
                .map(|it| IncarnationKey::from_parts(&cluster, it)),
        );
    }
    Ok(keys)
}

struct EncryptedIncarnation<'a> {
    incarnation: &'a IncarnationKey,
    recorded_key_id: Option<String>,
}

/// The old and new repository keys.
struct Rotation<'a> {
    repository: &'a str,
    old: &'a Secret,
    new: Secret,
}

impl Rotation<'_> {
    /// Finds the encrypted incarnations and checks that the old key fits, without changing anything.
    async fn find_encrypted<'a>(
        &self,
        store: &Store,
        incarnations: &'a [IncarnationKey],
    ) -> Result<Vec<EncryptedIncarnation<'a>>, Error> {
        let known_ids = [self.new.id(), self.old.id()];
        let mut encrypted = Vec::new();
        for incarnation in incarnations {
            let recorded_key_id = recorded_key(store, incarnation).await?;
            let is_known_key = recorded_key_id.as_ref().is_some_and(|id| known_ids.contains(id));
            if !is_known_key {
                // An earlier version wrote no record, or rotated the key without updating it.
                let keys = data_keys(store, incarnation).await?;
                let is_unencrypted = recorded_key_id.is_none() && keys.is_empty();
                if is_unencrypted {
                    continue;
                }
                // Fail unless the old or the new key decrypts every data key.
                for (key, wrapped) in &keys {
                    self.unwrap_if_not_rotated(key, wrapped.as_ref())?;
                }
            }
            encrypted.push(EncryptedIncarnation {
                incarnation,
                recorded_key_id,
            });
        }
        Ok(encrypted)
    }

    /// Decrypts the data key that is stored at the path `key`, if it still needs the old repository key. Returns `None`
    /// if it already uses the new one. `wrapped` is `None` if the stored object is damaged.
    fn unwrap_if_not_rotated(
        &self,
        key: &str,
        wrapped: Option<&WrappedKey>,
    ) -> Result<Option<Secret>, Error> {
        let wrapped =
            wrapped.ok_or_else(|| Error::key(self.repository, KeyError::DataKeyDamaged(key.to_owned())))?;
        if self.new.unwrap_key(&wrapped.wrapped, file_name_of(key)).is_some() {
            return Ok(None);
        }
        let data_key = self.old.unwrap_key(&wrapped.wrapped, file_name_of(key));
        data_key.map(Some).ok_or_else(|| {
            let why = KeyError::NeitherKey {
                key: key.to_owned(),
                by: wrapped.by.clone(),
                new: self.new.id().into(),
                old: self.old.id().into(),
            };
            Error::key(self.repository, why)
        })
    }

    /// Encrypts a data key with the new repository key, and encodes it as the object to store at the path `key`.
    fn seal(&self, key: &str, data_key: &Secret) -> Result<Bytes, Error> {
        let name = file_name_of(key);
        let sealed = keys::wrap(&self.new, data_key, name).and_then(|json| {
            envelope::seal(Kind::Key, name, BTreeMap::new(), &json, None, &Encoding::plain())
        });
        sealed
            .map(Bytes::from)
            .map_err(|why| Error::key(self.repository, why))
    }
}

/// Returns the last component of an object's path.
fn file_name_of(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or_default()
}

/// Switches `incarnations` from the key `old` to the key of `config`. `progress` receives the counts so far before each
/// data key.
async fn rotate(
    store: &Store,
    config: &RepositoryConfig,
    incarnations: &[IncarnationKey],
    old: &Secret,
    mut progress: impl FnMut(Rekeyed),
) -> Result<Rekeyed, Error> {
    let key_error = |why| Error::key(&config.name, why);
    let new = keys::load_repository_key(config)
        .await
        .map_err(key_error)?
        .ok_or_else(|| key_error(KeyError::NoNewKey))?;
    let new_id = new.id();
    let rotation = Rotation {
        repository: &config.name,
        old,
        new,
    };

    let encrypted = rotation.find_encrypted(store, incarnations).await?;
    let (mut counts, mut first_error) = (Rekeyed::default(), None);
    for EncryptedIncarnation {
        incarnation,
        recorded_key_id,
    } in encrypted
    {
        // Write the record first, so that writers with the old key stop before the data keys are listed.
        if recorded_key_id.as_ref() != Some(&new_id) {
            store
                .replace(&incarnation.encryption(), seal_record(&new_id)?)
                .await?;
        }
        for (key, wrapped) in data_keys(store, incarnation).await? {
            progress(counts);
            match rotation.unwrap_if_not_rotated(&key, wrapped.as_ref()) {
                Ok(None) => counts.already += 1,
                Ok(Some(data_key)) => {
                    store.replace(&key, rotation.seal(&key, &data_key)?).await?;
                    counts.changed += 1;
                }
                // Continue, so that the remaining data keys are not left encrypted with the old key.
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
    }
    first_error.map_or(Ok(counts), Err)
}
