//! Aborts and undoes rollouts (multi-step schema changes). An interrupted step is cleaned up or found to be complete.
//! Completed steps are reverted in reverse order.
//!
//! The *ledger* is the table in the database that records the progress of each step. `number` is a step's index in the
//! plan. `worker` is the session that runs a step's SQL, and `agent` is the agent's monitoring session.

use super::job::{Job, StepFailure};
use super::ledger;
use super::lock_monitor;
use super::{concurrent, transaction};
use agent_core::cluster::{RolloutCommand, StepClass, StepReport};

/// Removes the leftovers of an interrupted step. If the step has already taken effect, or can only be completed, it is
/// recorded as done instead.
pub(super) async fn clean_up(job: &Job, number: u32) -> Result<(), StepFailure> {
    let mut agent = job.agent_session().await?;
    job.terminate_stale_sessions(&agent).await?;
    ledger::prepare(&agent, job.server.as_ref(), &job.rollout.plan.database).await?;
    let step = job.step(number)?;
    let mut remaining_changes = String::new();
    if let Some(entry) = ledger::entry(&agent, job, number).await? {
        let worker = job.worker_session(step).await?;
        worker.rows(super::sql::DISABLE_TIMEOUTS).await?;
        if entry.complete || concurrent::settle_aborted_step(job, &worker, &agent, step).await? {
            worker.rows(&ledger::mark_complete_sql(job, number)).await?;
            ledger::confirm(&mut agent, job, number).await?;
            let report = StepReport {
                rows: entry.rows,
                note: "completed before the rollout was aborted".to_owned(),
                ..job.new_report()
            };
            return job.record_done(number, report).await;
        }
        if entry.rows > 0 && !step.can_be_undone() {
            remaining_changes = format!(
                "{} rows updated by step {} stay changed; exclude them before you apply the statement again",
                entry.rows,
                number + 1
            );
        }
        worker.rows(&ledger::delete_sql(job, number)).await?;
    }
    job.propose(RolloutCommand::Cleaned {
        id: job.rollout.id.clone(),
        step: number,
        epoch: job.epoch,
        left: remaining_changes,
    })
    .await
}

/// Reverts the earlier steps of a statement after the server rejected its step `rejected_step`. If the statement had
/// not been split into steps, its failure would have changed nothing.
///
/// Returns the number of the statement's first step, or `None` if there are no earlier steps. Fails if one of them
/// cannot be undone.
pub(super) async fn revert_statement(job: &Job, rejected_step: u32) -> Result<Option<u32>, StepFailure> {
    // One statement can be planned as several steps. `parts_before` counts those that precede this one.
    let first = rejected_step.saturating_sub(job.step(rejected_step)?.parts_before);
    if first == rejected_step {
        return Ok(None);
    }
    for number in first..rejected_step {
        if !job.step(number)?.can_be_undone() {
            return Err(StepFailure::Rejected(format!(
                "step {} cannot be undone",
                number + 1
            )));
        }
    }
    for number in (first..rejected_step).rev() {
        revert_step(job, number).await?;
    }
    // Delete the rejected step's progress too. Otherwise a retry would resume at the old position, although it
    // recreates the objects.
    let agent = job.agent_session().await?;
    agent.rows(&ledger::delete_sql(job, rejected_step)).await?;
    Ok(Some(first))
}

/// Reverts a step and records that in the replicated state.
pub(super) async fn undo(job: &Job, number: u32) -> Result<(), StepFailure> {
    revert_step(job, number).await?;
    job.propose(RolloutCommand::Undone {
        id: job.rollout.id.clone(),
        step: number,
        epoch: job.epoch,
    })
    .await
}

/// Reverts a step. Its ledger row is deleted in the same transaction or afterward.
async fn revert_step(job: &Job, number: u32) -> Result<(), StepFailure> {
    let agent = job.agent_session().await?;
    job.terminate_stale_sessions(&agent).await?;
    let step = job.step(number)?;
    job.update_status(|status| {
        status.step = number;
        status.activity = "undoing";
    });
    if let Some(entry) = ledger::entry(&agent, job, number).await? {
        let worker = job.worker_session(step).await?;
        match &step.class {
            // For an index, a position in the ledger marks that it existed before the rollout. It is therefore kept.
            StepClass::CreateIndex { .. } if entry.position.is_some() => {
                worker.rows(&ledger::delete_sql(job, number)).await?;
            }
            StepClass::CreateIndex { table, index, .. } => {
                worker.rows(super::sql::DISABLE_TIMEOUTS).await?;
                let find_index = format!(
                    "SELECT i.indexrelid::pg_catalog.regclass FROM pg_catalog.pg_index i \
                     JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid WHERE i.indrelid = {}::oid AND c.relname = \
                     (pg_catalog.parse_ident({}))[1]",
                    super::sql::regclass_sql(table),
                    super::sql::literal(index)
                );
                if let Some(name) = worker.optional_value::<String>(&find_index).await? {
                    let drop = format!("DROP INDEX CONCURRENTLY IF EXISTS {name}");
                    lock_monitor::measure_stall(&agent, worker.pid, worker.run(&drop))
                        .await
                        .0?;
                }
                worker.rows(&ledger::delete_sql(job, number)).await?;
            }
            _ => transaction::revert(job, number, step, &worker, &agent).await?,
        }
    }
    Ok(())
}
