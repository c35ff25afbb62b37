//! Resolves and caches the addresses of the other agents.
//!
//! A resolver may hang, a DNS record may disappear, and an address may change while agents run. Each name is therefore
//! resolved repeatedly on its own background thread. Cached addresses are kept until a lookup returns new ones.
//!
//! *Invariant:* [`AddressCache::cached`] never blocks, and no name waits for another.

use crate::NameResolver;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// After this time a lookup is considered hung, and another one may start.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of concurrent lookups of one name.
const MAX_LOOKUPS_PER_NAME: usize = 3;
/// The maximum number of concurrent lookups of all names.
const MAX_LOOKUPS: usize = 48;
/// The maximum number of addresses used per name.
const MAX_ADDRESSES: usize = 4;
/// The maximum age of a cached result for a new connection. If it is older, the connection waits `REFRESH_WAIT` for a
/// refresh.
const CONNECT_MAX_AGE: Duration = Duration::from_secs(1);
const REFRESH_WAIT: Duration = Duration::from_millis(100);
/// The delay of the warning about a name that has never resolved, whose host may still be starting.
const WARN_AFTER: Duration = Duration::from_secs(60);

/// A cache of resolved names. Clones share the same cache.
#[derive(Clone)]
pub struct AddressCache(Arc<Shared>);

struct Shared {
    resolver: Arc<dyn NameResolver>,
    entries: Mutex<BTreeMap<String, Entry>>,
    /// The number of completed lookups.
    finished: watch::Sender<u64>,
}

#[derive(Default)]
struct Entry {
    addresses: Vec<SocketAddr>,
    /// The latest completed lookup.
    last: Option<Lookup>,
    /// The start times of the lookups in progress.
    in_progress: Vec<Instant>,
    /// When the current series of failures began.
    failing_since: Option<Instant>,
    warned: bool,
}

/// The times of a completed lookup.
#[derive(Clone, Copy)]
struct Lookup {
    started: Instant,
    finished: Instant,
}

/// The resolver of the operating system.
struct SystemResolver;

impl NameResolver for SystemResolver {
    fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        name.to_socket_addrs().map(Iterator::collect)
    }
}

impl Default for AddressCache {
    /// Returns the process-wide cache, which uses the operating system's resolver.
    fn default() -> AddressCache {
        static SYSTEM: OnceLock<AddressCache> = OnceLock::new();
        SYSTEM
            .get_or_init(|| AddressCache::new(Arc::new(SystemResolver)))
            .clone()
    }
}

impl AddressCache {
    #[must_use]
    pub fn new(resolver: Arc<dyn NameResolver>) -> AddressCache {
        AddressCache(Arc::new(Shared {
            resolver,
            entries: Mutex::default(),
            finished: watch::channel(0).0,
        }))
    }

    /// Returns the cached addresses of `name` (`host:port`) without blocking. Starts a background lookup if they are
    /// older than `max_age`.
    #[must_use]
    pub fn cached(&self, name: &str, max_age: Duration) -> Vec<SocketAddr> {
        // A numeric address needs no lookup.
        if let Ok(address) = name.parse() {
            return vec![address];
        }
        let now = Instant::now();
        let mut entries = self.0.lock();
        let in_progress: usize = entries.values().map(|entry| entry.in_progress.len()).sum();
        let entry = entries.entry(name.to_owned()).or_default();
        if in_progress < MAX_LOOKUPS && entry.is_due(max_age, now) && self.spawn_lookup(name, now) {
            entry.in_progress.push(now);
        }
        entry.addresses.clone()
    }

