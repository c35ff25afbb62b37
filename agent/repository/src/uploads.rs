//! Compresses the parts of a backup and uploads them in parallel to every repository, in bounded memory.

use crate::blocks::Cut;
use crate::catalogue::Part;
use crate::envelope::{Kind, hash};
use crate::error::Error;
use crate::layout::Line;
use crate::repository::Repository;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

/// The maximum number of parts held uncompressed in memory.
const COMPRESSING: usize = 3;
/// The maximum number of concurrent uploads, as long as they fit into `UPLOAD_BYTES`.
const STREAMS: usize = 16;
const UPLOAD_BYTES: u32 = 64 << 20;
const RETRY_AFTER: Duration = Duration::from_secs(3);

/// The repositories and key prefix that one backup is written to.
#[derive(Clone)]
pub(crate) struct Stores {
    pub repositories: Arc<Vec<Repository>>,
    pub line: Line,
    pub id: String,
    /// How long a write is repeated while an object store is unavailable.
    pub outage: Duration,
}

/// An object, encoded separately for each repository.
struct Sealed {
    key: String,
    hash: String,
    objects: Vec<Bytes>,
}

impl Stores {
    async fn seal(&self, key: String, kind: Kind, name: &str, content: Bytes) -> Result<Sealed, Error> {
        let hashed = content.clone();
        let hash = tokio::task::spawn_blocking(move || hash(&hashed)).await;
        let hash = hash.map_err(|error| self.refused(error.to_string()))?;
        let mut objects = Vec::new();
        for repository in self.repositories.iter() {
            let object = repository.sealed(
                kind,
                name,
                Default::default(),
                content.clone(),
                Some(hash.clone()),
            );
            objects.push(object.await?);
        }
        Ok(Sealed { key, hash, objects })
    }

    /// Uploads the object to every repository. Returns its stored size in the first.
    async fn upload(&self, sealed: &Sealed) -> Result<u64, Error> {
        for (repository, object) in self.repositories.iter().zip(&sealed.objects) {
            let create = || repository.create_sealed(&sealed.key, object.clone(), &sealed.hash);
            persistently(repository, self.outage, create).await?;
        }
        Ok(sealed.objects.first().map_or(0, |object| object.len() as u64))
    }

    /// Stores an object in every repository, and returns its hash.
    pub(crate) async fn put(&self, key: String, name: &str, content: Vec<u8>) -> Result<String, Error> {
        let sealed = self.seal(key, Kind::Manifest, name, content.into()).await?;
        self.upload(&sealed).await?;
        Ok(sealed.hash)
    }

    pub(crate) fn refused(&self, why: String) -> Error {
        Error::Refused {
            name: format!("backup \"{}\"", self.id),
            why,
        }
    }
}

/// Repeats `create` during an outage. The errors of a directory, such as a failing disk, are not temporary.
pub(crate) async fn persistently<T, F: Future<Output = Result<T, Error>>>(
    repository: &Repository,
    outage: Duration,
    create: impl Fn() -> F,
) -> Result<T, Error> {
    let begun = tokio::time::Instant::now();
    loop {
        match create().await {
            Err(error)
                if error.is_outage() && !repository.store.is_directory() && begun.elapsed() < outage =>
            {
                tokio::time::sleep(RETRY_AFTER).await;
            }
            result => return result,
        }
    }
}

pub(crate) struct Uploads {
    /// The parts that are durable in every repository.
    pub parts: Vec<Part>,
    pub stored_bytes: u64,
    in_flight: VecDeque<JoinHandle<Result<(Part, u64), Error>>>,
    compressing: Arc<Semaphore>,
    shared: Arc<Shared>,
}

struct Shared {
    upload_bytes: Semaphore,
    spare: Mutex<Vec<Vec<u8>>>,
}

impl Uploads {
    /// Starts numbering after the existing `parts` of a resumed backup.
    pub(crate) fn new(parts: Vec<Part>, stored_bytes: u64) -> Uploads {
        Uploads {
            parts,
            stored_bytes,
            in_flight: VecDeque::new(),
            compressing: Arc::new(Semaphore::new(COMPRESSING)),
            shared: Arc::new(Shared {
                upload_bytes: Semaphore::new(UPLOAD_BYTES as usize),
                spare: Mutex::default(),
            }),
        }
    }

    /// Starts the upload of the next part, once there is memory for it. Returns a buffer that is no longer needed.
    pub(crate) async fn send(&mut self, stores: &Stores, cut: Cut) -> Result<Option<Vec<u8>>, Error> {
        while self.in_flight.len() >= STREAMS || self.in_flight.front().is_some_and(JoinHandle::is_finished) {
            self.settle_one(stores).await?;
        }
        let permit = Arc::clone(&self.compressing).acquire_owned().await.ok();
        let number = self.parts.len() + self.in_flight.len();
        let task = store_part(stores.clone(), Arc::clone(&self.shared), number, cut, permit);
        self.in_flight.push_back(tokio::spawn(task));
        Ok(self
            .shared
            .spare
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .pop())
    }

    /// Waits until every part is durable.
    pub(crate) async fn settle(&mut self, stores: &Stores) -> Result<(), Error> {
        while !self.in_flight.is_empty() {
            self.settle_one(stores).await?;
        }
        self.shared
            .spare
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clear();
        Ok(())
    }

    async fn settle_one(&mut self, stores: &Stores) -> Result<(), Error> {
        // The handle stays in the queue while it is awaited, so that dropping the backup aborts the task.
        let Some(oldest) = self.in_flight.front_mut() else {
            return Ok(());
        };
        let outcome = oldest.await;
        self.in_flight.pop_front();
        let (part, stored) = outcome.map_err(|error| stores.refused(error.to_string()))??;
        self.parts.push(part);
        self.stored_bytes += stored;
        Ok(())
    }
}

impl Drop for Uploads {
    fn drop(&mut self) {
        self.in_flight.iter().for_each(JoinHandle::abort);
    }
}

async fn store_part(
    stores: Stores,
    shared: Arc<Shared>,
    number: usize,
    cut: Cut,
    compressing: Option<OwnedSemaphorePermit>,
) -> Result<(Part, u64), Error> {
    let Stores { line, id, .. } = &stores;
    let (bytes, content) = (cut.content.len() as u64, Bytes::from(cut.content));
    let name = format!("{id}/{number:06}");
    let part = stores
        .seal(line.part(id, number), Kind::Part, &name, content.clone())
        .await?;
    let name = format!("{id}/index/{number:06}");
    let index = stores
        .seal(line.index(id, number), Kind::Manifest, &name, cut.index.into())
        .await?;
    let size: usize = part.objects.iter().map(Bytes::len).sum();
    let size = u32::try_from(size).unwrap_or(u32::MAX).min(UPLOAD_BYTES);
    let _memory = shared.upload_bytes.acquire_many(size).await;
    if let Ok(buffer) = content.try_into_mut() {
        shared
            .spare
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(buffer.into());
    }
    drop(compressing);
    // The index is written second, so an index always describes the part of the same number.
    let stored = stores.upload(&part).await? + stores.upload(&index).await?;
    let (hash, index) = (part.hash, Some(index.hash));
    Ok((Part { bytes, hash, index }, stored))
}
