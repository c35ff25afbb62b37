//! Gives all lock waits of an attempt one deadline, and learns in which order the application locks its tables.
//!
//! An attempt that holds one table and waits for another loses against every transaction that goes the other way. So the
//! next attempt begins with the table at which the last one gave up.

use super::sql::Db;
use pg_client::{Row, RowError};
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

/// The lock for which a backend is waiting.
struct AwaitedLock {
    /// `None` for a lock on anything but a table.
    table: Option<String>,
    /// As `LOCK TABLE` spells it.
    mode: String,
}

impl AwaitedLock {
    /// Returns `None` if the backend `pid` is not waiting, or if the query fails. The lock timeout then still applies.
    async fn sample(agent: &Db, pid: i32) -> Option<AwaitedLock> {
        let sql = format!(
            "SELECT c.oid::regclass AS table_name, \
             upper(regexp_replace(left(l.mode, -4), '(.)([A-Z])', '\\1 \\2', 'g')) AS mode FROM pg_locks l \
             LEFT JOIN pg_class c ON c.oid = l.relation AND l.locktype = 'relation' AND c.relkind IN ('r', 'p') \
             WHERE l.pid = {pid} AND NOT l.granted LIMIT 1"
        );
        let row = agent.optional_row(&sql).await.ok().flatten()?;
        AwaitedLock::from_row(&row).ok()
    }

    fn from_row(row: &Row) -> Result<AwaitedLock, RowError> {
        Ok(AwaitedLock {
            table: row.get("table_name")?,
            mode: row.get("mode")?,
        })
    }

    /// Returns the statement that requests the same lock, if there is one.
    fn statement(&self) -> Option<String> {
        let table = self.table.as_ref()?;
        Some(format!("LOCK TABLE ONLY {table} IN {} MODE", self.mode))
    }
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
        let cancel = format!("SELECT pg_cancel_backend(pid) FROM pg_locks WHERE pid = {pid} AND NOT granted");
        let (begun, mut sampled_at) = (Instant::now(), Instant::now());
        while !limit.is_zero() {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let awaited = AwaitedLock::sample(agent, pid).await;
            let interval = std::mem::replace(&mut sampled_at, Instant::now()).elapsed();
            let is_over = awaited.is_some_and(|lock| {
                let mut waits = self.waits();
                waits.total += interval;
                let work = begun.elapsed().saturating_sub(waits.total);
                waits.last = lock.statement().map(|statement| (statement, work));
                waits.has_canceled |= waits.total > limit;
                waits.has_canceled
            });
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
