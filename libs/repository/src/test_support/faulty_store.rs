//! An in-memory object store with fault injection, for tests. It can simulate a crash of its client at a chosen call,
//! before or after that call takes effect. It can also hang, delay calls, and interleave concurrent clients randomly.

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Wraps an in-memory store and injects faults.
#[derive(Debug)]
pub(crate) struct FaultyStore {
    inner: Arc<InMemory>,
    /// Counts down the calls until the crash. All stores of one client share it.
    calls_left: Arc<AtomicU64>,
    /// Whether the call that crashes still takes effect.
    takes_effect: bool,
    /// The random state that determines how often each call yields to other tasks. Zero disables yielding.
    rng_state: AtomicU64,
    /// No call ever returns.
    hangs: bool,
    call_latency: Duration,
    /// The latency of each entry in a listing.
    list_latency: Duration,
}

/// The fate of one call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallOutcome {
    Succeeds,
    FailsAfterEffect,
    FailsWithoutEffect,
}

impl FaultyStore {
    fn without_faults(inner: &Arc<InMemory>) -> FaultyStore {
        FaultyStore {
            inner: Arc::clone(inner),
            calls_left: Arc::new(AtomicU64::new(u64::MAX)),
            takes_effect: false,
            rng_state: AtomicU64::new(0),
            hangs: false,
            call_latency: Duration::ZERO,
            list_latency: Duration::ZERO,
        }
    }

    /// Returns a store that fails from its `calls`th call on.
    pub(crate) fn crashing_after(inner: &Arc<InMemory>, calls: u64, takes_effect: bool) -> Arc<FaultyStore> {
        FaultyStore::crashing_with_counter(inner, &Arc::new(AtomicU64::new(calls)), takes_effect)
    }

    /// Like `crashing_after`, with a countdown that is shared between stores.
    pub(crate) fn crashing_with_counter(
        inner: &Arc<InMemory>,
        calls_left: &Arc<AtomicU64>,
        takes_effect: bool,
    ) -> Arc<FaultyStore> {
        Arc::new(FaultyStore {
            calls_left: Arc::clone(calls_left),
            takes_effect,
            ..FaultyStore::without_faults(inner)
        })
    }

    /// Returns a store whose calls never return.
    pub(crate) fn hung(inner: &Arc<InMemory>) -> Arc<FaultyStore> {
        Arc::new(FaultyStore {
            hangs: true,
            ..FaultyStore::without_faults(inner)
        })
    }

    /// Returns a store that never fails, and interleaves concurrent calls in an order determined by `seed`.
    pub(crate) fn shuffled(inner: &Arc<InMemory>, seed: u64) -> Arc<FaultyStore> {
        Arc::new(FaultyStore {
            rng_state: AtomicU64::new(seed | 1),
            ..FaultyStore::without_faults(inner)
        })
    }

    /// Returns a store that never fails, and delays each read or write and each listed entry.
    pub(crate) fn slow(
        inner: &Arc<InMemory>,
        call_latency: Duration,
        list_latency: Duration,
    ) -> Arc<FaultyStore> {
        Arc::new(FaultyStore {
            call_latency,
            list_latency,
            ..FaultyStore::without_faults(inner)
        })
    }

    fn killed() -> object_store::Error {
        object_store::Error::Generic {
            store: "faulty",
            source: "killed".into(),
        }
    }

    /// Counts one call toward the crash.
    fn count_down(&self) -> CallOutcome {
        let decrement = |calls_left: u64| Some(calls_left.saturating_sub(1));
        let calls_left = self
            .calls_left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, decrement)
            .unwrap_or(0);
        // At 1, this call is the one that crashes. At 0, the client has already crashed.
        match calls_left {
            1 if self.takes_effect => CallOutcome::FailsAfterEffect,
            0 | 1 => CallOutcome::FailsWithoutEffect,
            _ => CallOutcome::Succeeds,
        }
    }

    /// Applies the delays, and counts the call.
    async fn next_outcome(&self) -> CallOutcome {
        if self.hangs {
            std::future::pending::<()>().await;
        }
        if !self.call_latency.is_zero() {
            tokio::time::sleep(self.call_latency).await;
        }
        let rng_state = self.rng_state.load(Ordering::Relaxed);
        if rng_state != 0 {
            // This is one step of a linear congruential generator.
            let next = rng_state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            self.rng_state.store(next, Ordering::Relaxed);
            for _ in 0..(next >> 33) % 8 {
                tokio::task::yield_now().await;
            }
        }
        self.count_down()
    }
}

impl fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty")
    }
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, location: &Path, payload: PutPayload, opts: PutOptions) -> Result<PutResult> {
        match self.next_outcome().await {
            CallOutcome::Succeeds => self.inner.put_opts(location, payload, opts).await,
            CallOutcome::FailsAfterEffect => {
                let _lost_reply = self.inner.put_opts(location, payload, opts).await;
                Err(FaultyStore::killed())
            }
            CallOutcome::FailsWithoutEffect => Err(FaultyStore::killed()),
        }
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        Err(FaultyStore::killed())
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        match self.next_outcome().await {
            CallOutcome::Succeeds => self.inner.get_opts(location, options).await,
            _ => Err(FaultyStore::killed()),
        }
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let inner = Arc::clone(&self.inner);
        if self.hangs {
            return futures::stream::pending().boxed();
        }
        let outcome = self.count_down();
        locations
            .then(move |location| {
                let inner = Arc::clone(&inner);
                async move {
                    let location = location?;
                    if outcome != CallOutcome::FailsWithoutEffect {
                        inner.delete(&location).await?;
                    }
                    if outcome == CallOutcome::Succeeds {
                        Ok(location)
                    } else {
                        Err(FaultyStore::killed())
                    }
                }
            })
            .boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        if self.hangs {
            return futures::stream::pending().boxed();
        }
        if self.count_down() == CallOutcome::Succeeds {
            let (listed, latency) = (self.inner.list(prefix), self.list_latency);
            if latency.is_zero() {
                return listed;
            }
            let delayed = listed.then(move |meta| async move {
                tokio::time::sleep(latency).await;
                meta
            });
            return delayed.boxed();
        }
        futures::stream::once(async { Err(FaultyStore::killed()) }).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        match self.next_outcome().await {
            CallOutcome::Succeeds => self.inner.list_with_delimiter(prefix).await,
            _ => Err(FaultyStore::killed()),
        }
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(FaultyStore::killed())
    }
}

/// Returns all keys in the store, sorted.
pub(crate) async fn keys(inner: &InMemory) -> Vec<String> {
    let listed: Vec<ObjectMeta> = inner
        .list(None)
        .try_collect()
        .await
        .expect("listing an in-memory store should succeed");
    let mut keys: Vec<String> = listed.into_iter().map(|meta| meta.location.to_string()).collect();
    keys.sort();
    keys
}
