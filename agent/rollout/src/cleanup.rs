//! Aborts and undoes rollouts. An interrupted step is cleaned up or found to be complete. Completed steps are reverted
//! in reverse order.

use super::job::{Job, Stop};
use super::ledger;
use super::look;
use super::{concurrent, transaction};
use agent_core::cluster::{RolloutAct, StepClass, StepReport};

/// Removes the leftovers of an interrupted step. If the step has already taken effect, or can only be completed, it is
/// recorded as done instead.
pub(super) async fn clean_up(job: &Job, number: u32) -> Result<(), Stop> {
    let mut agent = job.agent().await?;
    job.alone(&agent).await?;
    let role = job.server.rollout_role().unwrap_or_default().to_owned();
    ledger::prepare(&agent, &role).await?;
    let step = job.step(number)?;
    let mut left = String::new();
    if let Some(entry) = ledger::entry(&agent, job, number).await? {
        let worker = job.worker(step).await?;
        worker
            .rows("SET lock_timeout = 0; SET statement_timeout = 0")
            .await?;
        if entry.complete || concurrent::wind_up(job, &worker, &agent, step).await? {
            worker.rows(&ledger::mark(job, number)).await?;
            ledger::confirm(&mut agent, job, number).await?;
            let report = StepReport {
                epoch: job.epoch,
                rows: entry.rows,
                note: "completed before the rollout was aborted".to_owned(),
                ..StepReport::default()
            };
            return job.done(number, report).await;
        }
        if entry.rows > 0 && !step.can_be_undone() {
            left = format!(
                "{} rows updated by step {} stay changed; exclude them before you apply the statement again",
                entry.rows,
                number + 1
            );
        }
        worker.rows(&ledger::forget(job, number)).await?;
    }
    job.propose(RolloutAct::Cleaned {
        id: job.rollout.id.clone(),
        step: number,
        epoch: job.epoch,
        left,
    })
    .await
}

/// Reverts the earlier steps of a statement after the server rejected its step `refused`. Run unsplit, the failed
/// statement would have changed nothing.
///
/// Returns the number of the statement's first step, or `None` if there are no earlier steps. Fails if one of them
/// cannot be undone.
pub(super) async fn whole_statement(job: &Job, refused: u32) -> Result<Option<u32>, Stop> {
    let first = refused.saturating_sub(job.step(refused)?.parts_before);
    if first == refused {
        return Ok(None);
    }
    for number in first..refused {
        if !job.step(number)?.can_be_undone() {
            return Err(Stop::Refused(format!("step {} cannot be undone", number + 1)));
        }
    }
    for number in (first..refused).rev() {
        take_back(job, number).await?;
    }
    // Otherwise a retry would resume at the old position, although the objects are then recreated.
    let agent = job.agent().await?;
    agent.rows(&ledger::forget(job, refused)).await?;
    Ok(Some(first))
}

/// Reverts a step and records that in the replicated state.
pub(super) async fn undo(job: &Job, number: u32) -> Result<(), Stop> {
    take_back(job, number).await?;
    job.propose(RolloutAct::Undone {
        id: job.rollout.id.clone(),
        step: number,
        epoch: job.epoch,
    })
    .await
}

/// Reverts a step. Its ledger row is deleted in the same transaction or afterward.
async fn take_back(job: &Job, number: u32) -> Result<(), Stop> {
    let agent = job.agent().await?;
    job.alone(&agent).await?;
    let step = job.step(number)?;
    job.tell(|live| {
        live.step = number;
        live.doing = "undoing";
    });
    if let Some(entry) = ledger::entry(&agent, job, number).await? {
        let worker = job.worker(step).await?;
        match &step.class {
            StepClass::CreateIndex { .. } if entry.position.is_some() => {
                worker.rows(&ledger::forget(job, number)).await?;
            }
            StepClass::CreateIndex { table, index, .. } => {
                let sql = "SET lock_timeout = 0; SET statement_timeout = 0";
                worker.rows(sql).await?;
                let there = format!(
                    "SELECT i.indexrelid::pg_catalog.regclass::text FROM pg_catalog.pg_index i \
                     JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid WHERE i.indrelid = {}::oid AND c.relname = \
                     (pg_catalog.parse_ident({}))[1]",
                    super::sql::relation(table),
                    super::sql::literal(index)
                );
                if let Some(name) = worker.text(&there).await? {
                    let drop = format!("DROP INDEX CONCURRENTLY IF EXISTS {name}");
                    look::watched(&agent, worker.pid, worker.run(&drop)).await.0?;
                }
                worker.rows(&ledger::forget(job, number)).await?;
            }
            _ => transaction::take_back(job, number, step, &worker, &agent).await?,
        }
    }
    Ok(())
}
