//! Drives the current rollout (a multi-step schema change) on the primary. `next_move` decides the next *move*, a
//! single `RolloutAction`, from the Raft-replicated cluster state, and this module executes it.
//!
//! The *ledger* is the table in the database that records which steps have taken effect. After each change of primary,
//! which starts a new *epoch*, the replicated progress is *verified* against the ledger, because the new primary's
//! database is what counts.

mod failure;
mod step;

use crate::job::{Job, StepFailure};
use crate::{Rollouts, cleanup, fingerprint, ledger, stored_statements};
use agent_core::cluster::{
    ClusterState, ProcedureKey, ProcedureKind, RolloutCommand, RolloutPhase, StepError,
};
use agent_core::ids::Epoch;
use agent_core::rollout::{RolloutAction, next_move};
use agent_runner::{Claim, DEADLINE, Executor, Next, Runner, Then};
use failure::handle_failure;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use step::execute_and_record_step;
use tokio::sync::watch;

impl Rollouts {
    /// Executes rollouts while this node is the primary, until `stop` is set or Raft has stopped.
    pub async fn run(self: Arc<Self>, stop: watch::Receiver<bool>) {
        let runner = Runner {
            executor: &MoveExecutor { rollouts: &self },
            consensus: self.consensus.as_ref(),
            meters: &self.meters,
        };
        runner.run_until(stop).await;
    }
}

/// Adapts rollouts to `Runner`, the generic loop that executes and retries the steps of long operations.
struct MoveExecutor<'a> {
    rollouts: &'a Arc<Rollouts>,
}

impl MoveExecutor<'_> {
    /// Releases the advisory locks that keep a migration tool from running concurrently, unless this node is executing
    /// a rollout.
    fn release_unneeded_tool_lock(&self, state: &ClusterState) {
        let current = state.rollouts.current.as_ref();
        let is_running = current.is_some_and(|rollout| rollout.phase == RolloutPhase::Running);
        if !is_running || (self.rollouts.writable_epoch)().is_none() {
            self.rollouts.tool_lock.release();
        }
    }
}

impl Executor for MoveExecutor<'_> {
    type Step = (Epoch, RolloutAction);

    fn next(&self, state: &ClusterState) -> Next<Self::Step> {
        self.release_unneeded_tool_lock(state);
        // There is nothing to do without a rollout, or on a witness, which has no PostgreSQL server.
        let (Some(rollout), Some(_)) = (&state.rollouts.current, &self.rollouts.server) else {
            return Next::Idle;
        };
        // A finished rollout still needs attention until it has been verified in the current epoch.
        let settled = match rollout.phase {
            RolloutPhase::Done => rollout.verified == state.epoch,
            phase => phase.has_ended(),
        };
        // `writable_epoch` returns the epoch in which this node may write, if it is the primary. No move may be
        // possible yet although the rollout is not settled. With `Next::Poll`, the runner then asks again later.
        match next_move(
            state,
            self.rollouts.consensus.node_id(),
            (self.rollouts.writable_epoch)(),
        ) {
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
            let (Some(rollout), Some(server)) =
                (state.rollouts.current.clone(), self.rollouts.server.clone())
            else {
                return Ok(Then::Done);
            };
            let job = Job {
                service: Arc::clone(self.rollouts),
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
