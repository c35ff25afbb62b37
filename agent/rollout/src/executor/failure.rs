//! Decides what follows a failed action of a rollout (a multi-step schema change).
//!
//! | Failure | While executing a step | In any other action |
//! |---|---|---|
//! | `Rejected` by the server | Revert the statement's earlier steps, and wait for an operator | Retry |
//! | `Blocked` by other sessions' locks | Wait for an operator | Retry |
//! | `Indeterminate` outcome | Retry | Retry |
//! | `Canceled` by a pause or an abort | Continue with the new phase | Continue with the new phase |

use super::{LaterSteps, record_verified_steps};
use crate::job::{Job, StepFailure};
use crate::{cleanup, ledger};
use agent_core::cluster::{RolloutCommand, StepError};
use agent_core::rollout::RolloutAction;
use agent_runner::Then;
use std::time::Duration;

/// After this delay, this node will have applied the rollout's new phase.
const PHASE_CHANGE_DELAY: Duration = Duration::from_millis(300);

/// The step at which the rollout stops, and why.
struct FailedStep {
    step: u32,
    failure: StepFailure,
}

/// Handles the failure of `action`. An error makes the runner retry it.
pub(super) async fn handle_failure(
    job: &Job,
    action: RolloutAction,
    failure: StepFailure,
) -> Result<Then, StepError> {
    match action {
        RolloutAction::Execute(step) => handle_failed_step(job, step, failure).await?,
        _ => retry_unless_canceled(job, failure)?,
    }
    Ok(Then::RepeatAfter(PHASE_CHANGE_DELAY))
}

async fn handle_failed_step(job: &Job, step: u32, failure: StepFailure) -> Result<(), StepError> {
    // First revert what a rejected statement has done so far. That can move the failure to an earlier step.
    let FailedStep { step, failure } = match failure {
        StepFailure::Rejected(reason) => revert_rejected_statement(job, step, reason).await,
        failure => FailedStep { step, failure },
    };
    match failure {
        StepFailure::Rejected(reason) | StepFailure::Blocked(reason) => {
            record_failure(job, step, reason).await
        }
        failure => retry_unless_canceled(job, failure),
    }
}

/// Records the step as failed, so that the rollout waits for an operator.
async fn record_failure(job: &Job, step: u32, reason: String) -> Result<(), StepError> {
    tracing::warn!(rollout = %job.rollout.id, step, why = reason, "rollout step failed");
    job.update_status(|status| *status = Default::default());
    let failed = RolloutCommand::Failed {
        id: job.rollout.id.clone(),
        step,
        epoch: job.epoch,
        why: reason,
        begun: may_have_effect(job, step).await,
    };
    job.propose(failed).await.map_err(StepError::retry)
}

fn retry_unless_canceled(job: &Job, failure: StepFailure) -> Result<(), StepError> {
    match failure {
        StepFailure::Canceled => {
            job.update_status(|status| *status = Default::default());
            Ok(())
        }
        StepFailure::Rejected(reason) | StepFailure::Blocked(reason) | StepFailure::Indeterminate(reason) => {
            job.update_status(|status| status.detail.clone_from(&reason));
            Err(StepError::retry(reason))
        }
    }
}

/// Reverts the earlier steps of a rejected statement before the failure is reported. If the statement had not been
/// split into steps, it would have left nothing behind.
async fn revert_rejected_statement(job: &Job, step: u32, reason: String) -> FailedStep {
    let failure = match cleanup::revert_statement(job, step).await {
        // There was nothing to revert.
        Ok(None) => StepFailure::Rejected(reason),
        // Move the replicated progress back.
        Ok(Some(first_step)) => match record_verified_steps(job, first_step, LaterSteps::Reverted).await {
            Ok(()) => {
                let failure = StepFailure::Rejected(format!("{reason}; the statement was fully reverted"));
                return FailedStep {
                    step: first_step,
                    failure,
                };
            }
            Err(failure) => StepFailure::Indeterminate(failure.to_string()),
        },
        Err(StepFailure::Rejected(revert_error)) => StepFailure::Rejected(format!(
            "{reason}; earlier steps of the statement remain in effect because they could not be reverted: {revert_error}"
        )),
        Err(other) => other,
    };
    FailedStep { step, failure }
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
