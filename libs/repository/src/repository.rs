//! An open repository: reads and writes verified objects. The submodule `open` creates the handle, and `data_keys`
//! manages the keys under which objects are encrypted.
//!
//! An object is a header followed by its content, which may be compressed and encrypted. The header records the
//! object's `kind`, its `name` and informational fields (`about`).
//!
//! The word "key" has three meanings:
//!
//! * A `key` string is an object's path in the store. An `IncarnationKey` is the path prefix of one cluster name and
//!   system identifier.
//! * The repository key is the encryption key that the operator provides.
//! * A data key is a random encryption key for objects. It is stored wrapped (encrypted) with the repository key.
//!
//! Invariant: `Error::Missing` is returned only if the store still has this repository's marker, the object that holds
//! its ID.

mod cache;
mod data_keys;
mod marker;
mod open;
#[cfg(test)]
mod test_support;

use crate::error::{EncodeError, Error};
use crate::format::cipher::Secret;
use crate::format::envelope::{self, Encoding, HEADER_MAX, Header, Kind};
use crate::format::layout::{IncarnationKey, MARKER};
use crate::owner::Claim;
use crate::store::{CreateOutcome, ListedObject, Store};
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The repository format version.
pub(crate) const FORMAT: u32 = 1;

/// The number of small objects read concurrently. Latency dominates their read time.
const CONCURRENCY: usize = 16;

/// The content of `repository.json`, which is written when a repository is initialized.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RepositoryMarker {
    pub format: u32,
    /// The repository's unique ID.
    pub id: String,
    /// The IDs of permanently lost repositories that this one replaces.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_place_of: Vec<String>,
    /// The repository was initialized with a key, so new clusters need one too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
}

/// A handle to an open repository. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct Repository {
    pub(crate) store: Store,
    /// The compression, and the data key if any, with which this handle writes.
    pub(crate) encoding: Encoding,
    repository_key: Option<Secret>,
    /// The names of the unencrypted objects that may be read although there is a key. `None` accepts all.
    pub(crate) accepted_unencrypted: Option<Arc<[String]>>,
    id: Arc<str>,
    /// The IDs of the lost repositories that this one replaces.
    replaces: Arc<[String]>,
    /// The cache of decrypted data keys, by name.
    data_keys: Arc<Mutex<BTreeMap<String, Secret>>>,
    pub(crate) cache: Arc<cache::MetadataCache>,
    /// Set if this handle may write only while its cluster owns an incarnation. See `crate::owner`.
    pub(crate) claimed: Option<Claim>,
    /// Set once a check has found that this writer may no longer write. See `Repository::was_rejected`.
    pub(crate) rejected: Arc<AtomicBool>,
}

