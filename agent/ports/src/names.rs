//! The addresses behind the names of the other agents.
//!
//! A resolver may hang, and a record may be gone. So names are looked up beside whoever needs them, each by itself, and
//! again and again: an address may change while agents run. What was found stays until something else is.
//!
//! *Invariant:* [`Names::known`] never waits, and no name waits for another.

use crate::LookUp;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A look-up that takes longer than this is left to itself, and another may begin.
const PATIENCE: Duration = Duration::from_secs(2);
/// So many look-ups of one name may be under way, and so many of all names.
const OF_ONE: usize = 3;
const OF_ALL: usize = 48;
/// More addresses of one name are not used.
const ADDRESSES: usize = 4;
/// How old an answer may be for a new connection, and how long that waits for a newer one if there is an older.
const FOR_A_CONNECTION: Duration = Duration::from_secs(1);
const NEWER_WITHIN: Duration = Duration::from_millis(100);
/// A name that has never resolved may belong to a host that is still starting, so its warning is delayed.
const WARN_AFTER: Duration = Duration::from_secs(60);

/// What is known of names. Clones share it.
#[derive(Clone)]
pub struct Names(Arc<Shared>);

struct Shared {
    resolver: Arc<dyn LookUp>,
    book: Mutex<BTreeMap<String, Entry>>,
    /// Counts the look-ups that have ended.
    ended: watch::Sender<u64>,
}

#[derive(Default)]
struct Entry {
    addresses: Vec<SocketAddr>,
    /// When the newest look-up that has ended began, and when it ended.
    last: Option<(Instant, Instant)>,
    /// When those began that have not ended.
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
    /// Those that the operating system resolves: one book for the whole process, as it has one resolver.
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

    /// The addresses that are known of `name` (`host:port`), at once. If they are older than `age`, it is looked up beside.
    #[must_use]
    pub fn known(&self, name: &str, age: Duration) -> Vec<SocketAddr> {
        // A numeric address is its own answer.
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

    /// Sees each look-up that has ended.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.0.ended.subscribe()
    }

    /// Begins a look-up; it writes down what it finds once the caller has let go of the book.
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

    /// The addresses for a new connection: waits for an answer where nothing is known, and only a moment where an older
    /// one is.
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
                // Whoever connects has a deadline for all of it.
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

    /// Whether what is known of `name` is new enough for a connection that is wanted since `begun`.
    fn is_current(&self, name: &str, begun: Instant) -> bool {
        let book = self.lock();
        let last = book.get(name).and_then(|entry| entry.last);
        last.is_some_and(|(_, ended)| ended + FOR_A_CONNECTION >= begun)
    }

    fn take(&self, name: &str, begun: Instant, found: io::Result<Vec<SocketAddr>>) {
        let mut book = self.lock();
        let Some(entry) = book.get_mut(name) else { return };
        entry.under_way.retain(|other| *other != begun);
        // One that hung may end after one that began later.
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
                // What was found before is more than nothing.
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
