//! Compresses the parts of a backup (the numbered objects that hold its content) and uploads them in parallel to every
//! repository, in bounded memory.
//!
//! Each part gets a task, which first encodes it (compresses and encrypts it) and then uploads it.
//! `MAX_UNCOMPRESSED_PARTS` limits the memory of the first stage, and `UPLOAD_BYTES` that of the second. Results are
//! collected in the order of the parts.

use crate::backup::backup_metadata::Part;
use crate::backup::blocks::FinishedPart;
use crate::error::{Error, Refusal};
use crate::format::envelope::{Kind, hash};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

/// The maximum number of parts held uncompressed in memory.
const MAX_UNCOMPRESSED_PARTS: usize = 3;
/// The maximum number of concurrent uploads, as long as they fit into `UPLOAD_BYTES`.
const MAX_UPLOADS: usize = 16;
/// The memory budget for encoded parts that are being uploaded.
const UPLOAD_BYTES: u32 = 64 << 20;
const RETRY_AFTER: Duration = Duration::from_secs(3);

/// The repositories and key prefix that one backup is written to.
#[derive(Clone)]
pub(crate) struct UploadTargets {
    pub repositories: Arc<Vec<Repository>>,
    /// Builds the keys of this database cluster's objects.
    pub incarnation: IncarnationKey,
    /// The ID of the backup.
    pub id: String,
    /// How long a write is repeated while an object store is unavailable.
    pub outage_timeout: Duration,
}

/// An object, encoded separately for each repository.
struct EncodedObject {
    key: String,
    hash: String,
    /// The encoded bytes for each repository, in the order of `UploadTargets::repositories`.
    objects: Vec<Bytes>,
}

impl UploadTargets {
    /// Hashes `content`, then compresses and encrypts it with the settings of each repository.
    async fn encode(
        &self,
        key: String,
        kind: Kind,
        name: &str,
        content: Bytes,
    ) -> Result<EncodedObject, Error> {
        let content_to_hash = content.clone();
        let hash = tokio::task::spawn_blocking(move || hash(&content_to_hash)).await;
        let hash = hash.map_err(|error| self.refused(error))?;
        let mut objects = Vec::new();
        for repository in self.repositories.iter() {
            // The default argument leaves the header's optional descriptive fields empty.
            let object = repository.encode_object(
                kind,
                name,
                Default::default(),
                content.clone(),
                Some(hash.clone()),
            );
            objects.push(object.await?);
        }
        Ok(EncodedObject { key, hash, objects })
    }

    /// Uploads the object to every repository. Returns its stored size in the first.
    async fn upload(&self, encoded: &EncodedObject) -> Result<u64, Error> {
        for (repository, object) in self.repositories.iter().zip(&encoded.objects) {
            let create = || repository.create_unique_encoded(&encoded.key, object.clone(), &encoded.hash);
            retry_during_outage(repository, self.outage_timeout, create).await?;
        }
        Ok(encoded.objects.first().map_or(0, |object| object.len() as u64))
    }

    /// Stores an object in every repository, and returns its hash.
    pub(crate) async fn put(&self, key: String, name: &str, content: Vec<u8>) -> Result<String, Error> {
        let encoded = self.encode(key, Kind::Manifest, name, content.into()).await?;
        self.upload(&encoded).await?;
        Ok(encoded.hash)
    }

    /// Creates an error that names this backup.
    pub(crate) fn refused(&self, why: impl Into<Refusal>) -> Error {
        Error::refused(format!("backup \"{}\"", self.id), why)
    }
}

/// Repeats `create` for up to `outage_timeout` while an object store is unavailable. A directory repository is not
/// retried, because its errors, such as a failing disk, are not temporary.
pub(crate) async fn retry_during_outage<T, F: Future<Output = Result<T, Error>>>(
    repository: &Repository,
    outage_timeout: Duration,
    create: impl Fn() -> F,
) -> Result<T, Error> {
    let begun = tokio::time::Instant::now();
    loop {
        match create().await {
            Err(error)
                if error.is_outage()
                    && !repository.store.is_directory()
                    && begun.elapsed() < outage_timeout =>
            {
                tokio::time::sleep(RETRY_AFTER).await;
            }
            result => return result,
        }
    }
}

/// The queue of one backup's running uploads, and the parts that are finished.
pub(crate) struct Uploads {
    /// The parts that are durable in every repository.
    pub parts: Vec<Part>,
    pub stored_bytes: u64,
    /// The running tasks, in part order. Each returns the part's metadata and its stored size.
    in_flight: VecDeque<JoinHandle<Result<(Part, u64), Error>>>,
    /// Limits the number of uncompressed parts in memory.
    compressing: Arc<Semaphore>,
    shared: Arc<Shared>,
}