    /// Returns a receiver that is notified of each completed lookup.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.0.finished.subscribe()
    }

    /// Starts a lookup on a new thread, and returns whether it started. The thread stores its result once the caller
    /// has released the cache lock.
    fn spawn_lookup(&self, name: &str, started_at: Instant) -> bool {
        let (shared, name) = (Arc::clone(&self.0), name.to_owned());
        let thread = std::thread::Builder::new().name("names".to_owned());
        let started = thread.spawn(move || {
            let found = shared.resolver.resolve(&name);
            shared.store_result(&name, started_at, found);
        });
        if let Err(error) = &started {
            tracing::warn!(%error, "could not start a thread to resolve host names; raise the thread limit");
        }
        started.is_ok()
    }

    /// Returns the addresses for a new connection. Waits for a lookup if nothing is cached, but only briefly if stale
    /// addresses exist.
    pub(crate) async fn resolve_for_connect(&self, name: &str) -> Vec<SocketAddr> {
        let mut finished = self.watch();
        let started_at = Instant::now();
        loop {
            finished.borrow_and_update();
            let cached = self.cached(name, CONNECT_MAX_AGE);
            let current = name.parse::<SocketAddr>().is_ok() || self.0.is_current(name, started_at);
            if current {
                return cached;
            }
            if cached.is_empty() {
                // The caller enforces an overall connection timeout.
                if finished.changed().await.is_err() {
                    return cached;
                }
                continue;
            }
            let left = REFRESH_WAIT.saturating_sub(started_at.elapsed());
            if tokio::time::timeout(left, finished.changed()).await.is_err() {
                return cached;
            }
        }
    }
}

impl Entry {
    fn is_due(&self, max_age: Duration, now: Instant) -> bool {
        let stale = self.last.is_none_or(|last| now - last.finished >= max_age);
        let recent_lookup = self
            .in_progress
            .iter()
            .any(|started_at| now - *started_at < LOOKUP_TIMEOUT);
        stale && !recent_lookup && self.in_progress.len() < MAX_LOOKUPS_PER_NAME
    }

    fn record_addresses(&mut self, name: &str, mut found: Vec<SocketAddr>) {
        found.truncate(MAX_ADDRESSES);
        if self.addresses != found && !self.addresses.is_empty() {
            tracing::info!(
                name,
                before = format_addresses(&self.addresses),
                now = format_addresses(&found),
                "host name resolves to a new address"
            );
        }
        self.failing_since = None;
        self.warned = false;
        self.addresses = found;
    }

    /// Warns once per series of failures. Keeps the previous addresses, which are better than none.
    fn record_failure(&mut self, name: &str, error: &io::Error) {
        if self.warned {
            return;
        }
        let since = *self.failing_since.get_or_insert_with(Instant::now);
        if !self.addresses.is_empty() || since.elapsed() >= WARN_AFTER {
            self.warned = true;
            tracing::warn!(
                name, %error, used = format_addresses(&self.addresses),
                "could not resolve the host name of an agent, using its last known address if \
                 any; check the DNS record"
            );
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the cached result for `name` is recent enough for a connection requested at `started_at`.
    fn is_current(&self, name: &str, started_at: Instant) -> bool {
        let entries = self.lock();
        let last = entries.get(name).and_then(|entry| entry.last);
        last.is_some_and(|last| last.finished + CONNECT_MAX_AGE >= started_at)
    }

    fn store_result(&self, name: &str, started_at: Instant, found: io::Result<Vec<SocketAddr>>) {
        let mut entries = self.lock();
        let Some(entry) = entries.get_mut(name) else {
            return;
        };
        entry.in_progress.retain(|other| *other != started_at);
        // A hung lookup may finish after one that started later.
        if entry.last.is_none_or(|last| started_at >= last.started) {
            entry.last = Some(Lookup {
                started: started_at,
                finished: Instant::now(),
            });
            match found {
                Ok(found) if found.is_empty() => {
                    entry.record_failure(name, &io::Error::other("host name has no address"))
                }
                Ok(found) => entry.record_addresses(name, found),
                Err(error) => entry.record_failure(name, &error),
            }
        }
        drop(entries);
        self.finished.send_modify(|finished| *finished += 1);
    }
}

fn format_addresses(addresses: &[SocketAddr]) -> String {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    addresses.join(", ")
}

#[cfg(test)]
#[path = "resolver_tests.rs"]
mod tests;
