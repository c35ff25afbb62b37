//! The lowest layer of a repository: reads, writes and lists raw objects in a directory or a cloud bucket. It wraps the
//! `object_store` crate and gives every call a timeout.

pub(super) mod ballast;
pub(super) mod bucket;
pub(super) mod cloud;
pub(super) mod early_flush;
pub(super) mod io_timeout;
pub(super) mod permissions;

use crate::config::{RepositoryConfig, StoreLocation};
use crate::error::{ConnectError, Error};
use bytes::Bytes;
use futures::StreamExt;
use io_timeout::{CallLimiter, IoTimeoutError, probe_directory};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload};
use permissions::InheritedPermissions;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of one call, including retries. The server's archiver waits for it.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The lowest upload speed that the write timeout allows for.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;
/// The timeout of one request that does not write. A request that exceeds it is retried.
const READ_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one write request. The largest objects have 64 MiB.
const WRITE_REQUEST_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// The delays between attempts to create an object in a remote store.
const CREATE_RETRY_DELAYS: [Duration; 4] = [
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_secs(4),
    Duration::from_secs(10),
];

/// The maximum size of one file write. Larger writes take two to ten times as long for the same data, as measured on
/// Linux 6.18 with ext4.
pub(crate) const WRITE_MAX: usize = 1 << 20;

/// The number of listing entries per page, which matches what the stores return.
const LIST_PAGE_SIZE: usize = 1000;

/// The outcome of a create-if-absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CreateOutcome {
    /// The object was created and is durable.
    New,
    /// An object with that key already existed. Nothing was changed.
    Exists,
}

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedObject {
    pub key: String,
    pub bytes: u64,
    /// When the object was written, in Unix milliseconds by the store's clock.
    pub modified_ms: i64,
}

/// A connection to the directory or bucket of one repository.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    pub(crate) name: Arc<str>,
    inner: Arc<dyn ObjectStore>,
    /// A client for uploads to the same store, with a longer request timeout.
    writer: Arc<dyn ObjectStore>,
    timeout: Duration,
    /// The store is accessed over a network, so individual requests can fail.
    remote: bool,
    /// Limits the number of calls in progress. It is set only for a directory, where each call blocks a thread until it
    /// returns, even after a timeout.
    limiter: Option<CallLimiter>,
    /// If set, the files and directories that root creates get the owner and mode of the repository's existing files,
    /// so that the agent can still use them.
    inherited: Option<Arc<InheritedPermissions>>,
}

impl Store {
    /// Builds the clients for the configured store. A directory must already exist.
    pub(crate) async fn connect(config: &RepositoryConfig) -> Result<Store, Error> {
        let config_error = |why: ConnectError| Error::Config {
            repository: config.name.clone(),
            why,
        };
        let location = config.check().and_then(|()| config.location());
        match location.map_err(|why| config_error(why.into()))? {
            StoreLocation::Directory(path) => {
                let dir = path.clone();
                // Open the directory on another thread with a timeout, because its file system may hang.
                let probed = probe_directory(path, CALL_TIMEOUT, move || open_directory(&dir)).await;
                let opened = probed
                    .map_err(|why| timeout_error(&config.name, "open", path.display(), why, CALL_TIMEOUT))?;
                let mut store =
                    Store::from_object_store(&config.name, Arc::new(opened.map_err(config_error)?));
                store.limiter = Some(CallLimiter::new());
                if config.inherit_permissions {
                    store.inherited = InheritedPermissions::from_repository(path).ok().map(Arc::new);
                }
                Ok(store)
            }
            remote => {
                let mut store = Store::from_object_store(
                    &config.name,
                    cloud::connect(remote, cloud::Purpose::General, READ_REQUEST_TIMEOUT)
                        .map_err(config_error)?,
                );
                store.writer = cloud::connect(remote, cloud::Purpose::Upload, WRITE_REQUEST_TIMEOUT)
                    .map_err(config_error)?;
                store.remote = true;
                Ok(store)
            }
        }
    }

    /// Allows `calls` more concurrent calls into a directory. A bucket has no limit.
    pub(crate) fn allow_more_calls(&self, calls: usize) {
        self.limiter.iter().for_each(|limiter| limiter.widen(calls));
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.limiter.is_some()
    }

