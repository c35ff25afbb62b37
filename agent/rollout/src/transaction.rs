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
use super::lock_order::{LockOrder, WaitTimer};
use super::lock_queue::LockQueue;
use super::sql::Db;
use super::statistics::{Analyzed, LOCKED_RELATIONS};
use agent_core::cluster::{RolloutStep, StepReport};
use agent_core::rollout::{SqlErrorClass, classify_sqlstate, lock_timeout_ms, retry_delay_ms};
use pg_client::Rows;
use std::time::{Duration, Instant};

/// Also removes the session state that survives a rollback, so that the next attempt starts like the first.
const ROLL_BACK_ATTEMPT: &str = "ROLLBACK; DEALLOCATE ALL; SELECT pg_catalog.pg_advisory_unlock_all()";

/// The value of `lock_timeout` that disables it.
const NO_LOCK_TIMEOUT: u64 = 0;
const QUERY_CANCELED: &str = "57014";

/// Runs the step until it commits, and reports how long it held its locks and blocked other sessions.
pub(super) async fn execute(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    agent: &Db,
) -> Result<StepReport, StepFailure> {
    let worker = job.worker_session(step).await?;
    let queue = LockQueue::new(job, agent, &worker, step).await?;
    let (mut report, mut order) = (job.new_report(), LockOrder::default());
    let statements = super::stored_statements::load(agent, step).await?;
    loop {
        job.ensure_running()?;
        let timeout = if step.may_wait_for_locks {
            NO_LOCK_TIMEOUT
        } else {
            queue.wait_for_turn(report.tries).await?
        };
        begin_try(job, &mut report);
        let started = Instant::now();
        let timer = WaitTimer::default();
        let attempt = Attempt {
            job,
            number,
            worker: &worker,
            agent,
            timer: &timer,
            lock_timeout_ms: timeout,
        };
        let run = attempt.run_with_deadline(&mut order, &statements);
        let (outcome, stall) = lock_monitor::measure_stall(agent, worker.pid, run).await;
        let held_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        record_timing(job, step, &mut report, held_ms, stall);
        match outcome {
            Ok(analyzed) => {
                report.took_ms = held_ms;
                // Gather the planner statistics that the step has discarded.
                analyzed.rebuild(agent).await;
                return Ok(report);
            }
            Err(AttemptError::Locked(why)) => {
                // The next attempt first locks the table on which this one has failed.
                order.learn(&timer);
                queue.back_off(report.tries, &why).await?;
            }
            Err(AttemptError::Failed(failure)) => return Err(failure),
        }
    }
}

/// Counts the next attempt, and shows it in the status.
fn begin_try(job: &Job, report: &mut StepReport) {
    report.tries += 1;
    job.update_status(|status| {
        status.activity = "running";
        status.tries = report.tries;
        status.detail.clear();
    });
}

/// Records that an attempt ran for `held_ms`, and blocked another session for at most `stall_ms`.
fn record_timing(job: &Job, step: &RolloutStep, report: &mut StepReport, held_ms: u64, stall_ms: u64) {
    report.stall_ms = report.stall_ms.max(stall_ms);
    // A step that may wait for its locks blocks no other session by waiting, so its time does not count.
    if !step.may_wait_for_locks {
        report.held_ms = report.held_ms.max(held_ms);
    }
    job.update_status(|status| status.stall_ms = report.stall_ms);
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

/// One run of a step's transaction.
struct Attempt<'a> {
    job: &'a Job,
    number: u32,
    worker: &'a Db,
    agent: &'a Db,
    timer: &'a WaitTimer,
    /// Limits each lock wait, and also their sum, unless it is [`NO_LOCK_TIMEOUT`].
    lock_timeout_ms: u64,
}

impl Attempt<'_> {
    /// Runs the transaction while the timer limits the sum of its lock waits.
    async fn run_with_deadline(
        &self,
        order: &mut LockOrder,
        statements: &[String],
    ) -> Result<Analyzed, AttemptError> {
        let limit = Duration::from_millis(self.lock_timeout_ms);
        tokio::select! {
            outcome = self.run(order, statements) => outcome,
            never = self.timer.enforce(self.agent, self.worker.pid, limit) => match never {},
        }
    }

    /// Runs the transaction. Returns the columns that had planner statistics, which the step may have discarded.
    async fn run(&self, order: &mut LockOrder, statements: &[String]) -> Result<Analyzed, AttemptError> {
        let set_timeout = format!("SET LOCAL lock_timeout = {}", self.lock_timeout_ms);
        self.execute(&format!("BEGIN; {set_timeout}")).await?;
        self.lock_in_order(order).await?;
        for sql in statements {
            // A statement can change the timeout, as `RESET ALL` does. The newline ends a trailing comment.
            self.execute(&format!("{sql}\n; {set_timeout}")).await?;
        }
        let locked = self.execute(LOCKED_RELATIONS).await?;
        let locked = locked.values::<u32>().map_err(StepFailure::from)?;
        let analyzed = Analyzed::read(self.agent, &locked)
            .await
            .map_err(StepFailure::from)?;
        self.execute(&ledger::mark_complete_sql(self.job, self.number))
            .await?;
        // This is the last chance to keep the step from taking effect if this node is no longer the primary.
        self.job.ensure_still_primary()?;
        self.execute("COMMIT").await?;
        Ok(analyzed)
    }

    /// Takes the locks that earlier attempts could not get. If the server rejects a `LOCK` statement, the next attempt
    /// omits it.
    async fn lock_in_order(&self, order: &mut LockOrder) -> Result<(), AttemptError> {
        for lock in order.statements.clone() {
            match self.execute(&lock).await {
                Ok(_) => {}
                Err(AttemptError::Failed(StepFailure::Rejected(why))) => {
                    order.forget(lock);
                    return Err(AttemptError::Locked(why));
                }
                Err(other) => return Err(other),
            }
        }
        Ok(())
    }

    /// Rolls the attempt back if `sql` fails.
    async fn execute(&self, sql: &str) -> Result<Rows, AttemptError> {
        let error = match self.worker.run(sql).await {
            Ok(rows) => return Ok(rows),
            Err(error) => error,
        };
        let is_canceled_by_timer = self.timer.has_canceled() && error.code.as_deref() == Some(QUERY_CANCELED);
        let error_class = classify_sqlstate(error.code.as_deref());
        if error_class != SqlErrorClass::ConnectionLost || is_canceled_by_timer {
            self.worker
                .rows(ROLL_BACK_ATTEMPT)
                .await
                .map_err(StepFailure::from)?;
        }
        if is_canceled_by_timer {
            return Err(AttemptError::Locked(
                "canceling statement due to lock timeout".to_owned(),
            ));
        }
        Err(match error_class {
            SqlErrorClass::LockUnavailable => AttemptError::Locked(error.message),
            SqlErrorClass::ConnectionLost | SqlErrorClass::Permanent => StepFailure::from(error).into(),
        })
    }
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
