//! Caches the names of the PostgreSQL settings whose new values take effect only after a restart. The agent polls its
//! server frequently, and the query for these names is too expensive to run at every poll.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The query is repeated at this interval even if nothing has invalidated the cache.
const MAX_AGE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct PendingRestart(Mutex<Cached>);

#[derive(Default)]
struct Cached {
    names: Vec<String>,
    /// When the last completed query began.
    queried: Option<Instant>,
    /// When a new query was last requested.
    invalidated: Option<Instant>,
}

impl PendingRestart {
    fn lock(&self) -> MutexGuard<'_, Cached> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Requests a new query. The result of a query that is already running does not satisfy the request.
    pub(crate) fn invalidate(&self) {
        self.lock().invalidated = Some(Instant::now());
    }

    /// Whether to run the query now: it has never run, its result is too old, or it began before the last invalidation.
    pub(crate) fn is_due(&self) -> bool {
        let cached = self.lock();
        cached.queried <= cached.invalidated || cached.queried.is_none_or(|at| at.elapsed() >= MAX_AGE)
    }

    /// Stores the result of a query that began at `queried`.
    pub(crate) fn store(&self, queried: Instant, names: Vec<String>) {
        let mut cached = self.lock();
        (cached.queried, cached.names) = (Some(queried), names);
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.lock().names.clone()
    }
}
