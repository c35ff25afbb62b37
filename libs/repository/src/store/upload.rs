//! Makes one attempt to write an object to a directory or a bucket.
//!
//! The timeout grows with the object's size. Uploads to buckets share the network link, so their timeout also grows
//! with the size of all other uploads of this process.

use super::io_timeout::IoTimeoutError;
use super::permissions::InheritedPermissions;
use super::retry::BRIEF_RETRY_TIME;
use super::{Store, chunked_payload, timeout_error};
use crate::error::Error;
use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStore, PutMode, PutOptions};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The lowest speed of all uploads together that their timeout allows for. The client does not show an upload's
/// progress, but the kernel ends a connection whose data is not acknowledged.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

/// The size of all running uploads of this process.
static UPLOADING_BYTES: AtomicU64 = AtomicU64::new(0);

/// How often the timeout of a running upload is recomputed.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An urgent upload's timeout allows for at most this multiple of its own size.
const URGENT_SIZE_FACTOR: u64 = 4;

/// Counts this many bytes in `UPLOADING_BYTES` until it is dropped.
struct Upload(u64);

impl Upload {
    fn begin(bytes: u64) -> Upload {
        UPLOADING_BYTES.fetch_add(bytes, Ordering::Relaxed);
        Upload(bytes)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        UPLOADING_BYTES.fetch_sub(self.0, Ordering::Relaxed);
    }
}

impl Store {
    /// Makes one write attempt. The outer error is a timeout.
    pub(super) async fn put(
        &self,
        action: &'static str,
        key: &str,
        object: Bytes,
        mode: PutMode,
    ) -> Result<object_store::Result<()>, Error> {
        let bytes = u64::try_from(object.len()).unwrap_or(u64::MAX);
        let put = write_object(
            self.clients.writer(),
            Path::from(key),
            object,
            mode,
            self.inherited.clone(),
        );
        if !self.remote {
            return self.with_timeout(self.timeout_for(bytes), action, key, put).await;
        }
        let _upload = Upload::begin(bytes);
        let begun = Instant::now();
        let mut put = std::pin::pin!(put);
        // The limit never shrinks, because uploads that have ended may already have slowed this one.
        let mut limit = self.timeout;
        loop {
            if let Ok(result) = tokio::time::timeout(TIMEOUT_CHECK_INTERVAL, &mut put).await {
                return Ok(result);
            }
            limit = limit.max(self.timeout_on_shared_link(bytes));
            if begun.elapsed() > limit {
                return Err(timeout_error(
                    &self.name,
                    action,
                    key,
                    IoTimeoutError::TimedOut,
                    limit,
                ));
            }
        }
    }

    fn timeout_for(&self, bytes: u64) -> Duration {
        self.timeout + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND)
    }

    /// Returns the timeout of an upload of `own_bytes`, given the uploads that are running now.
    fn timeout_on_shared_link(&self, own_bytes: u64) -> Duration {
        let all_bytes = UPLOADING_BYTES.load(Ordering::Relaxed);
        // WAL archiving uses brief retries. It must not wait for a lost reply for as long as a backup's uploads may
        // take.
        let is_urgent = self.retry_time <= BRIEF_RETRY_TIME;
        if is_urgent {
            return self.timeout_for(all_bytes.min(own_bytes.saturating_mul(URGENT_SIZE_FACTOR)));
        }
        self.timeout_for(all_bytes)
    }
}

/// Writes an object. With `inherited`, the object and its new parent directories get the owner and mode of the
/// repository's existing files.
async fn write_object(
    writer: Arc<dyn ObjectStore>,
    path: Path,
    object: Bytes,
    mode: PutMode,
    inherited: Option<Arc<InheritedPermissions>>,
) -> object_store::Result<()> {
    // Count the parent directories beforehand, so that only those which the write creates are changed.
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
        // A failed write may have created directories too. Errors are ignored: some file systems have no owners.
        let _ = tokio::task::spawn_blocking(move || inherited.apply(path.as_ref(), existing_parents)).await;
    }
    written.map(drop)
}