    pub(crate) fn from_object_store(name: &str, inner: Arc<dyn ObjectStore>) -> Store {
        Store {
            name: name.into(),
            writer: Arc::clone(&inner),
            inner,
            timeout: CALL_TIMEOUT,
            remote: false,
            limiter: None,
            inherited: None,
        }
    }

    async fn with_default_timeout<T: Send + 'static>(
        &self,
        action: &'static str,
        key: &str,
        work: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<object_store::Result<T>, Error> {
        self.with_timeout(self.timeout, action, key, work).await
    }

    /// Runs `work` for at most `timeout`. The outer error is a timeout, and the inner result is the store's reply.
    /// `action` and `key` appear in the error message.
    async fn with_timeout<T: Send + 'static>(
        &self,
        timeout: Duration,
        action: &'static str,
        key: &str,
        work: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<object_store::Result<T>, Error> {
        let result = match &self.limiter {
            Some(limiter) => limiter.run(timeout, work).await,
            None => tokio::time::timeout(timeout, work)
                .await
                .map_err(|_| IoTimeoutError::TimedOut),
        };
        result.map_err(|why| timeout_error(&self.name, action, key, why, timeout))
    }

    fn store_error(&self, action: &'static str, key: &str) -> impl FnOnce(object_store::Error) -> Error {
        let (repository, key) = (self.name.to_string(), key.to_owned());
        move |source| Error::Store {
            repository,
            action,
            key,
            source: Box::new(source),
        }
    }

    /// Durably creates an object, unless the key already exists.
    pub(crate) async fn create(&self, key: &str, object: Bytes) -> Result<CreateOutcome, Error> {
        // An attempt whose reply was lost may have succeeded.
        let mut may_have_written = false;
        // Only a remote store is retried.
        let mut delays = CREATE_RETRY_DELAYS.iter().filter(|_| self.remote);
        loop {
            let error = match self.put("create", key, object.clone(), PutMode::Create).await? {
                Ok(()) => return Ok(CreateOutcome::New),
                Err(
                    error @ (object_store::Error::AlreadyExists { .. }
                    | object_store::Error::Precondition { .. }),
                ) => {
                    if !self.remote {
                        return Ok(CreateOutcome::Exists);
                    }
                    // If the existing object has our content, an earlier attempt of this call may have created it.
                    match self.get(key).await? {
                        Some(existing) if may_have_written && existing == object => {
                            return Ok(CreateOutcome::New);
                        }
                        Some(_) => return Ok(CreateOutcome::Exists),
                        // S3 returns the same error for concurrent requests, and expects a retry.
                        None => error,
                    }
                }
                Err(error @ object_store::Error::Generic { .. }) => {
                    may_have_written = true;
                    error
                }
                Err(error) => return Err(self.store_error("create", key)(error)),
            };
            match delays.next() {
                Some(pause) => tokio::time::sleep(*pause).await,
                None => return Err(self.store_error("create", key)(error)),
            }
        }
    }

    /// Atomically replaces an object. Use it only to re-encrypt stored encryption keys, to repair damage, and to
    /// cancel a pin.
    pub(crate) async fn replace(&self, key: &str, object: Bytes) -> Result<(), Error> {
        let put = self.put("replace", key, object, PutMode::Overwrite).await?;
        put.map_err(self.store_error("replace", key))
    }

    /// Makes one write attempt, with a timeout that grows with the object's size. The outer error is a timeout.
    async fn put(
        &self,
        action: &'static str,
        key: &str,
        object: Bytes,
        mode: PutMode,
    ) -> Result<object_store::Result<()>, Error> {
        let (writer, path) = (Arc::clone(&self.writer), Path::from(key));
        let bytes = u64::try_from(object.len()).unwrap_or(u64::MAX);
        let timeout = self.timeout + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
        let inherited = self.inherited.clone();
        let put = async move {
            // Count the parent directories that already exist, so that only new ones get the inherited permissions.
            let existing_parents = match inherited.clone() {
                Some(inherited) => {
                    let key = path.clone();
                    tokio::task::spawn_blocking(move || inherited.existing_parents(key.as_ref()))
                        .await
                        .unwrap_or(0)
                }
                None => 0,
            };
            let written = writer
                .put_opts(&path, chunked_payload(&object), PutOptions::from(mode))
                .await;
            if let Some(inherited) = inherited {
                // A failed write may have created directories too. Errors are ignored: some file systems have no
                // owners.
                let _ = tokio::task::spawn_blocking(move || inherited.apply(path.as_ref(), existing_parents))
                    .await;
            }
            written.map(drop)
        };
        self.with_timeout(timeout, action, key, put).await
    }

