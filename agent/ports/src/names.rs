//! Resolves and caches the addresses of the other agents.
//!
//! A resolver may hang, a DNS record may disappear, and an address may change while agents run. Each name is therefore
//! resolved repeatedly on its own background thread. Cached addresses are kept until a lookup returns new ones.
//!
//! *Invariant:* [`Names::known`] never blocks, and no name waits for another.

use crate::LookUp;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// After this time a lookup is considered hung, and another one may start.
const PATIENCE: Duration = Duration::from_secs(2);
/// The maximum number of concurrent lookups of one name. `OF_ALL` is the limit for all names.
const OF_ONE: usize = 3;
const OF_ALL: usize = 48;
/// The maximum number of addresses used per name.
const ADDRESSES: usize = 4;
/// The maximum age of a cached result for a new connection. If it is older, the connection waits `NEWER_WITHIN` for a
/// refresh.
const FOR_A_CONNECTION: Duration = Duration::from_secs(1);
const NEWER_WITHIN: Duration = Duration::from_millis(100);
/// A name that has never resolved may belong to a host that is still starting, so its warning is delayed.
const WARN_AFTER: Duration = Duration::from_secs(60);

/// A cache of resolved names. Clones share the same cache.
#[derive(Clone)]
pub struct Names(Arc<Shared>);

struct Shared {
    resolver: Arc<dyn LookUp>,
    book: Mutex<BTreeMap<String, Entry>>,
    /// The number of completed lookups.
    ended: watch::Sender<u64>,
}

#[derive(Default)]
struct Entry {
    addresses: Vec<SocketAddr>,
    /// The start and end time of the latest completed lookup.
    last: Option<(Instant, Instant)>,
    /// The start times of the lookups in progress.
    under_way: Vec<Instant>,
    /// When the current series of failures began.
    failing_since: Option<Instant>,
    warned: bool,
}

/// The resolver of the operating system.
struct System;

impl LookUp for System {
    fn look_up(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        name.to_socket_addrs().map(Iterator::collect)
    }
}

impl Default for Names {
    /// Returns the process-wide cache, which uses the operating system's resolver.
    fn default() -> Names {
        static SYSTEM: OnceLock<Names> = OnceLock::new();
        SYSTEM.get_or_init(|| Names::new(Arc::new(System))).clone()
    }
}

impl Names {
    #[must_use]
    pub fn new(resolver: Arc<dyn LookUp>) -> Names {
        Names(Arc::new(Shared {
            resolver,
            book: Mutex::default(),
            ended: watch::channel(0).0,
        }))
    }

    /// Returns the cached addresses of `name` (`host:port`) without blocking. Starts a background lookup if they are
    /// older than `age`.
    #[must_use]
    pub fn known(&self, name: &str, age: Duration) -> Vec<SocketAddr> {
        // A numeric address needs no lookup.
        if let Ok(address) = name.parse() {
            return vec![address];
        }
        let now = Instant::now();
        let mut book = self.0.lock();
        let under_way: usize = book.values().map(|entry| entry.under_way.len()).sum();
        let entry = book.entry(name.to_owned()).or_default();
        if under_way < OF_ALL && entry.is_due(age, now) && self.look_up(name, now) {
            entry.under_way.push(now);
        }
        entry.addresses.clone()
    }

    /// Returns a receiver that is notified of each completed lookup.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.0.ended.subscribe()
    }

    /// Starts a lookup on a new thread, and returns whether it started. The thread stores its result once the caller
    /// has released the cache lock.
    fn look_up(&self, name: &str, begun: Instant) -> bool {
        let (shared, name) = (Arc::clone(&self.0), name.to_owned());
        let thread = std::thread::Builder::new().name("names".to_owned());
        let started = thread.spawn(move || {
            let found = shared.resolver.look_up(&name);
            shared.take(&name, begun, found);
        });
        if let Err(error) = &started {
            tracing::warn!(%error, "could not start a thread to resolve host names; raise the thread limit");
        }
        started.is_ok()
    }

    /// Returns the addresses for a new connection. Waits for a lookup if nothing is cached, but only briefly if stale
    /// addresses exist.
    pub(crate) async fn for_a_connection(&self, name: &str) -> Vec<SocketAddr> {
        let mut ended = self.watch();
        let begun = Instant::now();
        loop {
            ended.borrow_and_update();
            let known = self.known(name, FOR_A_CONNECTION);
            let current = name.parse::<SocketAddr>().is_ok() || self.0.is_current(name, begun);
            if current {
                return known;
            }
            if known.is_empty() {
                // The caller enforces an overall connection timeout.
                if ended.changed().await.is_err() {
                    return known;
                }
                continue;
            }
            let left = NEWER_WITHIN.saturating_sub(begun.elapsed());
            if tokio::time::timeout(left, ended.changed()).await.is_err() {
                return known;
            }
        }
    }
}

impl Entry {
    fn is_due(&self, age: Duration, now: Instant) -> bool {
        let old = self.last.is_none_or(|(_, ended)| now - ended >= age);
        let patient = self.under_way.iter().any(|begun| now - *begun < PATIENCE);
        old && !patient && self.under_way.len() < OF_ONE
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the cached result for `name` is recent enough for a connection requested at `begun`.
    fn is_current(&self, name: &str, begun: Instant) -> bool {
        let book = self.lock();
        let last = book.get(name).and_then(|entry| entry.last);
        last.is_some_and(|(_, ended)| ended + FOR_A_CONNECTION >= begun)
    }

    fn take(&self, name: &str, begun: Instant, found: io::Result<Vec<SocketAddr>>) {
        let mut book = self.lock();
        let Some(entry) = book.get_mut(name) else { return };
        entry.under_way.retain(|other| *other != begun);
        // A hung lookup may finish after one that started later.
        if entry.last.is_none_or(|(newest, _)| begun >= newest) {
            entry.last = Some((begun, Instant::now()));
            let found = found.and_then(|found| match found.is_empty() {
                true => Err(io::Error::other("host name has no address")),
                false => Ok(found),
            });
            match found {
                Ok(mut found) => {
                    found.truncate(ADDRESSES);
                    if entry.addresses != found && !entry.addresses.is_empty() {
                        tracing::info!(
                            name,
                            before = listed(&entry.addresses),
                            now = listed(&found),
                            "host name resolves to a new address"
                        );
                    }
                    entry.failing_since = None;
                    entry.warned = false;
                    entry.addresses = found;
                }
                // Keep the previous addresses, which are better than none.
                Err(error) if !entry.warned => {
                    let since = *entry.failing_since.get_or_insert_with(Instant::now);
                    if !entry.addresses.is_empty() || since.elapsed() >= WARN_AFTER {
                        entry.warned = true;
                        tracing::warn!(
                            name, %error, used = listed(&entry.addresses),
                            "could not resolve the host name of an agent, using its last known address if \
                             any; check the DNS record"
                        );
                    }
                }
                Err(_) => {}
            }
        }
        drop(book);
        self.ended.send_modify(|ended| *ended += 1);
    }
}

fn listed(addresses: &[SocketAddr]) -> String {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    addresses.join(", ")
}

#[cfg(test)]
#[path = "names_tests.rs"]
mod tests;
