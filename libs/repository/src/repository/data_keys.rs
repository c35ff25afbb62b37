//! Creates, checks and loads data keys.
//!
//! Objects are encrypted with random *data keys*. Each data key is itself an object in the repository, *wrapped*
//! (encrypted) with the *repository key*, which the operator provides. Data keys belong to an incarnation (one cluster
//! name and system identifier). A `key` string is an object's path in the store, and no encryption key.

use super::Repository;
use crate::error::{EncodeError, Error, KeyError};
use crate::format::cipher::{Secret, random_name};
use crate::format::envelope::{self, Kind};
use crate::format::keys::{self, WrappedKey};
use crate::format::layout::IncarnationKey;
use std::collections::BTreeMap;

/// Each backup has its own data key, and an agent keeps its handle for as long as it runs.
const MAX_CACHED_KEYS: usize = 1_024;

impl Repository {
    /// Creates a data key whose name starts with `name`, and returns a handle whose [`Repository::create`] encrypts
    /// with it. Fails without the current repository key. In an unencrypted repository, no key is created.
    pub(crate) async fn with_new_data_key(
        &self,
        incarnation: &IncarnationKey,
        name: &str,
    ) -> Result<Repository, Error> {
        Box::pin(self.record_key(incarnation)).await?;
        let Some(wrapping_key) = &self.repository_key else {
            return Ok(self.clone());
        };
        let fail = |why: EncodeError| Error::key(self.name(), why);
        let data_key = Secret::random().ok_or_else(|| fail(EncodeError::Random))?;
        let name = format!(
            "{name}-{}",
            random_name().ok_or_else(|| fail(EncodeError::Random))?
        );
        let json = keys::wrap(wrapping_key, &data_key, &name).map_err(fail)?;
        self.create(incarnation.key(&name), Kind::Key, &name, BTreeMap::new(), json)
            .await?;
        let mut writer = self.clone();
        writer.encoding.key = Some((name, data_key));
        Ok(writer)
    }

    /// Checks that the store still holds the repository that was opened, and that this handle's data key exists,
    /// without which its objects are unreadable. Rewrites a missing or damaged data key, so that nothing is lost, and
    /// returns whether it did.
    ///
    /// # Errors
    /// Fails with [`Error::WrongRepository`] if the repository was emptied, replaced or taken over, with
    /// [`Error::KeyRejected`], or if the store does not respond.
    pub async fn ensure_data_key(&self, incarnation: &IncarnationKey) -> Result<bool, Error> {
        self.check_same_repository().await?;
        tokio::try_join!(self.check_not_taken_over(), self.check_current_key(incarnation))?;
        let (Some(wrapping_key), Some((name, data_key))) = (&self.repository_key, &self.encoding.key) else {
            return Ok(false);
        };
        let key_path = incarnation.key(name);
        match self.header(&key_path).await {
            Ok(_) => return Ok(false),
            Err(Error::Missing { .. } | Error::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
        let json = keys::wrap(wrapping_key, data_key, name).map_err(|why| Error::key(self.name(), why))?;
        self.replace_object(&key_path, Kind::Key, name, BTreeMap::new(), json)
            .await?;
        Ok(true)
    }

    /// Returns the decrypted data key `name`, which the object `object_key` is encrypted with.
    pub(crate) async fn data_key(&self, object_key: &str, name: &str) -> Result<Secret, Error> {
        let cached = self.data_keys.lock().get(name).cloned();
        if let Some(key) = cached {
            return Ok(key);
        }
        let fail = |why: KeyError| Error::key(self.name(), why);
        let wrapping_key = self.repository_key.as_ref().ok_or_else(|| {
            fail(KeyError::NotConfigured {
                object: object_key.to_owned(),
            })
        })?;
        let incarnation = IncarnationKey::from_object_key(object_key).ok_or_else(|| {
            fail(KeyError::NoIncarnation {
                object: object_key.to_owned(),
            })
        })?;
        let key = incarnation.key(name);
        let object = self
            .store
            .get(&key)
            .await?
            .ok_or_else(|| fail(KeyError::DataKeyMissing(key.clone())))?;
        let (_, json) = envelope::open(&object, None).map_err(|why| self.damaged(&key, why))?;
        let wrapped: WrappedKey =
            serde_json::from_slice(&json).map_err(|error| self.damaged(&key, error.to_string()))?;
        let secret = wrapping_key.unwrap_key(&wrapped.wrapped, name).ok_or_else(|| {
            fail(KeyError::WrongKey {
                key: key.clone(),
                by: wrapped.by.clone(),
                configured: wrapping_key.id(),
            })
        })?;
        let mut cache = self.data_keys.lock();
        // The keys that are still in use are read again.
        if cache.len() >= MAX_CACHED_KEYS {
            cache.clear();
        }
        cache.insert(name.to_owned(), secret.clone());
        Ok(secret)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RepositoryConfig;

    #[tokio::test]
    async fn a_full_cache_drops_the_data_keys_of_expired_backups() {
        let dir = tempfile::tempdir().unwrap();
        let key_file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&key_file, "0f".repeat(32)).unwrap();
        let config = RepositoryConfig {
            key_file: Some(key_file.path().to_owned()),
            ..RepositoryConfig::directory("main", dir.path())
        };
        let incarnation = IncarnationKey::from_parts("main", "7");
        let reader = Repository::open_to_write(&config, None).await.unwrap();
        let writer = reader.with_new_data_key(&incarnation, "new").await.unwrap();
        let (name, secret) = writer.encoding.key.clone().unwrap();
        let expired = (0..MAX_CACHED_KEYS).map(|number| (format!("expired-{number}"), secret.clone()));
        reader.data_keys.lock().extend(expired);

        let read = reader.data_key(&incarnation.key(&name), &name).await.unwrap();
        assert_eq!(read, secret);
        let cache = reader.data_keys.lock();
        assert!(cache.len() <= MAX_CACHED_KEYS);
        assert!(cache.contains_key(&name));
    }
}