    fn client_and_path(&self, key: &str) -> (Arc<dyn ObjectStore>, Path) {
        (Arc::clone(&self.inner), Path::from(key))
    }

    /// Reads a whole object. Returns `None` if the store reports that it does not exist, which an unmounted or wrong
    /// store also does.
    pub(crate) async fn get(&self, key: &str) -> Result<Option<Bytes>, Error> {
        let (inner, path) = self.client_and_path(key);
        let get = async move { inner.get(&path).await?.bytes().await };
        match self.with_default_timeout("read", key, get).await? {
            Ok(object) => Ok(Some(object)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.store_error("read", key)(error)),
        }
    }

    /// Like [`Store::get`], for a range of bytes.
    pub(crate) async fn range(&self, key: &str, range: std::ops::Range<u64>) -> Result<Option<Bytes>, Error> {
        let (inner, path) = self.client_and_path(key);
        let get = async move { inner.get_range(&path, range).await };
        match self.with_default_timeout("read", key, get).await? {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.store_error("read", key)(error)),
        }
    }

    /// Returns up to `max_bytes` leading bytes of an object, and its total size.
    pub(crate) async fn read_head(&self, key: &str, max_bytes: u64) -> Result<Option<(Bytes, u64)>, Error> {
        let (inner, path) = self.client_and_path(key);
        let options = GetOptions::default().with_range(Some(GetRange::Bounded(0..max_bytes)));
        let get = async move {
            let result = match inner.get_opts(&path, options).await {
                Ok(result) => result,
                Err(error @ object_store::Error::NotFound { .. }) => return Err(error),
                // A range request fails for an empty object.
                Err(error) => match inner.head(&path).await {
                    Ok(meta) if meta.size == 0 => return Ok((Bytes::new(), 0)),
                    _ => return Err(error),
                },
            };
            let object_bytes = result.meta.size;
            Ok((result.bytes().await?, object_bytes))
        };
        match self.with_default_timeout("read", key, get).await? {
            Ok(found) => Ok(Some(found)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.store_error("read", key)(error)),
        }
    }

    /// Lists every object under `prefix`, sorted by key. The timeout applies to each page, because the listing can be
    /// arbitrarily long.
    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<ListedObject>, Error> {
        let (inner, path) = self.client_and_path(prefix);
        let mut pages = inner.list(Some(&path)).ready_chunks(LIST_PAGE_SIZE);
        let mut found = Vec::new();
        loop {
            // The future must own the stream, so it hands the stream back together with the page.
            let next = async move {
                let page = pages.next().await;
                Ok((pages, page))
            };
            let answer = self.with_default_timeout("list", prefix, next).await?;
            let (rest, page) = answer.map_err(self.store_error("list", prefix))?;
            let Some(page) = page else { break };
            for meta in page {
                let meta = meta.map_err(self.store_error("list", prefix))?;
                found.push(ListedObject {
                    key: meta.location.to_string(),
                    bytes: meta.size,
                    modified_ms: meta.last_modified.timestamp_millis(),
                });
            }
            pages = rest;
        }
        found.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(found)
    }

    /// Lists the names of the directories directly under `prefix`.
    pub(crate) async fn list_dirs(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let (inner, path) = self.client_and_path(prefix);
        let listing = async move { inner.list_with_delimiter(Some(&path)).await };
        let found = self
            .with_default_timeout("list", prefix, listing)
            .await?
            .map_err(self.store_error("list", prefix))?;
        let mut names: Vec<String> = found
            .common_prefixes
            .iter()
            .filter_map(|dir| dir.filename().map(str::to_owned))
            .collect();
        names.sort();
        Ok(names)
    }

    /// Deletes an object. Succeeds if it does not exist.
    pub(crate) async fn delete(&self, key: &str) -> Result<(), Error> {
        let (inner, path) = self.client_and_path(key);
        let delete = async move { inner.delete(&path).await };
        match self.with_default_timeout("delete", key, delete).await? {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error @ object_store::Error::PermissionDenied { .. }) => Err(Error::DeleteDenied {
                repository: self.name.to_string(),
                source: Box::new(error),
            }),
            Err(error) => Err(self.store_error("delete", key)(error)),
        }
    }

    /// Checks that the credentials of a remote store may delete objects, by deleting one that does not exist.
    pub(crate) async fn check_may_delete(&self, unused_key: &str) -> Result<(), Error> {
        match self.remote {
            true => self.delete(unused_key).await,
            false => Ok(()),
        }
    }
}

