//! Executes the steps of a rollout (a multi-step schema change) that cannot run in a transaction, such as `CREATE INDEX
//! CONCURRENTLY`.
//!
//! These steps are monitored while they run and can leave objects behind if interrupted. Each attempt therefore first
//! inspects the system catalogs to see what remains to be done. Most block no other session, so they run without a lock
//! timeout (`RolloutStep::may_wait_for_locks`). `StepClass::Outside` is any other statement that must run outside a
//! transaction.
//!
//! `worker` is the session that runs the step, and `agent` is the agent's monitoring session. The *ledger* is the table
//! that records the progress of each step.

mod long_statement;
mod progress;

use crate::job::{Job, StepFailure};
use crate::lock_queue::LockQueue;
use crate::sql::Db;
use crate::step_state::{self, IndexState, index_state};
use crate::{ledger, lock_monitor};
use agent_core::cluster::{RolloutStep, StepClass, StepReport};
use agent_core::rollout::{SqlErrorClass, classify_sqlstate};
use agent_ports::SqlError;
use long_statement::{Interruption, run_monitored};
use progress::{PartialEffect, RemainingWork, missing_object_error, partial_effect, remaining_work};
use std::time::Instant;

/// Maximum number of attempts for a statement that fails with a deadlock.
const MAX_DEADLOCK_ATTEMPTS: u32 = 5;

/// Executes step `number` of the rollout. `started_earlier` is true if an earlier attempt recorded its start in the
/// ledger.
pub(super) async fn execute(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    agent: &Db,
    started_earlier: bool,
) -> Result<StepReport, StepFailure> {
    let worker = job.worker_session(step).await?;
    worker.rows(super::sql::DISABLE_TIMEOUTS).await?;
    let started = Instant::now();
    let mut report = job.new_report();
    // On the first attempt, the catalogs show the state from before the step. A missing object is then an error, and an
    // identical index is not this step's work.
    if !started_earlier {
        if let Some(why) = missing_object_error(&worker, step).await? {
            return Err(StepFailure::Rejected(why));
        }
        if matches!(index_state(&worker, &step.class).await?, IndexState::Done) {
            worker.rows(&ledger::mark_preexisting_sql(job, number)).await?;
            report.note = "the index already existed with the same definition".to_owned();
            return Ok(report);
        }
    }
    worker.rows(&ledger::mark_started_sql(job, number)).await?;
    let queue = LockQueue::new(job, agent, &worker, step).await?;
    let execution = Execution {
        job,
        number,
        step,
        worker: &worker,
        agent,
        queue,
    };
    execution.run_until_complete(&mut report).await?;
    worker.rows(&ledger::mark_complete_sql(job, number)).await?;
    report.took_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    Ok(report)
}

/// A step whose start is recorded in the ledger.
struct Execution<'a> {
    job: &'a Job,
    number: u32,
    step: &'a RolloutStep,
    worker: &'a Db,
    agent: &'a Db,
    queue: LockQueue<'a>,
}

