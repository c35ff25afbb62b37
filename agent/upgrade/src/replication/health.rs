//! Reports the lag of logical replication between the two clusters of a major upgrade, and the error that stops it.
//!
//! PostgreSQL has no view with the error messages of its replication workers. `find_failure` therefore detects a worker
//! that keeps restarting, and `last_worker_error` extracts the message from the end of the subscriber's server log.

use crate::error::UpgradeError;
use crate::executor::UpgradeExecutor;
use crate::primary::Primary;
use crate::query::query_without_timeout;
use crate::replication::{ReplicationStatus, UPGRADE_OBJECT_NAME};
use agent_core::cluster::{UpgradeHealth, UpgradeUpdate};
use agent_postgres::{Session, UPGRADE_SLOT_PREFIX};
use std::time::Instant;

/// Selects the end of the subscriber's server log. PostgreSQL reports the errors of its workers nowhere else.
const LOG_TAIL: &str = "SELECT encode(pg_read_binary_file(file, greatest((pg_stat_file(file)).size - 32768, 0), 32768), 'escape') \
    FROM pg_current_logfile('stderr') file WHERE file IS NOT NULL";

/// The failures of apply and copy workers in the row `s` of `pg_stat_subscription_stats`. PostgreSQL 19 renamed a column.
pub(super) const WORKER_ERRORS: &str = "s.apply_error_count \
    + coalesce(to_jsonb(s) ->> 'sync_table_error_count', to_jsonb(s) ->> 'sync_error_count')::bigint";

/// The direction of replication.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flow {
    /// From the old cluster to the new one.
    Forward,
    /// From the new cluster to the old one, which allows a rollback after the cutover.
    Reverse,
}

impl UpgradeExecutor<'_> {
    /// Records the upgrade's health, and returns an error while replication is failing. `from` is the publisher, and
    /// `to` is the subscriber.
    pub(crate) async fn report_health(
        &self,
        from: &Primary,
        to: &Primary,
        status: ReplicationStatus,
        flow: Flow,
    ) -> Result<(), UpgradeError> {
        let failure = match status {
            ReplicationStatus::Current => None,
            status => find_failure(&to.open("postgres").await?, status).await?,
        };
        let error = failure.as_ref().map(|it| redact::status_message(&it.to_string()));
        let publisher = from.open("postgres").await?;
        super::wal_senders::update_bypass(&publisher).await?;
        self.record_health(UpgradeHealth {
            lag_bytes: lag_bytes(&publisher).await?,
            can_roll_back: (flow == Flow::Reverse).then_some(error.is_none()),
            error,
        })
        .await;
        if status == ReplicationStatus::Current {
            self.upgrades.persistent_error.clear();
        } else if flow == Flow::Forward
            && let Some(error @ UpgradeError::TableReplication { .. }) = &failure
        {
            self.pause_if_recurring(error, to).await?;
        }
        failure.map_or(Ok(()), Err)
    }

    /// Pauses the upgrade if the same table keeps failing on its way to the new cluster.
    async fn pause_if_recurring(
        &self,
        error: &UpgradeError,
        subscriber: &Primary,
    ) -> Result<(), UpgradeError> {
        let failures = worker_failure_count(&subscriber.open("postgres").await?).await?;
        let tracker = &self.upgrades.persistent_error;
        if tracker.recurs(&error.to_string(), failures, Instant::now()) {
            self.pause_automatically().await?;
        }
        Ok(())
    }

    /// Withdraws the lag that a step could not measure because of `error`, and records an error that ends replication.
    pub(crate) async fn record_failed_step(&self, error: &UpgradeError) {
        let health = match error {
            UpgradeError::FileCopySlotLost | UpgradeError::GapAfterFileCopy(_) => UpgradeHealth {
                lag_bytes: None,
                error: Some(redact::status_message(&error.to_string())),
                can_roll_back: None,
            },
            // The step has recorded these errors itself.
            UpgradeError::TableReplication { .. }
            | UpgradeError::DatabaseReplication { .. }
            | UpgradeError::WorkerRestarting { .. }
            | UpgradeError::RollbackImpossible(_) => return,
            _ => match &self.upgrade.health {
                Some(before) => UpgradeHealth {
                    lag_bytes: None,
                    ..before.clone()
                },
                None => return,
            },
        };
        self.record_health(health).await;
    }

    /// Stores `health` in the cluster state, if it has changed.
    pub(crate) async fn record_health(&self, health: UpgradeHealth) {
        let before = self.upgrade.health.as_ref();
        if before == Some(&health) {
            return;
        }
        // Clear the status message (`note`) if it only repeats an error that is now resolved.
        if health.error.is_none()
            && before.is_some_and(|it| it.error.is_some() && it.error == self.upgrade.note)
        {
            self.set_status("").await;
        }
        if let Err(error) = self.update(UpgradeUpdate::Health(health)).await {
            tracing::debug!(
                error = error.to_string(),
                "could not record the health of the upgrade"
            );
        }
    }
}

