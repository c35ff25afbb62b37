//! Drives the current rollout (a multi-step schema change) on the primary. `next_move` decides the next *move*, a
//! single `RolloutAction`, from the Raft-replicated cluster state, and this module executes it.
//!
//! The *ledger* is the table in the database that records which steps have taken effect. After each change of primary,
//! which starts a new *epoch*, the replicated progress is *verified* against the ledger, because the new primary's
//! database is what counts.

use super::job::{Job, StepFailure};
use super::sql::Db;
use super::statistics::Analyzed;
use super::step_status::StepStatus;
use super::{Rollouts, backfill, cleanup, concurrent, fingerprint, ledger, stored_statements, transaction};
use agent_core::cluster::{
    ClusterState, ProcedureKey, ProcedureKind, RolloutCommand, RolloutPhase, StepClass, StepError, StepReport,
};
use agent_core::ids::Epoch;
use agent_core::rollout::{RolloutAction, next_move};
use agent_runner::{Claim, DEADLINE, Executor, Next, Runner, Then};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

impl Rollouts {
    /// Executes rollouts while this node is the primary, until `stop` is set or Raft has stopped.
    pub async fn run(self: Arc<Self>, stop: watch::Receiver<bool>) {
        let runner = Runner {
            executor: &MoveExecutor(&self),
            consensus: self.consensus.as_ref(),
            meters: &self.meters,
        };
        runner.run_until(stop).await;
    }
}

/// Adapts rollouts to `Runner`, the generic loop that executes and retries the steps of long operations.
struct MoveExecutor<'a>(&'a Arc<Rollouts>);

impl MoveExecutor<'_> {
    /// Releases the advisory locks that keep a migration tool from running concurrently, unless this node is executing
    /// a rollout.
    fn release_unneeded_tool_lock(&self, state: &ClusterState) {
        let current = state.rollouts.current.as_ref();
        let is_running = current.is_some_and(|rollout| rollout.phase == RolloutPhase::Running);
        if !is_running || (self.0.writable_epoch)().is_none() {
            self.0.tool_lock.release();
        }
    }
}

impl Executor for MoveExecutor<'_> {
    type Step = (Epoch, RolloutAction);

    fn next(&self, state: &ClusterState) -> Next<Self::Step> {
        self.release_unneeded_tool_lock(state);
        // There is nothing to do without a rollout, or on a witness, which has no PostgreSQL server.
        let (Some(rollout), Some(_)) = (&state.rollouts.current, &self.0.server) else {
            return Next::Idle;
        };
        // A finished rollout still needs attention until it has been verified in the current epoch.
        let settled = match rollout.phase {
            RolloutPhase::Done => rollout.verified == state.epoch,
            phase => phase.has_ended(),
        };
        // `writable_epoch` returns the epoch in which this node may write, if it is the primary. No move may be
        // possible yet although the rollout is not settled. With `Next::Poll`, the runner then asks again later.
        match next_move(state, self.0.consensus.node_id(), (self.0.writable_epoch)()) {
            RolloutAction::Idle if settled => Next::Idle,
            RolloutAction::Idle => Next::Poll,
            action => Next::Run(Claim {
                key: ProcedureKey::new(ProcedureKind::Rollout, &rollout.id),
                step: (state.epoch, action),
                deadline: Some(DEADLINE),
                // A move must cancel its own statement, which would otherwise keep its locks.
                interruptible: false,
            }),
        }
    }

    fn execute<'a>(
        &'a self,
        state: &'a ClusterState,
        (epoch, action): Self::Step,
    ) -> BoxFuture<'a, Result<Then, StepError>> {
        Box::pin(async move {
            let (Some(rollout), Some(server)) = (state.rollouts.current.clone(), self.0.server.clone())
            else {
                return Ok(Then::Done);
            };
            let job = Job {
                service: Arc::clone(self.0),
                server,
                rollout,
                epoch,
            };
            match execute_move(&job, action).await {
                Ok(()) => Ok(Then::RepeatAfter(Duration::ZERO)),
                Err(failure) => handle_failure(&job, action, failure).await,
            }
        })
    }
}

async fn execute_move(job: &Job, action: RolloutAction) -> Result<(), StepFailure> {
    match action {
        RolloutAction::Idle => Ok(()),
        RolloutAction::Verify => verify_progress(job).await,
        RolloutAction::RecordIntent(step) => record_intent(job, step).await,
        RolloutAction::Execute(step) => execute_and_record_step(job, step).await,
        RolloutAction::Finish => finish(job).await,
        RolloutAction::CleanUp(step) => cleanup::clean_up(job, step).await,
        RolloutAction::Undo(step) => cleanup::undo(job, step).await,
        RolloutAction::FinishAbort => finish_abort(job).await,
    }
}

async fn verify_progress(job: &Job) -> Result<(), StepFailure> {
    job.update_status(|status| status.activity = "verifying");
    let steps_in_ledger = ledger::completed(&job.agent_session().await?, job).await?;
    let replicated_steps = job.rollout.next_index();
    // Verification can only lower the replicated progress, never raise it.
    record_verified_steps(job, steps_in_ledger.min(replicated_steps), LaterSteps::Lost).await
}

/// Announces in the replicated state that this node is about to execute the step.
async fn record_intent(job: &Job, step: u32) -> Result<(), StepFailure> {
    let command = RolloutCommand::RecordIntent {
        id: job.rollout.id.clone(),
        step,
        epoch: job.epoch,
        node: job.service.consensus.node_id(),
    };
    job.propose(command).await
}

