//! Runs one batch of a *backfill*, the step of a schema change that updates a whole table in primary key order.
//!
//! A batch is one transaction. It updates the next rows, and saves their last key (the `position`) in the *ledger*, the
//! progress table `pgctl.rollout_steps`, so that an interrupted backfill resumes exactly there. An `Entry` is the
//! step's row in that table. Keys are passed as text array literals.

use super::primary_key::{PrimaryKey, exactly};
use super::{BackfillSpec, elapsed_ms};
use crate::job::{Job, StepFailure};
use crate::ledger::{self, Entry};
use crate::replica_mode;
use crate::sql::{Db, literal};
use agent_core::cluster::RolloutStep;
use agent_core::rollout::{BatchTimeouts, SqlErrorClass, classify_sqlstate};
use agent_ports::SqlError;
use std::time::Instant;

/// The SQLSTATE of both a statement timeout and `pg_cancel_backend`.
const QUERY_CANCELED: &str = "57014";

pub(super) enum BatchOutcome {
    Done(Batch),
    /// No rows remained, so the step is complete.
    Finished,
    /// The batch was rolled back because it exceeded one of its [`BatchTimeouts`] or deadlocked.
    TimedOut,
    /// The batch was rolled back because it moved this many rows to keys that a later batch would update again.
    KeyChanged(u64),
}

/// A batch that has committed.
pub(super) struct Batch {
    /// The ledger entry after the batch.
    pub entry: Entry,
    /// How long the `UPDATE` of the table took, and that of the ledger.
    pub update_ms: u64,
    pub ledger_update_ms: u64,
}

/// What the `UPDATE` of a batch did.
struct Update {
    changed_rows: u64,
    /// The rows whose new key is in a later batch.
    moved_rows: u64,
    took_ms: u64,
}

/// What all batches of a backfill share.
pub(super) struct Batches<'a> {
    pub job: &'a Job,
    /// The index of `step` in the rollout's plan.
    pub number: u32,
    pub step: &'a RolloutStep,
    /// The session that runs the batches.
    pub worker: &'a Db,
    pub key: &'a PrimaryKey,
    pub spec: BackfillSpec<'a>,
    /// The table's maximum key at the start of the backfill, followed by the start time. No later key is updated.
    pub bound: &'a str,
}

