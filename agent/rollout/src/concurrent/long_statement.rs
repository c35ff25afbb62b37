//! Runs a long statement of a rollout (a multi-step schema change), such as `CREATE INDEX CONCURRENTLY`, in the session
//! `worker`. Meanwhile, the session `agent` reports its progress, and cancels it if the rollout is aborted.

use crate::job::{Job, StepFailure};
use crate::lock_monitor;
use crate::sql::Db;
use agent_ports::SqlError;
use pg_client::{Row, RowError};
use std::time::Duration;

/// How often to report a statement's progress and check for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for a canceled statement to return.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a statement did not complete.
pub(super) enum Interruption {
    Error(SqlError),
    Canceled,
}

/// Runs a long statement, reports its progress, and cancels it if the rollout is aborted. Also returns the longest
/// observed wait of another session, in milliseconds.
pub(super) async fn run_monitored(
    job: &Job,
    worker: &Db,
    agent: &Db,
    sql: &str,
) -> (Result<(), Interruption>, u64) {
    lock_monitor::measure_stall(agent, worker.pid, run_until_aborted(job, worker, agent, sql)).await
}

async fn run_until_aborted(job: &Job, worker: &Db, agent: &Db, sql: &str) -> Result<(), Interruption> {
    let statement = worker.run(sql);
    tokio::pin!(statement);
    loop {
        tokio::select! {
            biased;
            result = &mut statement => return result.map(drop).map_err(Interruption::Error),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        match job.ensure_not_aborted() {
            Ok(()) => report_progress(job, agent, worker.pid).await,
            Err(StepFailure::Canceled) => {
                let cancel = format!("SELECT pg_cancel_backend({})", worker.pid);
                if let Err(error) = agent.rows(&cancel).await {
                    return Err(Interruption::Error(error));
                }
                // If the statement does not return, its session is terminated before the next attempt.
                let _ = tokio::time::timeout(CANCEL_TIMEOUT, &mut statement).await;
                return Err(Interruption::Canceled);
            }
            Err(
                StepFailure::Indeterminate(message)
                | StepFailure::Rejected(message)
                | StepFailure::Blocked(message),
            ) => {
                return Err(Interruption::Error(SqlError { code: None, message }));
            }
        }
    }
}

/// Shows the progress of an index build in the status. It is only informational, so errors are ignored.
async fn report_progress(job: &Job, agent: &Db, pid: i32) {
    let sql = format!(
        "SELECT p.phase, p.lockers_done, p.lockers_total, p.blocks_done, p.blocks_total, \
         (SELECT a.application_name || ' (pid ' || a.pid || ', transaction of ' || \
         round(extract(epoch FROM clock_timestamp() - a.xact_start)) || ' s)' FROM pg_stat_activity a \
         WHERE a.pid = p.current_locker_pid) AS awaited_session \
         FROM pg_stat_progress_create_index p WHERE p.pid = {pid}"
    );
    if let Ok(Some(row)) = agent.optional_row(&sql).await
        && let Ok(detail) = describe_progress(&row)
    {
        job.update_status(|status| status.detail = detail);
    }
}

fn describe_progress(row: &Row) -> Result<String, RowError> {
    let mut detail: String = row.get("phase")?;
    let blocks_total: u64 = row.get("blocks_total")?;
    if blocks_total > 0 {
        let blocks_done: u64 = row.get("blocks_done")?;
        detail.push_str(&format!(", {blocks_done} of {blocks_total} blocks"));
    }
    if let Some(session) = row.get::<Option<String>>("awaited_session")? {
        let lockers_done: u64 = row.get("lockers_done")?;
        let lockers_total: u64 = row.get("lockers_total")?;
        detail.push_str(&format!(
            ", {lockers_done}/{lockers_total} transactions, currently waiting for {session}"
        ));
    }
    Ok(detail)
}
