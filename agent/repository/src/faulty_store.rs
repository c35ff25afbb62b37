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
    left: Arc<AtomicU64>,
    /// Whether the call that crashes still takes effect.
    effect: bool,
    /// Determines how often each call yields. Zero disables the shuffling.
    order: AtomicU64,
    /// No call ever returns.
    hangs: bool,
    /// The latency of each call, and of each entry in a listing.
    takes: (Duration, Duration),
}

impl FaultyStore {
    /// Returns a store that fails from its `calls`th call on.
    pub(crate) fn broken_after(inner: &Arc<InMemory>, calls: u64, effect: bool) -> Arc<FaultyStore> {
        FaultyStore::broken_with(inner, &Arc::new(AtomicU64::new(calls)), effect)
    }

    /// Like `broken_after`, with a countdown that is shared between stores.
    pub(crate) fn broken_with(
        inner: &Arc<InMemory>,
        left: &Arc<AtomicU64>,
        effect: bool,
    ) -> Arc<FaultyStore> {
        Arc::new(FaultyStore {
            inner: Arc::clone(inner),
            left: Arc::clone(left),
            effect,
            order: AtomicU64::new(0),
            hangs: false,
            takes: Default::default(),
        })
    }

    /// Returns a store whose calls never return.
    pub(crate) fn hung(inner: &Arc<InMemory>) -> Arc<FaultyStore> {
        Arc::new(FaultyStore {
            inner: Arc::clone(inner),
            left: Arc::new(AtomicU64::new(u64::MAX)),
            effect: false,
            order: AtomicU64::new(0),
            hangs: true,
            takes: Default::default(),
        })
    }

    /// Returns a store that never fails, and interleaves concurrent calls in an order determined by `seed`.
    pub(crate) fn shuffled(inner: &Arc<InMemory>, seed: u64) -> Arc<FaultyStore> {
        Arc::new(FaultyStore {
            inner: Arc::clone(inner),
            left: Arc::new(AtomicU64::new(u64::MAX)),
            effect: false,
            order: AtomicU64::new(seed | 1),
            hangs: false,
            takes: Default::default(),
        })
    }

    /// Returns a store that never fails, and delays each read or write and each listed entry.
    pub(crate) fn slow(inner: &Arc<InMemory>, call: Duration, listed: Duration) -> Arc<FaultyStore> {
        Arc::new(FaultyStore {
            inner: Arc::clone(inner),
            left: Arc::new(AtomicU64::new(u64::MAX)),
            effect: false,
            order: AtomicU64::new(0),
            hangs: false,
            takes: (call, listed),
        })
    }

    fn killed() -> object_store::Error {
        object_store::Error::Generic {
            store: "faulty",
            source: "killed".into(),
        }
    }

    /// Decrements the countdown and returns its previous value.
    fn count_down(&self) -> u64 {
        let count = |left: u64| Some(left.saturating_sub(1));
        self.left
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, count)
            .unwrap_or(0)
    }

    /// Applies the delays. Returns whether this call succeeds, and whether it takes effect.
    async fn call(&self) -> (bool, bool) {
        if self.hangs {
            std::future::pending::<()>().await;
        }
        if !self.takes.0.is_zero() {
            tokio::time::sleep(self.takes.0).await;
        }
        let order = self.order.load(Ordering::Relaxed);
        if order != 0 {
            let next = order
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            self.order.store(next, Ordering::Relaxed);
            for _ in 0..(next >> 33) % 8 {
                tokio::task::yield_now().await;
            }
        }
        match self.count_down() {
            0 => (false, false),
            1 => (false, self.effect),
            _ => (true, true),
        }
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
        let (well, effect) = self.call().await;
        let done = if effect {
            self.inner.put_opts(location, payload, opts).await
        } else {
            Err(FaultyStore::killed())
        };
        if well { done } else { Err(FaultyStore::killed()) }
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        Err(FaultyStore::killed())
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        match self.call().await {
            (true, _) => self.inner.get_opts(location, options).await,
            _ => Err(FaultyStore::killed()),
        }
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let inner = Arc::clone(&self.inner);
        if self.hangs {
            return futures::stream::pending().boxed();
        }
        let (left, effect) = (self.count_down(), self.effect);
        locations
            .then(move |location| {
                let inner = Arc::clone(&inner);
                async move {
                    let location = location?;
                    if left > 1 || (left == 1 && effect) {
                        inner.delete(&location).await?;
                    }
                    if left > 1 {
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
        if self.count_down() > 1 {
            let (listed, takes) = (self.inner.list(prefix), self.takes.1);
            if takes.is_zero() {
                return listed;
            }
            let slowly = listed.then(move |meta| async move {
                tokio::time::sleep(takes).await;
                meta
            });
            return slowly.boxed();
        }
        futures::stream::once(async { Err(FaultyStore::killed()) }).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        match self.call().await {
            (true, _) => self.inner.list_with_delimiter(prefix).await,
            _ => Err(FaultyStore::killed()),
        }
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(FaultyStore::killed())
    }
}

/// Returns all keys in the store, sorted.
pub(crate) async fn keys(inner: &InMemory) -> Vec<String> {
    let listed: Vec<ObjectMeta> = inner.list(None).try_collect().await.expect("memory lists");
    let mut keys: Vec<String> = listed.into_iter().map(|meta| meta.location.to_string()).collect();
    keys.sort();
    keys
}