impl Execution<'_> {
    /// Alternates between inspecting the catalogs and acting on them, until nothing remains. Retries go through the
    /// same loop.
    async fn run_until_complete(&self, report: &mut StepReport) -> Result<(), StepFailure> {
        // The progress of these classes cannot be detected, so they are done once the statement succeeds. For the
        // others, the next iteration confirms the result in the catalogs.
        let is_done_on_success = matches!(self.step.class, StepClass::Outside | StepClass::Reindex { .. });
        loop {
            self.job.ensure_not_aborted()?;
            let sql = match remaining_work(self.worker, self.step).await? {
                RemainingWork::Run(sql) => sql,
                RemainingWork::Remove(invalid_indexes) => {
                    drop_indexes(self.job, self.worker, self.agent, &invalid_indexes).await?;
                    continue;
                }
                RemainingWork::Nothing(note) => {
                    // The note applies only if this attempt has run no statement.
                    report.note = if report.tries == 0 { note } else { String::new() };
                    return Ok(());
                }
            };

            self.begin_try(report).await?;
            let (result, stall_ms) = run_monitored(self.job, self.worker, self.agent, &sql).await;
            report.stall_ms = report.stall_ms.max(stall_ms);
            match result {
                Ok(()) if is_done_on_success => return Ok(()),
                Ok(()) => {}
                Err(Interruption::Canceled) => return Err(StepFailure::Canceled),
                Err(Interruption::Error(error)) => self.handle_error(error, report.tries).await?,
            }
        }
    }

    /// Counts the next try. A step that would block other sessions first waits for a good moment, and gets a lock
    /// timeout.
    async fn begin_try(&self, report: &mut StepReport) -> Result<(), StepFailure> {
        if !self.step.may_wait_for_locks {
            let timeout = self.queue.wait_for_turn(report.tries).await?;
            self.worker.rows(&format!("SET lock_timeout = {timeout}")).await?;
        }
        report.tries += 1;
        let tries = report.tries;
        self.job.update_status(|status| {
            status.activity = "running";
            status.tries = tries;
        });
        Ok(())
    }

    /// Succeeds if the statement that failed with `error` should be tried again.
    async fn handle_error(&self, error: SqlError, tries: u32) -> Result<(), StepFailure> {
        match classify_sqlstate(error.code.as_deref()) {
            // The lock was not granted in time, so pause and retry.
            SqlErrorClass::LockUnavailable if !self.step.may_wait_for_locks => {
                self.queue.back_off(tries, &error.message).await
            }
            // Without a lock timeout, this is a deadlock. Retry a few times.
            SqlErrorClass::LockUnavailable if tries < MAX_DEADLOCK_ATTEMPTS => Ok(()),
            SqlErrorClass::ConnectionLost => Err(error.into()),
            SqlErrorClass::LockUnavailable | SqlErrorClass::Permanent => {
                clean_up_rejected_step(self.job, self.number, self.step, self.worker, self.agent).await?;
                Err(StepFailure::Rejected(error.message))
            }
        }
    }
}

/// Leaves no invalid index while the rollout waits for an operator. If the step had no effect, also removes the record
/// that it has started.
async fn clean_up_rejected_step(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    worker: &Db,
    agent: &Db,
) -> Result<(), StepFailure> {
    drop_leftover_indexes(job, worker, agent, step).await?;
    if partial_effect(worker, step).await?.is_none() {
        worker.rows(&ledger::delete_sql(job, number)).await?;
    }
    Ok(())
}

/// Cleans up or completes an aborted step so that nothing is left half done. Returns whether the step has taken effect.
pub(super) async fn settle_aborted_step(
    job: &Job,
    worker: &Db,
    agent: &Db,
    step: &RolloutStep,
) -> Result<bool, StepFailure> {
    drop_leftover_indexes(job, worker, agent, step).await?;
    let effect = partial_effect(worker, step).await?;
    if effect == Some(PartialEffect::MustComplete)
        && let RemainingWork::Run(sql) = remaining_work(worker, step).await?
    {
        job.update_status(|status| {
            status.activity = "cleaning-up";
            status.detail = format!("completing an operation that cannot be canceled: {sql}");
        });
        let (result, _stall_ms) = lock_monitor::measure_stall(agent, worker.pid, worker.run(&sql)).await;
        result?;
    }
    Ok(effect.is_some())
}

/// Drops the invalid indexes that an attempt left behind.
async fn drop_leftover_indexes(
    job: &Job,
    worker: &Db,
    agent: &Db,
    step: &RolloutStep,
) -> Result<(), StepFailure> {
    let invalid_indexes = match &step.class {
        StepClass::CreateIndex { .. } => match index_state(worker, &step.class).await {
            Ok(IndexState::Invalid(name)) => vec![name],
            _ => Vec::new(),
        },
        StepClass::Reindex { relation } => step_state::reindex_leftovers(worker, relation).await?,
        _ => Vec::new(),
    };
    drop_indexes(job, worker, agent, &invalid_indexes).await
}

async fn drop_indexes(
    job: &Job,
    worker: &Db,
    agent: &Db,
    invalid_indexes: &[String],
) -> Result<(), StepFailure> {
    for index in invalid_indexes {
        job.update_status(|status| {
            status.activity = "cleaning-up";
            status.detail.clone_from(index);
        });
        let drop = format!("DROP INDEX CONCURRENTLY IF EXISTS {index}");
        let (result, _stall_ms) = lock_monitor::run_index_statement(agent, worker, index, &drop).await;
        result?;
    }
    Ok(())
}
