//! Uploads the encoded parts of a backup (the numbered objects that hold its content) to every repository, concurrently
//! and in bounded memory.

use crate::backup::backup_metadata::Part;
use crate::backup::progress::ProgressMeter;
use crate::config::RepositoryConfig;
use crate::error::{Error, Refusal};
use crate::format::envelope::{Kind, hash};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinError, JoinSet};

/// The maximum number of concurrent uploads for each worker. An upload to a bucket takes several round trips, during
/// which the worker finishes several parts.
const UPLOADS_PER_WORKER: usize = 8;
/// How long a backup waits for an unavailable bucket. Reading pauses meanwhile.
pub const BACKUP_RETRY_TIME: Duration = Duration::from_secs(900);
/// The memory for running uploads, in KiB for each worker.
const UPLOAD_KIB_PER_WORKER: usize = 32 << 10;

impl Repository {
    /// Returns a handle for a backup with `workers`. It shares no connection and no limit on concurrent calls with this
    /// one, so WAL archiving never waits in line behind the backup. `config` must be this repository's.
    ///
    /// # Errors
    /// Fails if the store cannot be opened.
    pub async fn with_own_connection(
        &self,
        config: &RepositoryConfig,
        workers: usize,
    ) -> Result<Repository, Error> {
        let mut repository = self.clone();
        repository.store = self
            .store
            .reconnect(config)
            .await?
            .with_retry_time(BACKUP_RETRY_TIME);
        repository.store.allow_more_calls(workers);
        Ok(repository)
    }
}

/// The repositories and key prefix that one backup is written to.
#[derive(Clone)]
pub(crate) struct UploadTargets {
    pub repositories: Arc<Vec<Repository>>,
    /// Builds the keys of this database cluster's objects.
    pub incarnation: IncarnationKey,
    /// The ID of the backup.
    pub id: String,
}

/// An object, encoded separately for each repository.
pub(crate) struct EncodedObject {
    pub key: String,
    pub hash: String,
    /// The encoded bytes for each repository, in the order of `UploadTargets::repositories`.
    pub objects: Vec<Bytes>,
}

/// A part and its block index, ready to be uploaded.
pub(crate) struct EncodedPart {
    pub number: usize,
    /// The size before compression.
    pub bytes: u64,
    pub content: EncodedObject,
    pub index: EncodedObject,
}

impl UploadTargets {
    /// Uploads the object to every repository. Returns its stored size in the first.
    async fn upload(&self, encoded: &EncodedObject) -> Result<u64, Error> {
        for (repository, object) in self.repositories.iter().zip(&encoded.objects) {
            repository
                .create_unique_encoded(&encoded.key, object.clone(), &encoded.hash)
                .await?;
        }
        Ok(encoded.objects.first().map_or(0, |object| object.len() as u64))
    }

    /// Stores an object in every repository, and returns its hash.
    pub(crate) async fn put(&self, key: String, name: &str, content: Vec<u8>) -> Result<String, Error> {
        let (hash, content) = (hash(&content), Bytes::from(content));
        let mut objects = Vec::new();
        for repository in self.repositories.iter() {
            // The default argument leaves the header's optional descriptive fields empty.
            let object = repository.encode_object(
                Kind::Manifest,
                name,
                Default::default(),
                content.clone(),
                Some(hash.clone()),
            );
            objects.push(object.await?);
        }
        let encoded = EncodedObject { key, hash, objects };
        self.upload(&encoded).await?;
        Ok(encoded.hash)
    }

    /// Creates an error that names this backup.
    pub(crate) fn refused(&self, why: impl Into<Refusal>) -> Error {
        Error::refused(format!("backup \"{}\"", self.id), why)
    }
}

/// One backup's running uploads, and the parts that are finished. Dropping it aborts the uploads.
pub(crate) struct Uploads {
    /// The parts that are durable in every repository, by number.
    pub parts: Vec<Part>,
    pub meter: Arc<ProgressMeter>,
    /// Each upload returns its part number and its part.
    running: JoinSet<Result<(usize, Part), Error>>,
    /// The number of workers for which the limits are sized.
    workers: usize,
    /// One permit for each KiB that running uploads may hold.
    memory: Arc<Semaphore>,
}

impl Uploads {
    /// Starts with the existing `parts` of a resumed backup.
    pub(crate) fn new(parts: Vec<Part>, stored_bytes: u64) -> Uploads {
        let meter = Arc::new(ProgressMeter::default());
        meter.add_stored(parts.iter().map(|part| part.bytes).sum(), stored_bytes);
        Uploads {
            parts,
            meter,
            running: JoinSet::new(),
            workers: 1,
            memory: Arc::new(Semaphore::new(UPLOAD_KIB_PER_WORKER)),
        }
    }

    /// Raises the limits to those for `workers`.
    pub(crate) fn scale_to(&mut self, workers: usize) {
        let added = workers.saturating_sub(self.workers);
        self.memory.add_permits(added * UPLOAD_KIB_PER_WORKER);
        self.workers += added;
    }

    /// Starts the upload of a part, once there is memory for it.
    pub(crate) async fn send(&mut self, targets: &UploadTargets, part: EncodedPart) -> Result<(), Error> {
        while let Some(outcome) = self.running.try_join_next() {
            self.record(targets, outcome)?;
        }
        while self.running.len() >= self.workers * UPLOADS_PER_WORKER {
            self.wait_for_one(targets).await?;
        }
        let memory = self.reserve_memory(&part).await;
        let (targets, meter) = (targets.clone(), Arc::clone(&self.meter));
        self.running.spawn(async move {
            let EncodedPart {
                number,
                bytes,
                content,
                index,
            } = part;
            let content_bytes = targets.upload(&content).await?;
            // Free the buffers, and then their reservation.
            drop(content.objects);
            drop(memory);
            // The index is written second, so an index always describes the part of the same number.
            let index_bytes = targets.upload(&index).await?;
            meter.add_stored(bytes, content_bytes + index_bytes);
            let (hash, index) = (content.hash, Some(index.hash));
            Ok((number, Part { bytes, hash, index }))
        });
        Ok(())
    }

    /// Waits until `part` fits into the memory limit. A part that exceeds the limit reserves all of it.
    async fn reserve_memory(&mut self, part: &EncodedPart) -> Result<OwnedSemaphorePermit, AcquireError> {
        let bytes: usize = part.content.objects.iter().map(Bytes::len).sum();
        let kib = bytes.div_ceil(1024).min(self.workers * UPLOAD_KIB_PER_WORKER);
        let permits = u32::try_from(kib).unwrap_or(u32::MAX);
        Arc::clone(&self.memory).acquire_many_owned(permits).await
    }

    /// Waits until every part is durable.
    pub(crate) async fn wait_for_all(&mut self, targets: &UploadTargets) -> Result<(), Error> {
        while self.is_busy() {
            self.wait_for_one(targets).await?;
        }
        Ok(())
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.running.is_empty()
    }

    /// Waits until one of the running uploads ends. Canceling the wait loses no result.
    pub(crate) async fn wait_for_one(&mut self, targets: &UploadTargets) -> Result<(), Error> {
        match self.running.join_next().await {
            Some(outcome) => self.record(targets, outcome),
            None => Ok(()),
        }
    }

    fn record(
        &mut self,
        targets: &UploadTargets,
        outcome: Result<Result<(usize, Part), Error>, JoinError>,
    ) -> Result<(), Error> {
        let (number, part) = outcome.map_err(|error| targets.refused(error))??;
        if self.parts.len() <= number {
            self.parts.resize(number + 1, Part::default());
        }
        self.parts[number] = part;
        Ok(())
    }
}