impl Batches<'_> {
    /// Updates the next `size` rows after the position in `entry`, and saves the new position in the same transaction.
    pub async fn run(&self, entry: &Entry, size: u64) -> Result<BatchOutcome, StepFailure> {
        let timeouts = BatchTimeouts::for_batch(size, &self.job.rollout.plan.limits);
        let started = Instant::now();
        let outcome = match self.attempt(entry, size, &timeouts).await {
            Ok(outcome) => outcome,
            Err(error) if is_timeout(&error, &timeouts, elapsed_ms(started)) => {
                self.worker.rows("ROLLBACK").await?;
                BatchOutcome::TimedOut
            }
            Err(error) => return Err(error.into()),
        };
        let end_transaction = match outcome {
            BatchOutcome::Done(_) => "COMMIT",
            BatchOutcome::KeyChanged(_) => "ROLLBACK",
            BatchOutcome::Finished | BatchOutcome::TimedOut => return Ok(outcome),
        };
        // Do not commit if this node is no longer the primary of the same epoch.
        self.job.ensure_still_primary()?;
        self.worker.run(end_transaction).await?;
        Ok(outcome)
    }

    /// Leaves the transaction open, unless the outcome is `Finished`.
    async fn attempt(
        &self,
        entry: &Entry,
        size: u64,
        timeouts: &BatchTimeouts,
    ) -> Result<BatchOutcome, SqlError> {
        self.begin(timeouts).await?;
        let after_key = entry.position.as_deref();
        let Some(last_key) = self.last_key(after_key, size).await? else {
            self.worker
                .rows(&ledger::mark_complete_sql(self.job, self.number))
                .await?;
            self.worker.run("COMMIT").await?;
            return Ok(BatchOutcome::Finished);
        };
        let update = self.update(after_key, &last_key, timeouts).await?;
        if update.moved_rows > 0 {
            return Ok(BatchOutcome::KeyChanged(update.moved_rows));
        }
        let started = Instant::now();
        self.save_position(&last_key, update.changed_rows).await?;
        Ok(BatchOutcome::Done(Batch {
            entry: Entry {
                position: Some(last_key),
                rows: entry.rows + update.changed_rows,
                ..entry.clone()
            },
            update_ms: update.took_ms,
            ledger_update_ms: elapsed_ms(started),
        }))
    }

    async fn begin(&self, timeouts: &BatchTimeouts) -> Result<(), SqlError> {
        // The plan replaces `now()` with the setting `pgctl.begun`, because `now()` would differ between batches. Set
        // it to the backfill's start time, which follows the key columns in `bound`.
        let sql = format!(
            "BEGIN; SET LOCAL lock_timeout = {}; \
             SELECT pg_catalog.set_config('pgctl.begun', coalesce(({}::text[])[{}], ''), true)",
            timeouts.lock_ms,
            literal(self.bound),
            self.key.columns.len() + 1
        );
        self.worker.rows(&sql).await.map(drop)
    }

    /// Returns the last of the `size` keys that follow `after_key`, or `None` if no row remains.
    async fn last_key(&self, after_key: Option<&str>, size: u64) -> Result<Option<String>, SqlError> {
        let sql = format!(
            "SELECT {} FROM (SELECT {list} FROM {} WHERE {} ORDER BY {list} LIMIT {size}) chunk ORDER BY {} LIMIT 1",
            self.key.text_array_sql(),
            self.spec.table,
            self.key.range_condition(after_key, self.bound),
            self.key.descending_order_sql(),
            list = self.key.column_list()
        );
        // `exactly` selects output formats in which the key loses no precision.
        self.worker.optional_value::<String>(&exactly(&sql)).await
    }

    /// Updates the rows with keys in the range (`after_key`, `last_key`].
    async fn update(
        &self,
        after_key: Option<&str>,
        last_key: &str,
        timeouts: &BatchTimeouts,
    ) -> Result<Update, SqlError> {
        let filter = match self.spec.filter {
            "" => String::new(),
            filter => format!(" AND ({filter})"),
        };
        // `again` is true for a row whose new key a later batch would reach.
        let sql = format!(
            "WITH changed AS (UPDATE {} SET {} WHERE {}{filter} RETURNING {} AS again) \
             SELECT count(*) AS changed_rows, count(*) FILTER (WHERE again) AS moved_rows FROM changed",
            self.spec.table,
            self.spec.set,
            self.key.range_condition(after_key, last_key),
            self.key.range_condition(Some(last_key), self.bound)
        );
        // A step can ask for `session_replication_role = replica`, which keeps ordinary triggers from firing.
        let as_replica = replica_mode::is_requested(self.step);
        if as_replica {
            replica_mode::set(self.worker, true).await?;
        }
        if let Some(ms) = timeouts.statement_ms {
            self.worker
                .rows(&format!("SET LOCAL statement_timeout = {ms}"))
                .await?;
        }
        let started = Instant::now();
        let counts = self.worker.run(&sql).await?.one()?;
        let took_ms = elapsed_ms(started);
        if as_replica {
            replica_mode::set(self.worker, false).await?;
        }
        Ok(Update {
            changed_rows: counts.get("changed_rows")?,
            moved_rows: counts.get("moved_rows")?,
            took_ms,
        })
    }

    async fn save_position(&self, last_key: &str, changed: u64) -> Result<(), SqlError> {
        let sql = format!(
            "SET LOCAL statement_timeout = 0; \
             UPDATE pgctl.rollout_steps SET position = {}, rows = rows + {changed}, epoch = {} WHERE {}",
            literal(last_key),
            self.job.epoch,
            ledger::row_condition(self.job, self.number)
        );
        self.worker.rows(&sql).await.map(drop)
    }
}

/// Returns whether a batch that failed after `elapsed_ms` should be retried with fewer rows. A statement that was
/// canceled before its timeout was canceled by an operator.
fn is_timeout(error: &SqlError, timeouts: &BatchTimeouts, elapsed_ms: u64) -> bool {
    let code = error.code.as_deref();
    let is_overdue = timeouts.statement_ms.is_some_and(|ms| elapsed_ms >= ms);
    classify_sqlstate(code) == SqlErrorClass::LockUnavailable || (code == Some(QUERY_CANCELED) && is_overdue)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_timeout_is_retried() {
        let timeouts = BatchTimeouts {
            lock_ms: 100,
            statement_ms: Some(300),
        };
        let is_retried = |code: &str, after_ms: u64| {
            let error = SqlError {
                code: Some(code.to_owned()),
                message: String::new(),
            };
            is_timeout(&error, &timeouts, after_ms)
        };
        assert!(is_retried("55P03", 100) && is_retried(QUERY_CANCELED, 300));
        assert!(!is_retried(QUERY_CANCELED, 299) && !is_retried("22012", 300));
    }
}