/// Returns how often the workers of the upgrade's subscriptions have failed.
async fn worker_failure_count(subscriber: &Session) -> Result<u64, UpgradeError> {
    let sql = format!(
        "SELECT sum({WORKER_ERRORS}) FROM pg_stat_subscription_stats s WHERE subname = '{UPGRADE_OBJECT_NAME}'"
    );
    Ok(query_without_timeout(subscriber, &sql).await?.value()?)
}

/// Returns how much WAL the slowest of the upgrade's slots has not confirmed, or `None` if no slot has a position.
async fn lag_bytes(publisher: &Session) -> Result<Option<u64>, UpgradeError> {
    let sql = format!(
        "SELECT greatest(max(pg_current_wal_lsn() - confirmed_flush_lsn), 0) FROM pg_replication_slots \
         WHERE starts_with(slot_name, '{UPGRADE_SLOT_PREFIX}') HAVING count(confirmed_flush_lsn) > 0"
    );
    let bytes = query_without_timeout(publisher, &sql)
        .await?
        .optional_value::<u64>()?;
    // Round down to whole MiB, because every change of the value is a Raft entry.
    Ok(bytes.map(|bytes| bytes >> 20 << 20))
}

/// Returns the error that stops replication, if any.
///
/// A failing worker exits and is restarted, so it is absent or has just started. A worker that is merely slow has been
/// running for longer.
async fn find_failure(
    subscriber: &Session,
    status: ReplicationStatus,
) -> Result<Option<UpgradeError>, UpgradeError> {
    let failing_database = query_without_timeout(subscriber, &failing_database_query(status)).await?;
    let Some(database) = failing_database.optional_value::<String>()? else {
        return Ok(None);
    };
    // The log only adds the cause. The failure is reported even if the server has no log file, or cannot read it.
    let log = match query_without_timeout(subscriber, LOG_TAIL).await {
        Ok(rows) => rows.optional_value::<String>()?,
        Err(_) => None,
    };
    Ok(match log.as_deref().and_then(last_worker_error) {
        Some(WorkerError { table, detail }) => Some(match table {
            Some(table) => UpgradeError::TableReplication { table, detail },
            None => UpgradeError::DatabaseReplication { database, detail },
        }),
        // The counters also include old errors that have been resolved.
        None if status == ReplicationStatus::CopyHadErrors => None,
        None => Some(UpgradeError::WorkerRestarting { database }),
    })
}

/// Returns the query for a database whose subscription has no worker older than two seconds.
fn failing_database_query(status: ReplicationStatus) -> String {
    // If the initial copy has had errors, check the table synchronization workers, whose `relid` is set. Otherwise
    // check the apply worker, whose `relid` is NULL.
    let (error_condition, relid_test) = match status {
        ReplicationStatus::CopyHadErrors => (
            format!(
                "AND s.oid IN (SELECT subid FROM pg_stat_subscription_stats s WHERE {WORKER_ERRORS} > 0)"
            ),
            "NOT NULL",
        ),
        _ => (String::new(), "NULL"),
    };
    format!(
        "SELECT d.datname FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
         WHERE subname = '{UPGRADE_OBJECT_NAME}' AND subenabled {error_condition} AND NOT EXISTS (SELECT FROM pg_stat_subscription w \
         JOIN pg_stat_activity a USING (pid) WHERE w.subid = s.oid AND w.relid IS {relid_test} \
         AND a.backend_start < now() - interval '2 s') LIMIT 1"
    )
}

