//! Helps a transactional step of a schema change to lock several tables. The step is tried repeatedly, and each try is
//! an *attempt*.
//!
//! * [`WaitTimer`] limits the sum of an attempt's lock waits, whereas `lock_timeout` applies to each wait separately.
//! * [`LockOrder`] learns in which order the application locks its tables. An attempt that holds one table and waits
//!   for another loses against every transaction that locks them in the opposite order. So the next attempt first locks
//!   the table on which the last one timed out.
//!
//! `agent` is the agent's monitoring session, and `pid` is the backend that runs the step.

use super::sql::Db;
use pg_client::{Row, RowError};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// After more work than this, locking a table at the start would block its users for too long.
const MAX_WORK: Duration = Duration::from_millis(500);

/// The lock waits of one attempt so far.
#[derive(Default)]
struct Waits {
    total: Duration,
    /// `None` unless the most recent wait was for a table.
    last: Option<TableWait>,
    /// Whether `total` has exceeded its limit, so that the timer cancels the statement.
    has_canceled: bool,
}

/// A wait for a lock on a table.
struct TableWait {
    /// The `LOCK TABLE` statement that requests the same lock.
    statement: String,
    /// How long the attempt had run before, not counting its lock waits.
    preceding_work: Duration,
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

/// Adds up the lock waits of one attempt.
#[derive(Default)]
pub(super) struct WaitTimer(Mutex<Waits>);

impl WaitTimer {
    fn waits(&self) -> std::sync::MutexGuard<'_, Waits> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn has_canceled(&self) -> bool {
        self.waits().has_canceled
    }

    /// Cancels a wait of the backend `pid` once its waits add up to more than `limit`. Zero means no limit.
    pub(super) async fn enforce(&self, agent: &Db, pid: i32, limit: Duration) -> ! {
        let cancel = format!("SELECT pg_cancel_backend(pid) FROM pg_locks WHERE pid = {pid} AND NOT granted");
        let started = Instant::now();
        let mut sampled_at = Instant::now();
        while !limit.is_zero() {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let awaited = AwaitedLock::sample(agent, pid).await;
            let interval = sampled_at.elapsed();
            sampled_at = Instant::now();
            let Some(lock) = awaited else { continue };
            self.record_wait(&lock, interval, started, limit);
            if self.has_canceled() {
                // The lock timeout ends the wait otherwise.
                let _ = agent.rows(&cancel).await;
            }
        }
        std::future::pending().await
    }

    /// Counts the `interval` since the previous sample as a wait for `lock`. `started` is when the attempt began.
    fn record_wait(&self, lock: &AwaitedLock, interval: Duration, started: Instant, limit: Duration) {
        let mut waits = self.waits();
        waits.total += interval;
        let preceding_work = started.elapsed().saturating_sub(waits.total);
        waits.last = lock.statement().map(|statement| TableWait {
            statement,
            preceding_work,
        });
        if waits.total > limit {
            waits.has_canceled = true;
        }
    }
}

/// The locks with which the next attempt begins.
#[derive(Default)]
pub(super) struct LockOrder {
    /// `LOCK TABLE` statements, in the order in which to run them.
    pub statements: Vec<String>,
    /// The statements that the rollout role may not run.
    refused: Vec<String>,
}

impl LockOrder {
    /// Moves the lock on which an attempt has failed to the front.
    pub(super) fn learn(&mut self, failed: &WaitTimer) {
        let Some(wait) = failed.waits().last.take() else {
            return;
        };
        if wait.preceding_work <= MAX_WORK && !self.refused.contains(&wait.statement) {
            self.statements.retain(|other| *other != wait.statement);
            self.statements.insert(0, wait.statement);
        }
    }

    /// Removes a statement that the server has rejected, and never learns it again.
    pub(super) fn forget(&mut self, lock: String) {
        self.statements.retain(|other| *other != lock);
        self.refused.push(lock);
    }
}
