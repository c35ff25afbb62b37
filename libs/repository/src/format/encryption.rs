//! Records that an incarnation (the backups and WAL of one cluster name and system identifier) is encrypted and with
//! which key, and checks writers against that record.
//!
//! The record names the repository key, which the operator provides. That key encrypts the random data keys, which are
//! stored in the repository and encrypt the objects.
//!
//! `check_key` is the full check of the configured repository key, and `record_key` also creates the record if there is
//! none. Before every write, `check_write` repeats the cheaper `check_current_key`.
//!
//! Each incarnation has its own record, because clusters can share a repository and rotate their keys independently.
//! Versions up to 0.3.0 wrote no record, so the existence of data keys also proves encryption.

use crate::error::{EncodeError, Error, KeyProblem};
use crate::format::envelope::{self, Encoding, Kind};
use crate::format::keys::WrappedKey;
use crate::format::layout::IncarnationKey;
use crate::repository::{Repository, read_marker};
use crate::store::Store;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

const CONCURRENCY: usize = 16;

#[derive(Serialize, Deserialize)]
struct Record {
    /// The ID of the current repository key.
    key: String,
}

/// The repository keys with which an incarnation may be written.
enum CurrentKeys {
    Recorded(String),
    /// There is no intact record. These keys encrypt the data keys, if there are any.
    InUse(BTreeSet<String>),
}

impl CurrentKeys {
    fn ids(&self) -> BTreeSet<String> {
        match self {
            CurrentKeys::Recorded(id) => BTreeSet::from([id.clone()]),
            CurrentKeys::InUse(ids) => ids.clone(),
        }
    }
}

/// Accepts a writer that has one of the `current` keys, or any key if none is known.
fn check_writer(current: &BTreeSet<String>, configured: &str) -> Result<(), KeyProblem> {
    if current.is_empty() || current.contains(configured) {
        return Ok(());
    }
    Err(KeyProblem::Different {
        current: Vec::from_iter(current.iter().map(String::as_str)).join(" or "),
        configured: configured.to_owned(),
    })
}

/// Reads an unencrypted JSON object. Returns `None` if it is missing or damaged.
pub(crate) async fn read_plain<T: DeserializeOwned>(store: &Store, path: &str) -> Result<Option<T>, Error> {
    let object = store.get(path).await?;
    let opened = object.and_then(|object| envelope::open(&object, None).ok());
    Ok(opened.and_then(|(_, json)| serde_json::from_slice(&json).ok()))
}

/// Returns the ID of the current key, or `None` without an intact record. In that case, the data keys show which keys
/// are in use.
pub(crate) async fn recorded_key(
    store: &Store,
    incarnation: &IncarnationKey,
) -> Result<Option<String>, Error> {
    let record: Option<Record> = read_plain(store, &incarnation.encryption()).await?;
    Ok(record.map(|record| record.key))
}

/// Returns the path and content of every data key. The content is `None` if the object is damaged.
pub(crate) async fn data_keys(
    store: &Store,
    incarnation: &IncarnationKey,
) -> Result<Vec<(String, Option<WrappedKey>)>, Error> {
    let listed = store.list(&incarnation.keys()).await?;
    let reads = listed.into_iter().map(|listed| async move {
        let wrapped = read_plain(store, &listed.key).await?;
        Ok((listed.key, wrapped))
    });
    stream::iter(reads).buffered(CONCURRENCY).try_collect().await
}

/// Encodes the record that names `key_id` as the current key. The record itself is not encrypted.
pub(crate) fn seal_record(key_id: &str) -> Result<Bytes, Error> {
    let to_error = |why: EncodeError| Error::refused("encryption record", why);
    let record = Record {
        key: key_id.to_owned(),
    };
    let json = serde_json::to_vec(&record).map_err(|error| to_error(error.into()))?;
    let plain = Encoding::plain();
    let sealed = envelope::seal(Kind::Mark, "encryption", BTreeMap::new(), &json, None, &plain);
    sealed.map(Bytes::from).map_err(to_error)
}

impl Repository {
    /// Checks that the configured key, or the lack of one, permits writing to `incarnation`. Changes nothing.
    ///
    /// # Errors
    /// Fails with [`Error::KeyRejected`] if it does not, or if the store does not respond.
    pub async fn check_key(&self, incarnation: &IncarnationKey) -> Result<(), Error> {
        match self.key_id() {
            Some(configured) => {
                let current = self.current_keys(incarnation).await?;
                check_writer(&current.ids(), &configured).map_err(|problem| self.reject(problem))
            }
            None if self.is_encrypted(incarnation).await?
                || self.inherits_encryption(incarnation).await? =>
            {
                Err(self.reject(KeyProblem::Missing))
            }
            None => Ok(()),
        }
    }

    /// Checks the configured key, and records it as the current one if there is no record.
    pub(crate) async fn record_key(&self, incarnation: &IncarnationKey) -> Result<(), Error> {
        let Some(configured) = self.key_id() else {
            return self.check_key(incarnation).await;
        };
        let current = self.current_keys(incarnation).await?;
        check_writer(&current.ids(), &configured).map_err(|problem| self.reject(problem))?;
        match current {
            CurrentKeys::Recorded(_) => Ok(()),
            // An earlier version used several keys, and only `rekey` can tell which one is current.
            CurrentKeys::InUse(ids) if ids.len() > 1 => Ok(()),
            CurrentKeys::InUse(_) => self.create_record(incarnation, &configured).await,
        }
    }