impl Repository {
    /// Returns the repository's configured name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.store.name
    }

    /// Returns the ID assigned at initialization, which never changes.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns whether this is the repository `id`, or an operator has declared it the replacement of that one.
    #[must_use]
    pub fn is_or_replaces(&self, id: &str) -> bool {
        *self.id == *id || self.replaces.iter().any(|lost| lost == id)
    }

    /// Returns whether the repository was opened with an encryption key.
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.repository_key.is_some()
    }

    /// Lists the incarnations of a cluster that have objects in this repository.
    pub async fn incarnations(&self, cluster: &str) -> Result<Vec<IncarnationKey>, Error> {
        let incarnations = self.store.list_dirs(cluster).await?;
        Ok(incarnations
            .iter()
            .map(|it| IncarnationKey::from_parts(cluster, it))
            .collect())
    }

    /// Lists the incarnations of all clusters.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn all_incarnations(&self) -> Result<Vec<IncarnationKey>, Error> {
        crate::format::rekey::all_incarnations(&self.store).await
    }

    /// Returns the ID of the configured key.
    #[must_use]
    pub fn key_id(&self) -> Option<String> {
        self.repository_key.as_ref().map(Secret::id)
    }

    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<ListedObject>, Error> {
        self.store.list(prefix).await
    }

    /// Durably creates an object, unless the key already exists. Returns the outcome and the encoded size.
    pub(crate) async fn create(
        &self,
        key: String,
        kind: Kind,
        name: &str,
        about: BTreeMap<String, String>,
        content: impl AsRef<[u8]> + Send + 'static,
    ) -> Result<(CreateOutcome, u64), Error> {
        self.create_hashed(key, kind, name, about, content, None).await
    }

    /// Like [`Repository::create`], with a precomputed hash. Hashing is a third of the work.
    pub(crate) async fn create_hashed(
        &self,
        key: String,
        kind: Kind,
        name: &str,
        about: BTreeMap<String, String>,
        content: impl AsRef<[u8]> + Send + 'static,
        known_hash: Option<String>,
    ) -> Result<(CreateOutcome, u64), Error> {
        let object = self.encode_object(kind, name, about, content, known_hash).await?;
        let bytes = object.len() as u64;
        self.check_write(&key, &object).await?;
        let created = self.store.create(&key, object).await?;
        Ok((created, bytes))
    }

    /// Atomically creates or replaces an object, so that readers see either the old or the new one. Use it only for
    /// objects that are known to be damaged or unused.
    pub(crate) async fn replace_object(
        &self,
        key: &str,
        kind: Kind,
        name: &str,
        about: BTreeMap<String, String>,
        content: impl AsRef<[u8]> + Send + 'static,
    ) -> Result<u64, Error> {
        let object = self.encode_object(kind, name, about, content, None).await?;
        let bytes = object.len() as u64;
        self.check_write(key, &object).await?;
        self.store.replace(key, object).await?;
        Ok(bytes)
    }

    /// Adds the header to `content`, and compresses and encrypts it as its `kind` requires. Stores nothing.
    pub(crate) async fn encode_object(
        &self,
        kind: Kind,
        name: &str,
        about: BTreeMap<String, String>,
        content: impl AsRef<[u8]> + Send + 'static,
        known_hash: Option<String>,
    ) -> Result<Bytes, Error> {
        let (encoding, owned_name) = (self.encoding.clone(), name.to_owned());
        // Small objects are not compressed, so that they can be read with `head` and `cat`.
        let encoding = match kind {
            // A data key is already wrapped, and must be readable without another data key.
            Kind::Key => Encoding::plain(),
            Kind::Backup | Kind::History | Kind::Label | Kind::Pin | Kind::Mark | Kind::Evidence => {
                Encoding {
                    codec: crate::format::codec::Codec::None,
                    ..encoding
                }
            }
            Kind::Segment | Kind::Partial | Kind::Part | Kind::Manifest => encoding,
        };
        let encoding_task = tokio::task::spawn_blocking(move || {
            envelope::seal(kind, &owned_name, about, content.as_ref(), known_hash, &encoding)
        });
        let encoded = encoding_task.await.map_err(|error| Error::refused(name, error))?;
        encoded.map(Bytes::from).map_err(|why| Error::refused(name, why))
    }

    /// Reads an object's header, and checks the object's length against it. Returns [`Error::Missing`] only if the
    /// store still holds this repository.
    pub(crate) async fn header(&self, key: &str) -> Result<Header, Error> {
        let Some((head, object_bytes)) = self.store.read_head(key, HEADER_MAX as u64).await? else {
            return Err(self.missing_error(key).await);
        };
        // `header.stored` is the size of the payload that follows the header.
        let (header, payload_start) = envelope::header(&head).map_err(|why| self.damaged(key, why))?;
        if object_bytes != payload_start as u64 + header.stored {
            let why = format!(
                "object size is {object_bytes} bytes, expected {}",
                payload_start as u64 + header.stored
            );
            return Err(self.damaged(key, why));
        }
        Ok(header)
    }

    /// Like [`Repository::read`], but does not record damage.
    pub(crate) async fn read_once(&self, key: &str) -> Result<(Header, Vec<u8>), Error> {
        let Some(object) = self.store.get(key).await? else {
            return Err(self.missing_error(key).await);
        };
        let (header, _) = envelope::header(&object).map_err(|why| self.damaged(key, why))?;
        let data_key = self.decryption_key(key, &header).await?;
        let decoding_task = tokio::task::spawn_blocking(move || envelope::open(&object, data_key.as_ref()));
        let decoded = decoding_task.await.map_err(|error| self.damaged(key, error))?;
        decoded.map_err(|why| self.damaged(key, why))
    }

    /// Like [`Repository::create`], for an object key that contains a unique ID and that only this writer uses. An
    /// existing object with the same content is the result of an earlier request whose reply was lost. Confirms that
    /// the store has the object, and returns its stored size.
    pub(crate) async fn create_unique(
        &self,
        key: String,
        kind: Kind,
        name: &str,
        content: impl AsRef<[u8]> + Send + 'static,
        hash: String,
    ) -> Result<u64, Error> {
        let object = self
            .encode_object(kind, name, BTreeMap::new(), content, Some(hash.clone()))
            .await?;
        let bytes = object.len() as u64;
        self.create_unique_encoded(&key, object, &hash)
            .await
            .map(|()| bytes)
    }

    /// Like [`Repository::create_unique`], for an object already encoded by [`Repository::encode_object`].
    pub(crate) async fn create_unique_encoded(
        &self,
        key: &str,
        object: Bytes,
        hash: &str,
    ) -> Result<(), Error> {
        self.check_write(key, &object).await?;
        self.store.create(key, object).await?;
        match self.header(key).await {
            Ok(header) if header.hash == hash => Ok(()),
            Ok(_) => Err(self.damaged(key, "object already exists with different content: duplicate ID")),
            Err(error) if error.is_missing() => Err(self.lost_write_error(key)),
            Err(error) => Err(error),
        }
    }

    /// Like [`Repository::create`], for a small value serialized as JSON.
    pub(crate) async fn create_json(
        &self,
        key: String,
        kind: Kind,
        name: &str,
        value: &impl Serialize,
    ) -> Result<CreateOutcome, Error> {
        let json = serde_json::to_vec_pretty(value)
            .map_err(|error| Error::refused(name, EncodeError::Json(error)))?;
        let (created, _) = self.create(key, kind, name, BTreeMap::new(), json).await?;
        Ok(created)
    }

    /// Reads an object written by [`Repository::create_json`].
    pub(crate) async fn read_json<T: DeserializeOwned>(&self, key: &str) -> Result<T, Error> {
        let (_, json) = self.read(key).await?;
        serde_json::from_slice(&json).map_err(|error| self.damaged(key, error.to_string()))
    }

    /// Reads every JSON object under a prefix, with its key. Skips deleted and untrusted objects.
    pub(crate) async fn read_all<T: DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, T)>, Error> {
        let listed = self.list(prefix).await?;
        let reads = listed.into_iter().map(|listed| async move {
            let read = self.read_json(&listed.key).await;
            (listed.key, read)
        });
        let mut reads = futures::stream::iter(reads).buffered(CONCURRENCY);
        let mut found = Vec::new();
        while let Some((key, read)) = reads.next().await {
            match read {
                Ok(value) => found.push((key, value)),
                Err(error) if error.is_missing() || error.is_unencrypted() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    pub(crate) async fn exists(&self, key: &str) -> Result<bool, Error> {
        match self.header(key).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_missing() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes an object. Succeeds if it does not exist.
    pub(crate) async fn delete(&self, key: &str) -> Result<(), Error> {
        self.check_not_taken_over().await?;
        self.cache.backups.remove(key);
        self.store.delete(key).await
    }

    /// Returns the error for an object that was not found. A store whose mount or bucket is gone reports every object
    /// as missing, so this checks the repository marker first.
    pub(crate) async fn missing_error(&self, key: &str) -> Error {
        match self.check_same_repository().await {
            Ok(()) => Error::Missing {
                repository: self.name().to_owned(),
                key: key.to_owned(),
            },

            Err(error) => error,
        }
    }

    /// Fails unless the store still has the marker of the repository that was opened.
    pub(crate) async fn check_same_repository(&self) -> Result<(), Error> {
        let marker = read_marker(&self.store).await?;
        if marker.is_some_and(|marker| marker.id == *self.id) {
            return Ok(());
        }
        Err(Error::WrongRepository {
            repository: self.name().to_owned(),
            why: format!("\"{MARKER}\" is missing or was replaced; check that the volume is still mounted"),
        })
    }

    /// Returns the error for an object that is missing although the store acknowledged its write.
    pub(crate) fn lost_write_error(&self, key: &str) -> Error {
        Error::WrongRepository {
            repository: self.name().to_owned(),
            why: format!(
                "storage acknowledged the write of \"{key}\", but the object is missing; nothing is \
                 considered archived in this repository"
            ),
        }
    }

    pub(crate) fn damaged(&self, key: &str, why: impl ToString) -> Error {
        Error::Damaged {
            repository: self.name().to_owned(),
            key: key.to_owned(),
            why: why.to_string(),
        }
    }
}

pub(crate) async fn read_marker(store: &Store) -> Result<Option<RepositoryMarker>, Error> {
    let Some(object) = store.get(MARKER).await? else {
        return Ok(None);
    };
    serde_json::from_slice(&object)
        .map(Some)
        .map_err(|error| Error::Damaged {
            repository: store.name.to_string(),
            key: MARKER.to_owned(),
            why: error.to_string(),
        })
}
