//! One repository, opened.

use crate::cipher::{Secret, random_name};
use crate::config::RepositoryConfig;
use crate::envelope::{self, HEADER_MAX, Header, Kind, Packing};
use crate::error::Error;
use crate::keys::{self, WrappedKey};
use crate::layout::{Line, MARKER};
use crate::store::{Created, Listed, Store};
use bytes::Bytes;
use futures::StreamExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};

/// The version of the layout.
pub(crate) const FORMAT: u32 = 1;

/// Small objects that are read at once: most of the time goes by until the first byte comes.
const AT_ONCE: usize = 16;

/// What is written into an empty repository.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Marker {
    pub format: u32,
    /// Tells this repository from any other.
    pub id: String,
    /// Repositories that are lost for good, whose users go on with this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_place_of: Vec<String>,
    /// The repository was initialized with a key, so new clusters need one too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
}

/// A repository; cheap to clone.
#[derive(Debug, Clone)]
pub struct Repository {
    pub(crate) store: Store,
    packing: Packing,
    operators_key: Option<Secret>,
    id: Arc<str>,
    data_keys: Arc<Mutex<BTreeMap<String, Secret>>>,
    /// The incarnation that this writer has claimed, and the number of its owner record.
    pub(crate) claimed: Option<(Line, u64)>,
    /// See [`Repository::was_rejected`].
    pub(crate) rejected: Arc<AtomicBool>,
}

impl Repository {
    /// Opens a repository to read from it.
    ///
    /// # Errors
    /// It is not there, is of a newer format, or its key is not to be had.
    pub async fn open(config: &RepositoryConfig) -> Result<Repository, Error> {
        let store = Store::connect(config).await?;
        let marker = read_marker(&store).await?.ok_or_else(|| Error::NotThisOne {
            repository: config.name.clone(),
            why: format!(
                "\"{MARKER}\" does not exist: the repository is not initialized, or its location is wrong \
                 (see \"pgctl repo adopt\")"
            ),
        })?;
        Repository::with(config, store, marker).await
    }

    /// Opens a repository to write into it, after a look at whether it can: begins it if it is empty, and makes sure that
    /// the store does not let one writer overwrite another. `known` is the id that this repository had before, if it was
    /// ever used from here; it may have another one now if an operator has said that the old one is lost.
    ///
    /// # Errors
    /// As [`Repository::open`]; it is another one than `known`; or the store overwrites.
    pub async fn open_to_write(config: &RepositoryConfig, known: Option<&str>) -> Result<Repository, Error> {
        let store = Store::connect(config).await?;
        let not_this_one = |why: String| Error::NotThisOne {
            repository: config.name.clone(),
            why,
        };
        let marker = match read_marker(&store).await? {
            Some(marker) => marker,
            None => match known {
                Some(known) => {
                    return Err(not_this_one(format!(
                        "\"{MARKER}\" is missing: check that the volume is mounted. If the other files \
                         still exist, run \"pgctl repo adopt --repository {0} --id {known}\". If all data \
                         is permanently lost, run \"pgctl repo adopt --lost --repository {0}\".",
                        config.name
                    )));
                }
                None => begin(&store, config).await?,
            },
        };
        if let Some(known) = known
            && known != marker.id
            && !marker.in_place_of.iter().any(|lost| lost == known)
        {
            return Err(not_this_one(format!(
                "repository ID {} differs from the previously used ID {known}. Reconnect the previous \
                 repository, or configure this one under another name. To replace a permanently lost \
                 repository, run: pgctl repo adopt --lost --repository {}",
                marker.id, config.name
            )));
        }
        probe(&store).await?;
        let repository = Repository::with(config, store, marker).await?;
        repository.keep_room().await;
        Ok(repository)
    }

    /// A repository in a store of a test's own.
    #[cfg(test)]
    pub(crate) async fn over(inner: Arc<dyn object_store::ObjectStore>) -> Result<Repository, Error> {
        Repository::over_as(&RepositoryConfig::directory("memory", "/"), inner).await
    }