/// Splits an object into chunks of at most `WRITE_MAX` bytes, each of which is written separately.
fn chunked_payload(object: &Bytes) -> PutPayload {
    (0..object.len())
        .step_by(WRITE_MAX)
        .map(|at| object.slice(at..object.len().min(at + WRITE_MAX)))
        .collect()
}

/// Opens a directory as an object store that fsyncs its writes.
fn open_directory(path: &std::path::Path) -> Result<LocalFileSystem, ConnectError> {
    if !path.is_dir() {
        return Err(ConnectError::NoDirectory(path.to_owned()));
    }
    let store = LocalFileSystem::new_with_prefix(path);
    let store = store.map_err(|error| ConnectError::OpenDirectory(path.to_owned(), Box::new(error)))?;
    Ok(store.with_fsync(true))
}

fn timeout_error(
    repository: &str,
    action: &'static str,
    key: impl ToString,
    why: IoTimeoutError,
    after: Duration,
) -> Error {
    let (repository, key) = (repository.to_owned(), key.to_string());
    match why {
        IoTimeoutError::TimedOut => Error::Timeout {
            repository,
            action,
            key,
            after,
        },
        IoTimeoutError::Unresponsive(calls) => Error::Unresponsive {
            repository,
            action,
            key,
            calls,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::faulty_store::FaultyStore;
    use object_store::memory::InMemory;

    #[test]
    fn splits_payload_into_bounded_chunks() {
        let object = Bytes::from_iter((0..WRITE_MAX * 5 / 2).map(|at| (at / 1000) as u8));
        let pieces = chunked_payload(&object);
        assert!(pieces.iter().all(|piece| piece.len() <= WRITE_MAX));
        assert_eq!(Bytes::from(pieces), object);
        assert_eq!(chunked_payload(&Bytes::new()).content_length(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn calls_to_hung_store_time_out() {
        let store = Store::from_object_store("hung", FaultyStore::hung(&Arc::new(InMemory::new())));
        let calls = [
            store.create("a", Bytes::from_static(b"x")).await.err(),
            store.replace("a", Bytes::from_static(b"x")).await.err(),
            store.get("a").await.err(),
            store.read_head("a", 10).await.err(),
            store.list("a").await.err(),
            store.list_dirs("a").await.err(),
            store.delete("a").await.err(),
        ];
        for error in calls {
            assert!(matches!(error, Some(Error::Timeout { .. })), "{error:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn listing_timeout_applies_per_page() {
        let inner = Arc::new(InMemory::new());
        let quick = Store::from_object_store("quick", Arc::clone(&inner) as Arc<dyn ObjectStore>);
        for number in 0..5 {
            let key = format!("a/{number}");
            quick
                .create(&key, Bytes::from_static(b"x"))
                .await
                .expect("create the object");
        }
        let slow = Store::from_object_store(
            "slow",
            FaultyStore::slow(&inner, Duration::ZERO, CALL_TIMEOUT * 2 / 3),
        );
        assert_eq!(slow.list("a").await.expect("list the objects").len(), 5);
        let too_slow = Store::from_object_store(
            "slow",
            FaultyStore::slow(&inner, Duration::ZERO, CALL_TIMEOUT * 2),
        );
        assert!(matches!(too_slow.list("a").await, Err(Error::Timeout { .. })));
    }
}
