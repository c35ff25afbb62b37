//! Executes one step of a rollout (a multi-step schema change), and records that it is done.
//!
//! Progress is stored twice: in the *ledger*, a table in the database, and then in the Raft-replicated state. The
//! ledger counts if they differ. `number` is the step's index in the plan.

use super::{LaterSteps, record_verified_steps};
use crate::job::{Job, StepFailure};
use crate::sql::Db;
use crate::statistics::Analyzed;
use crate::step_status::StepStatus;
use crate::{backfill, concurrent, ledger, transaction};
use agent_core::cluster::{StepClass, StepReport};

pub(super) async fn execute_and_record_step(job: &Job, step: u32) -> Result<(), StepFailure> {
    job.update_status(|status| {
        *status = StepStatus {
            step,
            activity: "running",
            ..Default::default()
        };
    });
    let mut agent_session = job.agent_session().await?;
    job.terminate_stale_sessions(&agent_session).await?;
    job.service.tool_lock.acquire(job).await?;
    let report = tokio::select! {
        report = execute_step(job, step, &agent_session) => report?,
        never = job.service.tool_lock.break_deadlocks() => match never {},
    };
    job.update_status(|status| status.activity = "committing");
    // Wait until the synchronous standbys have the step's effect, before it is reported as done.
    ledger::confirm(&mut agent_session, job, step).await?;
    tracing::info!(rollout = %job.rollout.id, step, took_ms = report.took_ms, "rollout step completed");
    job.record_done(step, report).await
}

/// Executes step `number`, unless the ledger shows that it is already complete.
async fn execute_step(job: &Job, number: u32, agent_session: &Db) -> Result<StepReport, StepFailure> {
    // The row of an earlier step shows that the ledger is ready.
    if number == 0 || ledger::completed(agent_session, job).await? == 0 {
        ledger::prepare(agent_session, job.server.as_ref(), &job.rollout.plan.database).await?;
    }
    let ledger_entry = ledger::entry(agent_session, job, number).await?;
    if let Some(entry) = ledger_entry.as_ref().filter(|entry| entry.complete) {
        return Ok(StepReport {
            rows: entry.rows,
            note: "already completed".to_owned(),
            ..job.new_report()
        });
    }
    let step = job.step(number)?;
    if step.parts_before > 0 {
        require_earlier_parts(job, number, agent_session).await?;
    }
    let started_earlier = ledger_entry.is_some();
    match &step.class {
        StepClass::Transaction => transaction::execute(job, number, step, agent_session).await,
        StepClass::Backfill { table, set, filter } => {
            let work = backfill::BackfillSpec { table, set, filter };
            backfill::execute(job, number, step, work, agent_session, ledger_entry).await
        }
        StepClass::CreateIndex { table, .. } => {
            let oid = job.worker_session(step).await?.relation_oid(table).await?;
            let report = concurrent::execute(job, number, step, agent_session, started_earlier).await?;
            // A new expression index has no planner statistics yet.
            let analyzed = Analyzed::read(agent_session, oid.as_slice()).await?;
            analyzed.rebuild(agent_session).await;
            Ok(report)
        }
        // The step cannot run in a transaction.
        _ => concurrent::execute(job, number, step, agent_session, started_earlier).await,
    }
}

/// Step `number` continues a statement that was split into several steps. If the ledger lacks the earlier ones, this
/// moves the replicated progress back and fails, so that they are repeated.
async fn require_earlier_parts(job: &Job, number: u32, agent_session: &Db) -> Result<(), StepFailure> {
    let completed_steps = ledger::completed(agent_session, job).await?;
    if completed_steps >= number {
        return Ok(());
    }
    record_verified_steps(job, completed_steps, LaterSteps::Reverted).await?;
    Err(StepFailure::Indeterminate(
        "repeating the earlier steps of this statement".to_owned(),
    ))
}