    /// The same with a name and a key; where `config` says it lies does not count.
    #[cfg(test)]
    pub(crate) async fn over_as(
        config: &RepositoryConfig,
        inner: Arc<dyn object_store::ObjectStore>,
    ) -> Result<Repository, Error> {
        let store = Store::over(&config.name, inner);
        let marker = match read_marker(&store).await? {
            Some(marker) => marker,
            None => begin(&store, config).await?,
        };
        Repository::with(config, store, marker).await
    }

    async fn with(config: &RepositoryConfig, store: Store, marker: Marker) -> Result<Repository, Error> {
        let repository = config.name.clone();
        if marker.format != FORMAT {
            let why = format!(
                "unsupported repository format {} (this version supports format {FORMAT}); upgrade pgctl",
                marker.format
            );
            return Err(Error::NotThisOne { repository, why });
        }
        let operators_key = keys::operators(config)
            .await
            .map_err(|why| Error::Key { repository, why })?;
        Ok(Repository {
            store,
            packing: Packing {
                codec: config.compression,
                level: config.compression_level,
                key: None,
            },
            operators_key,
            id: marker.id.into(),
            data_keys: Arc::default(),
            claimed: None,
            rejected: Arc::default(),
        })
    }

    /// The operator's name for it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.store.name
    }

    /// Given at its beginning; never changes.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The lines of a cluster that have anything in here.
    ///
    /// # Errors
    /// The store does not list.
    pub async fn lines(&self, cluster: &str) -> Result<Vec<Line>, Error> {
        let incarnations = self.store.folders(cluster).await?;
        Ok(incarnations
            .iter()
            .map(|it| Line::of_parts(cluster, it))
            .collect())
    }

    /// The incarnations of all clusters.
    ///
    /// # Errors
    /// The store does not list.
    pub async fn all_lines(&self) -> Result<Vec<Line>, Error> {
        crate::rekey::all_lines(&self.store).await
    }

    pub(crate) fn key_id(&self) -> Option<String> {
        self.operators_key.as_ref().map(Secret::id)
    }

    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<Listed>, Error> {
        self.store.list(prefix).await
    }

    /// A data key of that name, made now, with which [`Repository::create`] encrypts from here on. Fails without
    /// the current key, and does nothing in an unencrypted repository.
    pub(crate) async fn encrypting(&self, line: &Line, name: &str) -> Result<Repository, Error> {
        Box::pin(self.record_key(line)).await?;
        let Some(operators) = &self.operators_key else {
            return Ok(self.clone());
        };
        let no = |why: &str| Error::Key {
            repository: self.name().to_owned(),
            why: why.to_owned(),
        };
        let data = Secret::random().ok_or_else(|| no("could not generate random bytes"))?;
        let name = format!(
            "{name}-{}",
            random_name().ok_or_else(|| no("could not generate random bytes"))?
        );
        let json = keys::wrap(operators, &data, &name).map_err(|why| no(&why))?;
        self.create(line.key(&name), Kind::Key, &name, BTreeMap::new(), json)
            .await?;
        let mut own = self.clone();
        own.packing.key = Some((name, data));
        Ok(own)
    }

    /// Makes sure that this still is the repository that was opened, and that the data key is there with which it encrypts: without
    /// it nobody can read what was written. Gives whether it was gone; then it is there again, and nothing is lost.
    ///
    /// # Errors
    /// [`Error::NotThisOne`] if it is empty, another one or taken over; [`Error::KeyRejected`]; or the store does not answer.
    pub async fn keep_data_key(&self, line: &Line) -> Result<bool, Error> {
        match read_marker(&self.store).await? {
            Some(marker) if marker.id == *self.id => {}
            _ => return Err(self.not_ours()),
        }
        tokio::try_join!(self.check_owner(), self.check_current_key(line, true))?;
        let (Some(operators), Some((name, data))) = (&self.operators_key, &self.packing.key) else {
            return Ok(false);
        };
        let key = line.key(name);
        match self.header(&key).await {
            Ok(_) => return Ok(false),
            Err(Error::Missing { .. } | Error::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
        let json = keys::wrap(operators, data, name).map_err(|why| Error::Key {
            repository: self.name().to_owned(),
            why,
        })?;
        self.put_in_place(&key, Kind::Key, name, BTreeMap::new(), json)
            .await?;
        Ok(true)
    }

    /// Creates an object that holds `content`, durably, unless one of that name is there. Gives its size in the store.
    pub(crate) async fn create(
        &self,
        key: String,
        kind: Kind,
        name: &str,
        about: BTreeMap<String, String>,
        content: impl AsRef<[u8]> + Send + 'static,
    ) -> Result<(Created, u64), Error> {
        self.create_hashed(key, kind, name, about, content, None).await
    }

    /// [`Repository::create`] of content whose hash is known: to count it is a third of the work.
    pub(crate) async fn create_hashed(
        &self,
        key: String,
        kind: Kind,
        name: &str,
        about: BTreeMap<String, String>,
        content: impl AsRef<[u8]> + Send + 'static,
        known: Option<String>,
    ) -> Result<(Created, u64), Error> {
        let object = self.sealed(kind, name, about, content, known).await?;
        let bytes = object.len() as u64;
        self.check_write(&key, &object).await?;
        let created = self.store.create(&key, object).await?;
        Ok((created, bytes))
    }

    /// Puts an object in place of the one of that name, or where there is none. Only for what is known to be damaged: whoever
    /// reads gets the one or the other, and there is no moment without either.
    pub(crate) async fn put_in_place(
        &self,
        key: &str,
        kind: Kind,
        name: &str,
        about: BTreeMap<String, String>,
        content: impl AsRef<[u8]> + Send + 'static,
    ) -> Result<u64, Error> {
        let object = self.sealed(kind, name, about, content, None).await?;
        let bytes = object.len() as u64;
        self.check_write(key, &object).await?;
        self.store.replace(key, object).await?;
        Ok(bytes)
    }

    pub(crate) async fn sealed(
        &self,
        kind: Kind,
        name: &str,
        about: BTreeMap<String, String>,
        content: impl AsRef<[u8]> + Send + 'static,
        known: Option<String>,
    ) -> Result<Bytes, Error> {
        let (packing, owned) = (self.packing.clone(), name.to_owned());
        // Small things compress in no time and must be readable with `head` and `cat`.
        let packing = match kind {
            // Wrapped by itself. Under another data key nobody could open it.
            Kind::Key => Packing::plain(),
            Kind::Backup | Kind::History | Kind::Label | Kind::Pin | Kind::Mark | Kind::Evidence => Packing {
                codec: crate::codec::Codec::None,
                ..packing
            },
            Kind::Segment | Kind::Partial | Kind::Part | Kind::Manifest => packing,
        };
        let sealing = tokio::task::spawn_blocking(move || {
            envelope::seal(kind, &owned, about, content.as_ref(), known, &packing)
        });
        let sealed = sealing.await.map_err(|error| error.to_string()).and_then(|it| it);
        sealed.map(Bytes::from).map_err(|why| Error::Refused {
            name: name.to_owned(),
            why,
        })
    }

    /// What an object is, with a look at whether all of it is there. [`Error::Missing`] only if the store is the right one.
    pub(crate) async fn header(&self, key: &str) -> Result<Header, Error> {
        let Some((beginning, all)) = self.store.beginning(key, HEADER_MAX as u64).await? else {
            return Err(self.truly_missing(key).await);
        };
        let (header, start) = envelope::header(&beginning).map_err(|why| self.damaged(key, why))?;
        if all != start as u64 + header.stored {
            let why = format!(
                "object size is {all} bytes, expected {}",
                start as u64 + header.stored
            );
            return Err(self.damaged(key, why));
        }
        Ok(header)
    }

    /// An object's content, verified. [`Error::Missing`] only if the store is the right one.
    pub(crate) async fn read(&self, key: &str) -> Result<(Header, Vec<u8>), Error> {
        let Some(object) = self.store.get(key).await? else {
            return Err(self.truly_missing(key).await);
        };
        let (header, _) = envelope::header(&object).map_err(|why| self.damaged(key, why))?;
        let data_key = match &header.cipher {
            None => None,
            Some(cipher) => Some(self.data_key(key, &cipher.key).await?),
        };
        let opening = tokio::task::spawn_blocking(move || envelope::open(&object, data_key.as_ref()));
        let opened = opening.await.map_err(|error| error.to_string()).and_then(|it| it);
        opened.map_err(|why| self.damaged(key, why))
    }

    /// [`Repository::create`] of what only this writer can have made, whose name has a unique id in it: that it is there
    /// already is the answer to an earlier request that was lost, if it has this very content. It is looked whether the
    /// store has it. Gives its size in the store.
    pub(crate) async fn create_own(
        &self,
        key: String,
        kind: Kind,
        name: &str,
        content: impl AsRef<[u8]> + Send + 'static,
        hash: String,
    ) -> Result<u64, Error> {
        let object = self
            .sealed(kind, name, BTreeMap::new(), content, Some(hash.clone()))
            .await?;
        let bytes = object.len() as u64;
        self.create_sealed(&key, object, &hash).await.map(|()| bytes)
    }

    /// [`Repository::create_own`] of the result of [`Repository::sealed`].
    pub(crate) async fn create_sealed(&self, key: &str, object: Bytes, hash: &str) -> Result<(), Error> {
        self.check_write(key, &object).await?;
        self.store.create(key, object).await?;
        match self.header(key).await {
            Ok(header) if header.hash == hash => Ok(()),
            Ok(_) => Err(self.damaged(key, "object already exists with different content: duplicate ID")),
            Err(error) if error.is_missing() => Err(self.forgetful(key)),
            Err(error) => Err(error),
        }
    }

    /// [`Repository::create`] of a small thing as JSON.
    pub(crate) async fn create_json(
        &self,
        key: String,
        kind: Kind,
        name: &str,
        what: &impl Serialize,
    ) -> Result<Created, Error> {
        let json = serde_json::to_vec_pretty(what).map_err(|error| Error::Refused {
            name: name.to_owned(),
            why: error.to_string(),
        })?;
        let (created, _) = self.create(key, kind, name, BTreeMap::new(), json).await?;
        Ok(created)
    }

    /// What [`Repository::create_json`] has written.
    pub(crate) async fn read_json<T: DeserializeOwned>(&self, key: &str) -> Result<T, Error> {
        let (_, json) = self.read(key).await?;
        serde_json::from_slice(&json).map_err(|error| self.damaged(key, error.to_string()))
    }

    /// Every JSON below a prefix, with its key. What is deleted meanwhile is not among them.
    pub(crate) async fn read_all<T: DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, T)>, Error> {
        let listed = self.list(prefix).await?;
        let reads = listed.into_iter().map(|listed| async move {
            let read = self.read_json(&listed.key).await;
            (listed.key, read)
        });
        let mut reads = futures::stream::iter(reads).buffered(AT_ONCE);
        let mut found = Vec::new();
        while let Some((key, read)) = reads.next().await {
            match read {
                Ok(one) => found.push((key, one)),
                Err(error) if error.is_missing() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Whether there is an object of that name.
    pub(crate) async fn exists(&self, key: &str) -> Result<bool, Error> {
        match self.header(key).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_missing() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes an object; that it is gone already is as good.
    pub(crate) async fn delete(&self, key: &str) -> Result<(), Error> {
        self.check_owner().await?;
        self.store.delete(key).await
    }

    pub(crate) async fn data_key(&self, of: &str, name: &str) -> Result<Secret, Error> {
        let known = self
            .data_keys
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(name)
            .cloned();
        if let Some(key) = known {
            return Ok(key);
        }
        let no = |why: String| Error::Key {
            repository: self.name().to_owned(),
            why,
        };
        let operators = self.operators_key.as_ref().ok_or_else(|| {
            no(format!(
                "object \"{of}\" is encrypted; provide the key with key_file, key_variable or key_command"
            ))
        })?;
        let line =
            Line::of_key(of).ok_or_else(|| no(format!("object \"{of}\" belongs to no incarnation")))?;
        let key = line.key(name);
        let object = self
            .store
            .get(&key)
            .await?
            .ok_or_else(|| no(format!("data key \"{key}\" does not exist")))?;
        let (_, json) = envelope::open(&object, None).map_err(|why| self.damaged(&key, why))?;
        let wrapped: WrappedKey =
            serde_json::from_slice(&json).map_err(|error| self.damaged(&key, error.to_string()))?;
        let data = operators.unwrap_key(&wrapped.wrapped, name).ok_or_else(|| {
            no(format!(
                "data key \"{key}\" is encrypted with key {}, but the configured key is {}",
                wrapped.by,
                operators.id()
            ))
        })?;
        self.data_keys
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(name.to_owned(), data.clone());
        Ok(data)
    }

    /// A store that lost its mount, or whose bucket is gone, says "not there" to everything; ours has its marker.
    pub(crate) async fn truly_missing(&self, key: &str) -> Error {
        match read_marker(&self.store).await {
            Ok(Some(marker)) if marker.id == *self.id => Error::Missing {
                repository: self.name().to_owned(),
                key: key.to_owned(),
            },
            Ok(_) => self.not_ours(),
            Err(error) => error,
        }
    }

    fn not_ours(&self) -> Error {
        Error::NotThisOne {
            repository: self.name().to_owned(),
            why: format!("\"{MARKER}\" is missing or was replaced; check that the volume is still mounted"),
        }
    }

    /// The store has said that it has an object, and does not.
    pub(crate) fn forgetful(&self, key: &str) -> Error {
        Error::NotThisOne {
            repository: self.name().to_owned(),
            why: format!(
                "storage acknowledged the write of \"{key}\", but the object is missing; nothing is \
                 considered archived in this repository"
            ),
        }
    }

    pub(crate) fn damaged(&self, key: &str, why: impl Into<String>) -> Error {
        Error::Damaged {
            repository: self.name().to_owned(),
            key: key.to_owned(),
            why: why.into(),
        }
    }
}

pub(crate) async fn read_marker(store: &Store) -> Result<Option<Marker>, Error> {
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

/// Makes a repository of an empty place; of several that try, one does.
async fn begin(store: &Store, config: &RepositoryConfig) -> Result<Marker, Error> {
    let no = |why: String| Error::NotThisOne {
        repository: store.name.to_string(),
        why,
    };
    let id = random_name().ok_or_else(|| no("could not generate random bytes".to_owned()))?;
    let marker = Marker {
        format: FORMAT,
        id,
        in_place_of: Vec::new(),
        encrypted: config.encrypts(),
    };
    let json = serde_json::to_vec(&marker).map_err(|error| no(error.to_string()))?;
    store.create(MARKER, Bytes::from(json)).await?;
    read_marker(store)
        .await?
        .ok_or_else(|| no(format!("\"{MARKER}\" is missing after a successful write")))
}

/// Makes sure that a create does not overwrite: two primaries must never replace each other's WAL.
async fn probe(store: &Store) -> Result<(), Error> {
    let no = |why: &str| Error::NotThisOne {
        repository: store.name.to_string(),
        why: why.to_owned(),
    };
    let name = random_name().ok_or_else(|| no("could not generate random bytes"))?;
    let key = format!("probe/{name}");
    // That an answer was lost and the create was made again is no matter; that the second one goes through is.
    store.create(&key, Bytes::from_static(b"first")).await?;
    let second = store.create(&key, Bytes::from_static(b"second")).await?;
    let kept = store.get(&key).await?;
    store.delete(&key).await?;
    if second != Created::Exists || kept.as_deref() != Some(b"first") {
        return Err(no(
            "storage ignores conditional writes (create-if-absent) or loses acknowledged writes; use \
             different storage",
        ));
    }
    Ok(())
}
