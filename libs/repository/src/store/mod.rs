//! The lowest layer of a repository: reads, writes and lists raw objects in a directory or a cloud bucket. It wraps the
//! `object_store` crate and gives every call a timeout. `retry` decides which calls are repeated.

pub(super) mod ballast;
pub(super) mod bucket;
mod clients;
pub(super) mod cloud;
pub(super) mod early_flush;
mod empty_directories;
pub(super) mod io_timeout;
mod listing;
pub(super) mod permissions;
pub(super) mod retry;
mod upload;

use crate::config::{RepositoryConfig, StoreLocation};
use crate::error::{ConnectError, Error};
use bytes::Bytes;
use clients::Clients;
use io_timeout::{CallLimiter, IoTimeoutError, probe_directory};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt, PutMode, PutPayload};
use permissions::InheritedPermissions;
use retry::Attempts;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// How long a call may make no progress.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum size of one file write. Larger writes take two to ten times as long for the same data, as measured on
/// Linux 6.18 with ext4.
pub(crate) const WRITE_MAX: usize = 1 << 20;

/// The outcome of a create-if-absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CreateOutcome {
    /// The object was created and is durable.
    New,
    /// An object with that key already existed. Nothing was changed.
    Exists,
}

/// The result of one attempt at a create-if-absent.
enum CreateAttempt {
    Created,
    /// The store has rejected the write because of another object with that key.
    KeyTaken(Error),
    /// The request has failed or timed out, but may have taken effect.
    Unknown(Error),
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
    clients: Arc<Clients>,
    /// The path of a directory repository.
    root: Option<Arc<std::path::Path>>,
    timeout: Duration,
    /// The store is accessed over a network, so individual requests can fail.
    remote: bool,
    /// How long a call is repeated while a bucket is unavailable.
    retry_time: Duration,
    /// Whether a call made through `Store::retry` has succeeded; other calls do not set it. Until then, a call without a
    /// response is not repeated.
    has_responded: Arc<AtomicBool>,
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
                store.root = Some(path.as_path().into());
                if config.inherit_permissions {
                    store.inherited = InheritedPermissions::from_repository(path).ok().map(Arc::new);
                }
                Ok(store)
            }
            _ => Ok(Store {
                remote: true,
                ..Store::from_clients(&config.name, Clients::connect(config).map_err(config_error)?)
            }),
        }
    }

    /// Builds new clients for the same store.
    pub(crate) async fn reconnect(&self, config: &RepositoryConfig) -> Result<Store, Error> {
        let has_responded = Arc::clone(&self.has_responded);
        Ok(Store {
            has_responded,
            ..Store::connect(config).await?
        })
    }

    /// Allows `calls` more concurrent calls into a directory. A bucket has no limit.
    pub(crate) fn allow_more_calls(&self, calls: usize) {
        self.limiter.iter().for_each(|limiter| limiter.widen(calls));
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.remote
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.limiter.is_some()
    }

    pub(crate) fn from_object_store(name: &str, inner: Arc<dyn ObjectStore>) -> Store {
        Store::from_clients(name, Clients::of(inner))
    }

    fn from_clients(name: &str, clients: Clients) -> Store {
        Store {
            name: name.into(),
            clients: Arc::new(clients),
            root: None,
            timeout: CALL_TIMEOUT,
            remote: false,
            retry_time: retry::RETRY_TIME,
            has_responded: Arc::default(),
            limiter: None,
            inherited: None,
        }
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
        let mut attempts = Attempts::default();
        loop {
            let error = match self.try_create(key, object.clone()).await {
                CreateAttempt::Created => return Ok(CreateOutcome::New),
                CreateAttempt::KeyTaken(_) if !self.remote => return Ok(CreateOutcome::Exists),
                // In a bucket, the existing object may be from an earlier attempt, or may still be being written.
                CreateAttempt::KeyTaken(error) => match self.get(key).await? {
                    Some(existing) if may_have_written && existing == object => {
                        return Ok(CreateOutcome::New);
                    }
                    Some(_) => return Ok(CreateOutcome::Exists),
                    None => error,
                },
                CreateAttempt::Unknown(error) => {
                    may_have_written = true;
                    error
                }
            };
            attempts.wait(self, error).await?;
        }
    }

    async fn try_create(&self, key: &str, object: Bytes) -> CreateAttempt {
        use object_store::Error::{AlreadyExists, Precondition};
        match self.put("create", key, object, PutMode::Create).await {
            Ok(Ok(())) => CreateAttempt::Created,
            Ok(Err(error @ (AlreadyExists { .. } | Precondition { .. }))) => {
                CreateAttempt::KeyTaken(self.store_error("create", key)(error))
            }
            Ok(Err(error)) => CreateAttempt::Unknown(self.store_error("create", key)(error)),
            Err(timeout) => CreateAttempt::Unknown(timeout),
        }
    }

    /// Atomically replaces an object. Use it only to re-encrypt stored encryption keys, to repair damage, and to
    /// cancel a pin.
    pub(crate) async fn replace(&self, key: &str, object: Bytes) -> Result<(), Error> {
        let attempt = || async {
            let put = self
                .put("replace", key, object.clone(), PutMode::Overwrite)
                .await?;
            put.map_err(self.store_error("replace", key))
        };
        self.retry(attempt).await
    }

    fn client_and_path(&self, key: &str) -> (Arc<dyn ObjectStore>, Path) {
        (self.clients.general(), Path::from(key))
    }

    /// Makes one attempt at a request. Returns `None` if the store reports that the object does not exist, which an
    /// unmounted or wrong store also does.
    async fn request<T: Send + 'static>(
        &self,
        action: &'static str,
        key: &str,
        work: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<Option<T>, Error> {
        match self.with_timeout(self.timeout, action, key, work).await? {
            Ok(result) => Ok(Some(result)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.store_error(action, key)(error)),
        }
    }

    /// Makes one attempt to read an object or a range. Also returns the size of the whole object.
    async fn download(&self, key: &str, range: Option<GetRange>) -> Result<Option<(Bytes, u64)>, Error> {
        let (inner, path) = self.client_and_path(key);
        let options = GetOptions::default().with_range(range);
        let get = async move { inner.get_opts(&path, options).await };
        if !self.remote {
            let whole = async move {
                let result = get.await?;
                let object_bytes = result.meta.size;
                Ok((result.bytes().await?, object_bytes))
            };
            return self.request("read", key, whole).await;
        }
        let Some(result) = self.request("read", key, get).await? else {
            return Ok(None);
        };
        // The client's read timeout ends a body that makes no progress.
        let object_bytes = result.meta.size;
        let content = result.bytes().await.map_err(self.store_error("read", key))?;
        Ok(Some((content, object_bytes)))
    }

    /// Reads a whole object, if it exists.
    pub(crate) async fn get(&self, key: &str) -> Result<Option<Bytes>, Error> {
        Ok(self
            .retry(|| self.download(key, None))
            .await?
            .map(|(content, _)| content))
    }

    /// Like [`Store::get`], for a range of bytes.
    pub(crate) async fn range(&self, key: &str, range: std::ops::Range<u64>) -> Result<Option<Bytes>, Error> {
        let attempt = || self.download(key, Some(GetRange::Bounded(range.clone())));
        Ok(self.retry(attempt).await?.map(|(content, _)| content))
    }

    /// Returns up to `max_bytes` leading bytes of an object, and its total size.
    pub(crate) async fn read_head(&self, key: &str, max_bytes: u64) -> Result<Option<(Bytes, u64)>, Error> {
        match self
            .retry(|| self.download(key, Some(GetRange::Bounded(0..max_bytes))))
            .await
        {
            // A range request fails for an empty object.
            Err(error) if !self.is_unavailable(&error) => match self.head(key).await {
                Ok(Some(object)) if object.bytes == 0 => Ok(Some((Bytes::new(), 0))),
                _ => Err(error),
            },
            result => result,
        }
    }

    /// Returns the size and time of an object, if it exists.
    pub(crate) async fn head(&self, key: &str) -> Result<Option<ListedObject>, Error> {
        let attempt = || {
            let (inner, path) = self.client_and_path(key);
            self.request("read", key, async move { inner.head(&path).await })
        };
        Ok(self.retry(attempt).await?.map(ListedObject::from))
    }

    /// Deletes an object. Succeeds if it does not exist.
    pub(crate) async fn delete(&self, key: &str) -> Result<(), Error> {
        let attempt = || {
            let (inner, path) = self.client_and_path(key);
            self.request("delete", key, async move { inner.delete(&path).await })
        };
        let is_denial = |error: &object_store::Error| {
            matches!(error, object_store::Error::PermissionDenied { .. })
                || retry::http_status(error) == Some(403)
        };
        match self.retry(attempt).await {
            Err(Error::Store {
                repository, source, ..
            }) if is_denial(&source) => Err(Error::DeleteDenied { repository, source }),
            result => result.map(drop),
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

impl From<object_store::ObjectMeta> for ListedObject {
    fn from(meta: object_store::ObjectMeta) -> ListedObject {
        ListedObject {
            key: meta.location.to_string(),
            bytes: meta.size,
            modified_ms: meta.last_modified.timestamp_millis(),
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
mod tests;
