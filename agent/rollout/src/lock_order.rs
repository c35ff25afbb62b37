//! Gives all lock waits of an attempt one deadline, and learns in which order the application locks its tables.
//!
//! An attempt that holds one table and waits for another loses against every transaction that goes the other way. So the
//! next attempt begins with the table at which the last one gave up.

use super::sql::{Db, field};
use std::convert::Infallible;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// After more work than this, locking a table at the start would block its users for too long.
const MAX_WORK: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Waits {
    total: Duration,
    /// The statement that requests the lock that was last awaited, and the work that had preceded the wait.
    last: Option<(String, Duration)>,
    has_canceled: bool,
}

/// Watches one attempt.
#[derive(Default)]
pub(super) struct Watch(Mutex<Waits>);

impl Watch {
    fn waits(&self) -> std::sync::MutexGuard<'_, Waits> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn has_canceled(&self) -> bool {
        self.waits().has_canceled
    }

    /// Cancels a wait of the backend `pid` once its waits add up to more than `limit`. Zero means no limit.
    pub(super) async fn enforce(&self, agent: &Db, pid: i32, limit: Duration) -> Infallible {
        let awaited = format!(
            "SELECT c.oid::regclass, upper(regexp_replace(left(l.mode, -4), '(.)([A-Z])', '\\1 \\2', 'g')) FROM pg_locks l \
             LEFT JOIN pg_class c ON c.oid = l.relation AND l.locktype = 'relation' AND c.relkind IN ('r', 'p') \
             WHERE l.pid = {pid} AND NOT l.granted"
        );
        let cancel = format!("SELECT pg_cancel_backend(pid) FROM pg_locks WHERE pid = {pid} AND NOT granted");
        let (begun, mut sampled_at) = (Instant::now(), Instant::now());
        while !limit.is_zero() {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let row = agent.rows(&awaited).await.unwrap_or_default().concat();
            let interval = std::mem::replace(&mut sampled_at, Instant::now()).elapsed();
            let is_over = !row.is_empty() && {
                let mut waits = self.waits();
                waits.total += interval;
                let lock = format!("LOCK TABLE ONLY {} IN {} MODE", field(&row, 0), field(&row, 1));
                waits.last =
                    (!field(&row, 0).is_empty()).then(|| (lock, begun.elapsed().saturating_sub(waits.total)));
                waits.has_canceled |= waits.total > limit;
                waits.has_canceled
            };
            if is_over {
                // The lock timeout ends the wait otherwise.
                let _ = agent.rows(&cancel).await;
            }
        }
        std::future::pending().await
    }
}

/// The locks with which the next attempt begins.
#[derive(Default)]
pub(super) struct LockOrder {
    pub statements: Vec<String>,
    /// Those that the rollout role may not run.
    refused: Vec<String>,
}

impl LockOrder {
    pub(super) fn learn(&mut self, failed: &Watch) {
        if let Some((lock, work)) = failed.waits().last.take()
            && work <= MAX_WORK
            && !self.refused.contains(&lock)
        {
            self.statements.retain(|other| *other != lock);
            self.statements.insert(0, lock);
        }
    }

    pub(super) fn forget(&mut self, lock: String) {
        self.statements.retain(|other| *other != lock);
        self.refused.push(lock);
    }
}
