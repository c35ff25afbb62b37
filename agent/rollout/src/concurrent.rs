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

use super::job::{Job, StepFailure};
use super::ledger;
use super::lock_monitor;
use super::lock_queue::LockQueue;
use super::sql::Db;
use super::step_state::{self, IndexState, Removal, index_state};
use agent_core::cluster::{RolloutStep, StepClass, StepReport};
use agent_core::rollout::{SqlErrorClass, classify_sqlstate};
use agent_ports::SqlError;
use pg_client::{Row, RowError};
use std::time::{Duration, Instant};

/// How often to report a statement's progress and check for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of attempts for a statement that fails with a deadlock.
const MAX_DEADLOCK_ATTEMPTS: u32 = 5;
/// How long to wait for a canceled statement to return.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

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
    if !started_earlier && let Some(why) = missing_object_error(&worker, step).await? {
        return Err(StepFailure::Rejected(why));
    }
    if !started_earlier && matches!(index_state(&worker, &step.class).await?, IndexState::Done) {
        worker.rows(&ledger::mark_preexisting_sql(job, number)).await?;
        report.note = "the index already existed with the same definition".to_owned();
        return Ok(report);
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

/// The next action that a step needs.
enum RemainingWork {
    /// The step is complete. The note explains why, in case no statement had to run.
    Nothing(String),
    /// Drop these leftover indexes of an interrupted attempt, then check again.
    Remove(Vec<String>),
    /// Run this SQL.
    Run(String),
}

/// Inspects the system catalogs to decide what the step still has to do.
async fn remaining_work(worker: &Db, step: &RolloutStep) -> Result<RemainingWork, StepFailure> {
    let sql = step.sql.join("; ");
    Ok(match &step.class {
        StepClass::CreateIndex {
            table,
            if_exists: true,
            ..
        } if !step_state::exists(worker, table).await? => {
            RemainingWork::Nothing("the table was dropped concurrently".to_owned())
        }
        StepClass::CreateIndex { .. } => match index_state(worker, &step.class).await? {
            IndexState::Absent => RemainingWork::Run(sql),
            IndexState::Done => RemainingWork::Nothing("an earlier attempt built the index".to_owned()),
            IndexState::Invalid(name) => RemainingWork::Remove(vec![name]),
            IndexState::Conflicting(definition) => {
                return Err(StepFailure::Rejected(format!(
                    "a different index with this name already exists: {definition}; choose another name, or drop that index first"
                )));
            }
        },
        StepClass::DropIndex { index, .. } if step_state::exists(worker, index).await? => {
            RemainingWork::Run(sql)
        }
        StepClass::DropIndex { .. } => RemainingWork::Nothing("the index did not exist".to_owned()),
        StepClass::Reindex { relation } => match step_state::reindex_leftovers(worker, relation).await? {
            invalid_indexes if invalid_indexes.is_empty() => RemainingWork::Run(sql),
            invalid_indexes => RemainingWork::Remove(invalid_indexes),
        },
        StepClass::Detach { parent, child } => {
            match step_state::partition_removal(worker, parent, child).await? {
                Removal::Done => RemainingWork::Nothing("the partition was already detached".to_owned()),
                Removal::NotBegun => RemainingWork::Run(sql),
                Removal::Pending => {
                    RemainingWork::Run(format!("ALTER TABLE {parent} DETACH PARTITION {child} FINALIZE"))
                }
            }
        }
        StepClass::Outside | StepClass::Transaction | StepClass::Backfill { .. } => RemainingWork::Run(sql),
    })
}

/// Returns an error message if a step that has not started yet would remove an object that does not exist.
async fn missing_object_error(worker: &Db, step: &RolloutStep) -> Result<Option<String>, StepFailure> {
    Ok(match &step.class {
        StepClass::DropIndex {
            index,
            if_exists: false,
        } if !step_state::exists(worker, index).await? => Some(format!("index {index} does not exist")),
        StepClass::Detach { parent, child }
            if step_state::partition_removal(worker, parent, child).await? == Removal::Done =>
        {
            Some(format!("table {child} is not a partition of {parent}"))
        }
        _ => None,
    })
}

/// The reason why an interrupted step can no longer be reverted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PartialEffect {
    /// The step has taken effect.
    Done,
    /// The step left an index that no query uses, or a partition that only some queries see.
    MustComplete,
}

/// Returns how far a step got, after `drop_leftover_indexes` has run. `None` means that it had no effect.
async fn partial_effect(worker: &Db, step: &RolloutStep) -> Result<Option<PartialEffect>, StepFailure> {
    let effect_of = |removal: Removal| match removal {
        Removal::NotBegun => None,
        Removal::Pending => Some(PartialEffect::MustComplete),
        Removal::Done => Some(PartialEffect::Done),
    };
    Ok(match &step.class {
        StepClass::CreateIndex { .. } => match index_state(worker, &step.class).await {
            Ok(IndexState::Done) => Some(PartialEffect::Done),
            // The catalogs could not be read, so the effect is unknown.
            Err(stop @ StepFailure::Indeterminate(_)) => return Err(stop),
            // The index is absent, invalid or a different one, or the check was rejected.
            _ => None,
        },
        StepClass::DropIndex { index, .. } => effect_of(step_state::index_removal(worker, index).await?),
        StepClass::Detach { parent, child } => {
            effect_of(step_state::partition_removal(worker, parent, child).await?)
        }
        // The catalogs do not show how far a reindex or any other statement got.
        _ => None,
    })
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

/// The reason why a statement did not complete.
enum Interruption {
    Error(SqlError),
    Canceled,
}

/// Runs a long statement, reports its progress, and cancels it if the rollout is aborted. Also returns the longest
/// observed wait of another session, in milliseconds.
async fn run_monitored(job: &Job, worker: &Db, agent: &Db, sql: &str) -> (Result<(), Interruption>, u64) {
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
