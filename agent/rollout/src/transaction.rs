//! Executes and reverts the steps of a schema change that run as a single transaction.
//!
//! A step is retried with short lock timeouts, unless its `may_wait_for_locks` flag disables the timeout. Its
//! completion is recorded in the ledger (the progress table) in the same transaction.
//!
//! `number` is the step's index in the plan. `worker` is the session that runs the step, and `agent` is the agent's
//! monitoring session.

use super::job::{Job, StepFailure};
use super::ledger;
use super::lock_monitor;
use super::lock_queue::LockQueue;
use super::sql::Db;
use agent_core::cluster::{RolloutStep, StepReport};
use agent_core::rollout::{SqlErrorClass, classify_sqlstate, lock_timeout_ms, retry_delay_ms};
use std::time::{Duration, Instant};

/// Also removes the session state that survives a rollback, so that the next attempt starts like the first.
const ROLL_BACK_ATTEMPT: &str = "ROLLBACK; DEALLOCATE ALL; SELECT pg_catalog.pg_advisory_unlock_all()";

/// Runs the step until it commits, and reports how long it held its locks and blocked other sessions.
pub(super) async fn execute(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    agent: &Db,
) -> Result<StepReport, StepFailure> {
    let worker = job.worker_session(step).await?;
    let queue = LockQueue::new(job, agent, &worker, step).await?;
    let mut report = job.new_report();
    loop {
        job.ensure_running()?;
        let timeout = if step.may_wait_for_locks {
            0
        } else {
            queue.wait_for_turn(report.tries).await?
        };
        report.tries += 1;
        let tries = report.tries;
        job.update_status(|status| {
            status.activity = "running";
            status.tries = tries;
            status.detail.clear();
        });
        let started = Instant::now();
        let attempt = attempt(job, number, step, &worker, timeout);
        let (outcome, stall) = lock_monitor::measure_stall(agent, worker.pid, attempt).await;
        report.stall_ms = report.stall_ms.max(stall);
        let held_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        if !step.may_wait_for_locks {
            report.held_ms = report.held_ms.max(held_ms);
        }
        let stall_ms = report.stall_ms;
        job.update_status(|status| status.stall_ms = stall_ms);
        match outcome {
            Ok(()) => {
                report.took_ms = held_ms;
                return Ok(report);
            }
            Err(AttemptError::Locked(why)) => queue.back_off(report.tries, &why).await?,
            Err(AttemptError::Failed(failure)) => return Err(failure),
        }
    }
}

enum AttemptError {
    /// The attempt could not get its locks and was rolled back, so it can be repeated.
    Locked(String),
    Failed(StepFailure),
}

impl From<StepFailure> for AttemptError {
    fn from(failure: StepFailure) -> AttemptError {
        AttemptError::Failed(failure)
    }
}

/// Runs the step's transaction once. A `lock_timeout_ms` of zero disables the timeout.
async fn attempt(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    worker: &Db,
    lock_timeout_ms: u64,
) -> Result<(), AttemptError> {
    let set_timeout = format!("SET LOCAL lock_timeout = {lock_timeout_ms}");
    let begin = format!("BEGIN; {set_timeout}");
    worker.rows(&begin).await.map_err(StepFailure::from)?;
    for sql in &step.sql {
        // A statement can change the timeout, as `RESET ALL` does. The newline ends a trailing comment.
        if let Err(error) = worker.run(&format!("{sql}\n; {set_timeout}")).await {
            let error_class = classify_sqlstate(error.code.as_deref());
            if error_class != SqlErrorClass::ConnectionLost {
                worker.rows(ROLL_BACK_ATTEMPT).await.map_err(StepFailure::from)?;
            }
            return Err(match error_class {
                SqlErrorClass::LockUnavailable => AttemptError::Locked(error.message),
                SqlErrorClass::ConnectionLost | SqlErrorClass::Permanent => StepFailure::from(error).into(),
            });
        }
    }
    worker
        .rows(&ledger::mark_complete_sql(job, number))
        .await
        .map_err(StepFailure::from)?;
    // This is the last chance to keep the step from taking effect if this node is no longer the primary.
    job.ensure_still_primary()?;
    worker.run("COMMIT").await.map_err(StepFailure::from)?;
    Ok(())
}

/// Reverts a step, using short lock timeouts like the step itself.
pub(super) async fn revert(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    worker: &Db,
    agent: &Db,
) -> Result<(), StepFailure> {
    let mut tries = 0;
    loop {
        job.ensure_still_primary()?;
        let timeout = lock_timeout_ms(tries);
        let mut sql = format!("BEGIN; SET LOCAL lock_timeout = {timeout}; ");
        for undo in &step.undo {
            sql.push_str(undo);
            sql.push_str("; ");
        }
        sql.push_str(&ledger::delete_sql(job, number));
        sql.push_str("; COMMIT");
        let (outcome, _) = lock_monitor::measure_stall(agent, worker.pid, worker.run(&sql)).await;
        let Err(error) = outcome else { return Ok(()) };
        let error_class = classify_sqlstate(error.code.as_deref());
        if error_class != SqlErrorClass::ConnectionLost {
            worker.rows("ROLLBACK").await?;
        }
        if error_class != SqlErrorClass::LockUnavailable {
            return Err(error.into());
        }
        job.update_status(|status| status.detail = error.message);
        tokio::time::sleep(Duration::from_millis(retry_delay_ms(
            tries,
            rand::random_range(0..1000),
        )))
        .await;
        tries += 1;
    }
}