/// The state that the upload tasks share.
struct Shared {
    /// One permit for each byte of `UPLOAD_BYTES`.
    upload_bytes: Semaphore,
    /// The buffers of parts that are already encoded, for reuse.
    spare_buffers: Mutex<Vec<Vec<u8>>>,
}

impl Uploads {
    /// Starts numbering after the existing `parts` of a resumed backup.
    pub(crate) fn new(parts: Vec<Part>, stored_bytes: u64) -> Uploads {
        Uploads {
            parts,
            stored_bytes,
            in_flight: VecDeque::new(),
            compressing: Arc::new(Semaphore::new(MAX_UNCOMPRESSED_PARTS)),
            shared: Arc::new(Shared {
                upload_bytes: Semaphore::new(UPLOAD_BYTES as usize),
                spare_buffers: Mutex::default(),
            }),
        }
    }

    /// Starts the upload of the next part, once there is memory for it. Returns a buffer that is no longer needed.
    pub(crate) async fn send(
        &mut self,
        targets: &UploadTargets,
        finished: FinishedPart,
    ) -> Result<Option<Vec<u8>>, Error> {
        // Collect the uploads that have finished, and wait for the oldest while the queue is full.
        while self.in_flight.len() >= MAX_UPLOADS
            || self.in_flight.front().is_some_and(JoinHandle::is_finished)
        {
            self.wait_for_oldest(targets).await?;
        }
        let permit = Arc::clone(&self.compressing).acquire_owned().await.ok();
        let number = self.parts.len() + self.in_flight.len();
        let task = store_part(
            targets.clone(),
            Arc::clone(&self.shared),
            number,
            finished,
            permit,
        );
        self.in_flight.push_back(tokio::spawn(task));
        Ok(self
            .shared
            .spare_buffers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .pop())
    }

    /// Waits until every part is durable.
    pub(crate) async fn wait_for_all(&mut self, targets: &UploadTargets) -> Result<(), Error> {
        while !self.in_flight.is_empty() {
            self.wait_for_oldest(targets).await?;
        }
        self.shared
            .spare_buffers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clear();
        Ok(())
    }

    async fn wait_for_oldest(&mut self, targets: &UploadTargets) -> Result<(), Error> {
        // The handle stays in the queue while it is awaited, so that dropping the backup aborts the task.
        let Some(oldest) = self.in_flight.front_mut() else {
            return Ok(());
        };
        let outcome = oldest.await;
        self.in_flight.pop_front();
        let (part, stored) = outcome.map_err(|error| targets.refused(error))??;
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

/// Encodes and uploads one part and its block index. Returns the part's metadata and the stored size of both.
async fn store_part(
    targets: UploadTargets,
    shared: Arc<Shared>,
    number: usize,
    finished: FinishedPart,
    compressing_permit: Option<OwnedSemaphorePermit>,
) -> Result<(Part, u64), Error> {
    let UploadTargets { incarnation, id, .. } = &targets;
    let (bytes, content) = (finished.content.len() as u64, Bytes::from(finished.content));
    let name = format!("{id}/{number:06}");
    let part = targets
        .encode(incarnation.part(id, number), Kind::Part, &name, content.clone())
        .await?;
    let name = format!("{id}/index/{number:06}");
    // `Kind::Manifest` is also the object kind of block indexes and file lists.
    let index = targets
        .encode(
            incarnation.index(id, number),
            Kind::Manifest,
            &name,
            finished.index.into(),
        )
        .await?;
    // Reserve memory for the upload before releasing `compressing_permit`, so that the part always counts against one
    // of the limits.
    let encoded_bytes: usize = part.objects.iter().map(Bytes::len).sum();
    let encoded_bytes = u32::try_from(encoded_bytes).unwrap_or(u32::MAX).min(UPLOAD_BYTES);
    let _memory = shared.upload_bytes.acquire_many(encoded_bytes).await;
    // Recycle the uncompressed buffer if nothing else refers to it.
    if let Ok(buffer) = content.try_into_mut() {
        shared
            .spare_buffers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(buffer.into());
    }
    drop(compressing_permit);
    // The index is written second, so an index always describes the part of the same number.
    let stored = targets.upload(&part).await? + targets.upload(&index).await?;
    let (hash, index) = (part.hash, Some(index.hash));
    Ok((Part { bytes, hash, index }, stored))
}