    async fn create_record(&self, incarnation: &IncarnationKey, configured: &str) -> Result<(), Error> {
        self.check_not_taken_over().await?;
        let (path, record) = (incarnation.encryption(), seal_record(configured)?);
        self.store.create(&path, record.clone()).await?;
        match recorded_key(&self.store, incarnation).await? {
            // A concurrent writer may have been first.
            Some(first) => check_writer(&[first].into(), configured).map_err(|problem| self.reject(problem)),
            // The stored record is missing or damaged, so overwrite it.
            None => self.store.replace(&path, record).await,
        }
    }

    /// Checks that this writer may store `object` at `path`. Runs before every write, because the encryption key and
    /// the owning cluster can change while a repository is open.
    pub(crate) async fn check_write(&self, path: &str, object: &[u8]) -> Result<(), Error> {
        let (header, _) = envelope::header(object).map_err(|why| self.damaged(path, why))?;
        let incarnation = IncarnationKey::from_object_key(path);
        let check_key = async {
            match (&incarnation, header.kind) {
                // Pins and markers are never encrypted, so they need no key.
                (None, _) | (_, Kind::Pin | Kind::Mark) => Ok(()),
                // A data key is always encrypted with the configured key, even though its header names no cipher.
                (Some(incarnation), Kind::Key) => self.check_current_key(incarnation).await,
                (Some(incarnation), _) if header.cipher.is_some() => {
                    self.check_current_key(incarnation).await
                }
                (Some(incarnation), _) => self.check_plaintext_is_allowed(incarnation).await,
            }
        };
        // Box both futures, because they would otherwise enlarge every writer's future.
        tokio::try_join!(Box::pin(self.check_not_taken_over()), Box::pin(check_key)).map(drop)
    }

    /// Repeats the part of [`Repository::check_key`] whose result can change while the repository is open.
    pub(crate) async fn check_current_key(&self, incarnation: &IncarnationKey) -> Result<(), Error> {
        let Some(configured) = self.key_id() else {
            return self.check_plaintext_is_allowed(incarnation).await;
        };
        let recorded = recorded_key(&self.store, incarnation).await?;
        check_writer(&recorded.into_iter().collect(), &configured).map_err(|problem| self.reject(problem))
    }

    async fn check_plaintext_is_allowed(&self, incarnation: &IncarnationKey) -> Result<(), Error> {
        if self.is_encrypted(incarnation).await? {
            return Err(self.reject(KeyProblem::Missing));
        }
        Ok(())
    }

    /// Whether a write was rejected because of the key or the owner. Opening the repository again rereads the key.
    #[must_use]
    pub fn was_rejected(&self) -> bool {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Makes [`Repository::was_rejected`] true for this handle and its clones.
    pub(crate) fn remember_write_rejection(&self) {
        self.rejected.store(true, Ordering::Relaxed);
    }

    /// Returns whether the incarnation has an encryption record or any data key.
    pub(crate) async fn is_encrypted(&self, incarnation: &IncarnationKey) -> Result<bool, Error> {
        let (record, keys) = (incarnation.encryption(), incarnation.keys());
        let (record, keys) = tokio::try_join!(
            Box::pin(self.store.get(&record)),
            Box::pin(self.store.list(&keys))
        )?;
        Ok(record.is_some() || !keys.is_empty())
    }

    /// Whether an object is encrypted as this writer would encrypt it, so that a new backup may include it.
    pub(crate) async fn can_reuse(&self, path: &str, header: &envelope::Header) -> Result<bool, Error> {
        let Some(cipher) = &header.cipher else {
            return Ok(self.key_id().is_none());
        };
        match self.data_key(path, &cipher.key).await {
            Ok(_) => Ok(true),
            Err(Error::Key { .. } | Error::Damaged { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn current_keys(&self, incarnation: &IncarnationKey) -> Result<CurrentKeys, Error> {
        if let Some(recorded) = recorded_key(&self.store, incarnation).await? {
            return Ok(CurrentKeys::Recorded(recorded));
        }
        let keys = data_keys(&self.store, incarnation).await?.into_iter();
        // `by` is the ID of the repository key that encrypts the data key.
        Ok(CurrentKeys::InUse(
            keys.filter_map(|(_, key)| Some(key?.by)).collect(),
        ))
    }

    /// Returns whether a new incarnation must be encrypted, which it must if another incarnation of its cluster is. For
    /// a new cluster, any encryption in the repository counts. An existing unencrypted incarnation may stay
    /// unencrypted.
    async fn inherits_encryption(&self, incarnation: &IncarnationKey) -> Result<bool, Error> {
        let mut others = self.incarnations(incarnation.cluster()).await?;
        if others.contains(incarnation) {
            return Ok(false);
        }
        if others.is_empty() {
            // The marker is the object that identifies the whole repository. It can say that the repository is
            // encrypted.
            if read_marker(&self.store).await?.is_some_and(|it| it.encrypted) {
                return Ok(true);
            }
            // The cluster is new, so check the incarnations of all clusters.
            others = self.all_incarnations().await?;
        }
        for other in &others {
            if self.is_encrypted(other).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Builds the error, and remembers the rejection for `was_rejected`.
    fn reject(&self, problem: KeyProblem) -> Error {
        self.remember_write_rejection();
        Error::KeyRejected {
            repository: self.name().to_owned(),
            problem,
        }
    }
}
