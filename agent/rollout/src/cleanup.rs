//! Aborting: what was begun is removed, or found to be done; and what was done is taken back, last first.

use super::job::{Job, Stop};
use super::ledger;
use super::look;
use super::{concurrent, transaction};
use agent_core::cluster::{RolloutAct, StepClass, StepReport};

/// Removes what the step that was begun may have left; if it is found to be done, or can only be brought to its end, it is done.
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

/// Takes back what was done of a statement whose step `refused` the server has refused: as one statement it would have changed
/// nothing. Returns the number of its first step; `None` where it has no parts, or one of them cannot be taken back.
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
    // Else it would go on where it was, in what is made anew then.
    let agent = job.agent().await?;
    agent.rows(&ledger::forget(job, refused)).await?;
    Ok(Some(first))
}

/// Takes the effect of a step back, and says so.
pub(super) async fn undo(job: &Job, number: u32) -> Result<(), Stop> {
    take_back(job, number).await?;
    job.propose(RolloutAct::Undone {
        id: job.rollout.id.clone(),
        step: number,
        epoch: job.epoch,
    })
    .await
}

/// Takes the effect of a step back. Its row goes in the same transaction, or behind it.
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
