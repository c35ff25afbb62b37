//! A scriptable object store for tests. It can fail, throttle, delay, drop and corrupt requests.
//!
//! It implements the parts of the S3 and Google Cloud Storage XML APIs that `object_store` uses: conditional put,
//! ranged get, head, delete and list. Objects are kept in memory, and requests are not authenticated.
//!
//! Tests can inspect and modify the stored objects directly.

#![forbid(unsafe_code)]

mod handler;
mod series;

pub use series::Series;

use bytes::Bytes;
use handler::handle_request;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// The kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Put,
    Get,
    Delete,
    List,
}

/// One request.
#[derive(Debug, Clone)]
pub struct Call {
    /// The request's sequence number, starting at 0.
    pub number: u64,
    pub operation: Operation,
    /// The object's key, or the prefix of a listing.
    pub key: String,
}

/// How the store handles a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behavior {
    /// Handles the request correctly.
    Serve,
    /// Does nothing and responds with this status, such as 500 or 503 (`SlowDown`).
    Refuse(u16),
    /// Performs the request, but responds with an error.
    LoseResponse,
    /// Performs the request after a delay.
    Delay(Duration),
    /// Never responds.
    Hang,
    /// Acknowledges a put without storing the object.
    DropWrite,
    /// Rejects a put as "already exists" without storing the object.
    ClaimExists,
    /// Stores only the first half of a put.
    KeepHalf,
    /// Flips one bit in the response to a get.
    Corrupt,
    /// Serves only a HEAD request, as for an object in S3 Glacier.
    ColdStorage,
}

type Script = dyn Fn(&Call) -> Behavior + Send + Sync;

pub(crate) struct Inner {
    objects: Mutex<BTreeMap<String, Bytes>>,
    /// By their common prefix, under which `objects` has an empty placeholder.
    series: Mutex<BTreeMap<String, Series>>,
    script: Mutex<Arc<Script>>,
    sent_bytes: AtomicU64,
    calls: AtomicU64,
}

/// A running store. Dropping it stops the server.
pub struct ScriptedStore {
    address: SocketAddr,
    inner: Arc<Inner>,
    server_task: JoinHandle<()>,
}

impl ScriptedStore {
    /// Starts a store on a free port. It initially handles every request correctly.
    pub async fn start(ip: impl Into<IpAddr>) -> std::io::Result<ScriptedStore> {
        let listener = TcpListener::bind((ip.into(), 0)).await?;
        let address = listener.local_addr()?;
        let inner = Arc::new(Inner {
            objects: Mutex::default(),
            series: Mutex::default(),
            sent_bytes: AtomicU64::new(0),
            script: Mutex::new(Arc::new(|_: &Call| Behavior::Serve)),
            calls: AtomicU64::new(0),
        });
        let server_task = tokio::spawn(serve(listener, Arc::clone(&inner)));
        Ok(ScriptedStore {
            address,
            inner,
            server_task,
        })
    }

    /// Returns the URL for a repository's `endpoint` setting.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Sets the function that decides how subsequent requests are handled.
    pub fn script(&self, script: impl Fn(&Call) -> Behavior + Send + Sync + 'static) {
        *self.inner.script.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(script);
    }

    /// Handles all subsequent requests correctly.
    pub fn reset_script(&self) {
        self.script(|_| Behavior::Serve);
    }

    /// Returns all keys in order, each prefixed with its bucket.
    #[must_use]
    pub fn keys(&self) -> Vec<String> {
        self.inner.objects().keys().cloned().collect()
    }

    /// Modifies the stored objects directly, without a request.
    pub fn change(&self, change: impl FnOnce(&mut BTreeMap<String, Bytes>)) {
        change(&mut self.inner.objects());
    }

    /// Adds objects whose keys consist of `prefix` and a number.
    pub fn generate(&self, prefix: String, series: Series) {
        self.inner.objects().insert(prefix.clone(), Bytes::new());
        self.inner.series().insert(prefix, series);
    }

    /// Returns the size of the responses' bodies.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.inner.sent_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of requests received.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.inner.calls.load(Ordering::Relaxed)
    }
}

impl Drop for ScriptedStore {
    fn drop(&mut self) {
        self.server_task.abort();
    }
}

impl Inner {
    pub(crate) fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.objects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn series(&self) -> MutexGuard<'_, BTreeMap<String, Series>> {
        self.series.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn behavior_for(&self, operation: Operation, key: &str) -> Behavior {
        let call = Call {
            number: self.calls.fetch_add(1, Ordering::Relaxed),
            operation,
            key: key.to_owned(),
        };
        let script = Arc::clone(&self.script.lock().unwrap_or_else(PoisonError::into_inner));
        script(&call)
    }
}

async fn serve(listener: TcpListener, inner: Arc<Inner>) {
    // Dropping the set aborts the open connections when the server stops.
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let inner = Arc::clone(&inner);
        connections.spawn(async move {
            let service = service_fn(move |request| {
                let inner = Arc::clone(&inner);
                async move { handle_request(&inner, request).await }
            });
            // Ignore clients that disconnect.
            let _ = http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
        while connections.try_join_next().is_some() {}
    }
}
