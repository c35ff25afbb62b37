//! Derives the next action of a rollout (a schema change in resumable steps) from the replicated state.
//!
//! The *executor*, a task of the primary's agent, performs the action. Each completed step has a *progress row* in the
//! database.

use crate::cluster::{ClusterState, RolloutPhase};
use crate::ids::{Epoch, NodeId};

/// The executor's next action. The numbers are step indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RolloutAction {
    /// Wait until the state changes.
    Idle,
    /// Check that the primary has the progress rows of all completed steps. A failover may have lost some.
    Verify,
    /// Record in the replicated state that the step is about to start.
    RecordIntent(u32),
    /// Determine how far the step has progressed, and execute the rest.
    Execute(u32),
    /// All steps are done: compute the schema fingerprint and record the completion.
    Finish,
    /// Remove any leftovers of a step that was started but not completed.
    CleanUp(u32),
    /// Revert the step.
    Undo(u32),
    /// Record that the abort is complete.
    FinishAbort,
}

/// Returns the next action for node `me`. `writable` is the epoch (term of a primary) in which this node's server
/// currently accepts writes, if it does.
#[must_use]
pub fn next_move(state: &ClusterState, me: NodeId, writable: Option<Epoch>) -> RolloutAction {
    let Some(rollout) = &state.rollouts.current else {
        return RolloutAction::Idle;
    };
    let is_writable_primary = state.holder == Some(me) && writable == Some(state.epoch);
    // A server that is about to be shut down should not be given work.
    if !is_writable_primary || state.switchover.is_some() {
        return RolloutAction::Idle;
    }
    if rollout.phase == RolloutPhase::Aborted {
        return RolloutAction::Idle;
    }
    // The progress rows are verified once in each epoch, because a new primary may lack some.
    if rollout.verified != state.epoch {
        return RolloutAction::Verify;
    }
    let next = rollout.next_index();
    match rollout.phase {
        RolloutPhase::Paused | RolloutPhase::Failed | RolloutPhase::Done | RolloutPhase::Aborted => {
            RolloutAction::Idle
        }
        RolloutPhase::Running if rollout.next_step().is_none() => RolloutAction::Finish,
        // The intent is the record that a step is about to start. It counts only for the node and epoch that wrote it.
        RolloutPhase::Running => match rollout.intent {
            Some(intent) if intent.step == next && intent.epoch == state.epoch && intent.node == me => {
                RolloutAction::Execute(next)
            }
            _ => RolloutAction::RecordIntent(next),
        },
        RolloutPhase::Aborting { .. } if rollout.intent.is_some() => RolloutAction::CleanUp(next),
        RolloutPhase::Aborting { undo: true } if next > 0 => RolloutAction::Undo(next - 1),
        RolloutPhase::Aborting { .. } => RolloutAction::FinishAbort,
    }
}