/// An error of an apply or copy worker, from the server log.
struct WorkerError {
    /// The table that the error or its context names, if any.
    table: Option<String>,
    detail: String,
}

/// Returns the last error of a worker, unless the log shows that the copy has succeeded since.
fn last_worker_error(log: &str) -> Option<WorkerError> {
    // Read the log backward, so that an error's context lines and the worker's exit are seen before the error itself.
    let (mut table, mut has_exited) = (None, false);
    let mut copied_tables = Vec::new();
    for line in log.lines().rev() {
        copied_tables.extend(between(line, ", table \"", "\" has finished"));
        table = failing_table(line).or(table);
        has_exited |= line.contains("\"logical replication") && line.contains("exit code 1");
        let Some(message) = error_message(line) else {
            continue;
        };
        // An error about a table counts unless that table was copied later. Any other error counts only if a
        // replication worker exited after it, and no table was copied since.
        let is_current = match &table {
            Some(table) => !copied_tables.contains(table),
            None => has_exited && copied_tables.is_empty(),
        };
        if is_current {
            let detail = message.to_owned();
            return Some(WorkerError { table, detail });
        }
        // This error is unrelated or resolved, so continue with the one before it.
        (table, has_exited) = (None, false);
    }
    None
}

/// Returns the table that a line of an error report names.
fn failing_table(line: &str) -> Option<String> {
    between(line, "target relation \"", "\"")
        .or_else(|| between(line, "COPY ", ", line "))
        .or_else(|| between(line, "row-level security enabled: \"", "\""))
}

/// Returns the message of an `ERROR` or `FATAL` line. It is cut before any quoted value, which may be row data.
fn error_message(line: &str) -> Option<&str> {
    let (_, message) = line
        .split_once("ERROR:  ")
        .or_else(|| line.split_once("FATAL:  "))?;
    Some(message.split(": \"").next().unwrap_or(message).trim())
}

/// Returns the text of `line` between two markers.
fn between(line: &str, before: &str, after: &str) -> Option<String> {
    let (_, rest) = line.split_once(before)?;
    Some(rest.split_once(after)?.0.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_worker_error_is_found_without_row_values() {
        let apply = "[7] ERROR:  duplicate key value violates unique constraint \"a_pkey\"\n\
            [7] DETAIL:  Key (id)=(1) already exists.\n\
            [7] CONTEXT:  processing remote data during \"INSERT\" for replication target relation \"public.a\" in transaction 7\n";
        let copy = "[8] ERROR:  invalid input syntax for type integer: \"secret\"\n\
            [8] CONTEXT:  PL/pgSQL function f() line 1\n\tCOPY b, line 3: \"secret\"\n";
        let unrelated = "[9] ERROR:  relation \"x\" does not exist\n[9] STATEMENT:  SELECT * FROM x\n";
        let finished = "[10] LOG:  worker for subscription \"s\", table \"b\" has finished\n";
        let lost = "[11] ERROR:  could not start WAL streaming\n\
            [1] LOG:  background worker \"logical replication worker\" (PID 11) exited with exit code 1\n";
        for (log, expected) in [
            (
                [copy, apply, unrelated].concat(),
                Some("public.a: duplicate key value violates unique constraint \"a_pkey\""),
            ),
            (
                [apply, copy].concat(),
                Some("b: invalid input syntax for type integer"),
            ),
            (
                [lost, unrelated].concat(),
                Some(": could not start WAL streaming"),
            ),
            (
                lost.replace("ERROR", "FATAL"),
                Some(": could not start WAL streaming"),
            ),
            ([copy, lost, finished].concat(), None),
            (unrelated.to_owned(), None),
        ] {
            let found = last_worker_error(&log)
                .map(|WorkerError { table, detail }| format!("{}: {detail}", table.unwrap_or_default()));
            assert_eq!(found.as_deref(), expected, "{log}");
        }
    }
}