async fn execute_and_record_step(job: &Job, step: u32) -> Result<(), StepFailure> {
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

async fn finish(job: &Job) -> Result<(), StepFailure> {
    let agent_session = job.agent_session().await?;
    stored_statements::remove(&agent_session, &job.rollout).await?;
    let fingerprint = fingerprint::compute(&agent_session).await?;
    let command = RolloutCommand::Finished {
        id: job.rollout.id.clone(),
        epoch: job.epoch,
        fingerprint,
    };
    job.propose(command).await
}

async fn finish_abort(job: &Job) -> Result<(), StepFailure> {
    // An abort must also end if the database is gone.
    if stored_statements::has_any(&job.rollout)
        && let Ok(agent_session) = job.agent_session().await
    {
        stored_statements::remove(&agent_session, &job.rollout).await?;
    }
    let done = units::counted(job.rollout.next_index(), "step");
    let mut message = format!("aborted by an operator; {done} still applied");
    let remaining_changes = &job.rollout.left;
    if !remaining_changes.is_empty() {
        message.push_str("; ");
        message.push_str(remaining_changes);
    }
    let command = RolloutCommand::Aborted {
        id: job.rollout.id.clone(),
        epoch: job.epoch,
        message,
    };
    job.propose(command).await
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

/// Why steps that the replicated state counts as done may be missing from the database.
#[derive(PartialEq, Eq)]
enum LaterSteps {
    /// An asynchronous failover lost them.
    Lost,
    /// They were reverted on purpose.
    Reverted,
}

/// Records in the replicated state how many steps are in effect in the database.
async fn record_verified_steps(
    job: &Job,
    completed_steps: u32,
    later: LaterSteps,
) -> Result<(), StepFailure> {
    let command = RolloutCommand::Verified {
        id: job.rollout.id.clone(),
        epoch: job.epoch,
        kept: completed_steps,
        reverted: later == LaterSteps::Reverted,
    };
    job.propose(command).await
}

/// Handles a failed action. A step that the server rejected (`Rejected`), or that could not get its locks in time
/// (`Blocked`), is recorded as failed, and the rollout then waits for an operator. `Canceled` means that an operator
/// has paused or aborted it. The runner retries other failures, such as an unknown outcome (`Indeterminate`).
async fn handle_failure(job: &Job, action: RolloutAction, failure: StepFailure) -> Result<Then, StepError> {
    // First revert what a rejected statement has done so far. That can move the failure to an earlier step.
    let (action, failure) = match (action, failure) {
        (RolloutAction::Execute(step), StepFailure::Rejected(reason)) => {
            revert_rejected_statement(job, step, reason).await
        }
        other => other,
    };
    match (action, failure) {
        (RolloutAction::Execute(step), StepFailure::Rejected(reason) | StepFailure::Blocked(reason)) => {
            tracing::warn!(rollout = %job.rollout.id, step, why = reason, "rollout step failed");
            job.update_status(|status| *status = Default::default());
            let failed = RolloutCommand::Failed {
                id: job.rollout.id.clone(),
                step,
                epoch: job.epoch,
                why: reason,
                begun: may_have_effect(job, step).await,
            };
            job.propose(failed).await.map_err(StepError::retry)?;
        }
        (_, StepFailure::Canceled) => job.update_status(|status| *status = Default::default()),
        (
            _,
            StepFailure::Rejected(reason) | StepFailure::Blocked(reason) | StepFailure::Indeterminate(reason),
        ) => {
            job.update_status(|status| status.detail.clone_from(&reason));
            return Err(StepError::retry(reason));
        }
    }
    // After this delay, this node will have applied the rollout's new phase.
    Ok(Then::RepeatAfter(Duration::from_millis(300)))
}

/// Reverts the earlier steps of a rejected statement before the failure is reported. If the statement had not been
/// split into steps, it would have left nothing behind. Returns the step at which the rollout stops, and the failure.
async fn revert_rejected_statement(job: &Job, step: u32, reason: String) -> (RolloutAction, StepFailure) {
    match cleanup::revert_statement(job, step).await {
        // There was nothing to revert.
        Ok(None) => (RolloutAction::Execute(step), StepFailure::Rejected(reason)),
        // Move the replicated progress back.
        Ok(Some(first_reverted_step)) => {
            match record_verified_steps(job, first_reverted_step, LaterSteps::Reverted).await {
                Ok(()) => {
                    let reason = format!("{reason}; the statement was fully reverted");
                    (
                        RolloutAction::Execute(first_reverted_step),
                        StepFailure::Rejected(reason),
                    )
                }
                Err(failure) => (
                    RolloutAction::Execute(step),
                    StepFailure::Indeterminate(failure.to_string()),
                ),
            }
        }
        Err(StepFailure::Rejected(revert_error)) => {
            let reason = format!(
                "{reason}; earlier steps of the statement remain in effect because they could not be reverted: {revert_error}"
            );
            (RolloutAction::Execute(step), StepFailure::Rejected(reason))
        }
        Err(other) => (RolloutAction::Execute(step), other),
    }
}

/// Returns whether a rejected step may have had a partial effect. If that cannot be determined, the answer is true.
async fn may_have_effect(job: &Job, step: u32) -> bool {
    match job.agent_session().await {
        Ok(agent_session) => ledger::may_have_effect(&agent_session, job, step)
            .await
            .unwrap_or(true),
        // For example, the database does not exist.
        Err(StepFailure::Rejected(_)) => false,
        Err(_) => true,
    }
}
