//! Derives a rollout's next action from the replicated state.

use crate::cluster::{ClusterState, RolloutPhase};
use crate::ids::{Epoch, NodeId};

/// The executor's next action. The numbers are step indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Move {
    /// Wait until the state changes.
    Rest,
    /// Check that this epoch's primary has the progress rows of all completed steps.
    Verify,
    /// Record in the replicated state that the step is about to start.
    Intend(u32),
    /// Determine how far the step has progressed, and execute the rest.
    Carry(u32),
    /// All steps are done: compute the schema fingerprint and record the completion.
    Finish,
    /// Remove any leftovers of a step that was started but not completed.
    CleanUp(u32),
    /// Revert the step.
    Undo(u32),
    /// Record that the abort is complete.
    EndAbort,
}

/// Returns the next action for node `me`. `writable` is the epoch in which this node's server currently accepts writes.
#[must_use]
pub fn next_move(state: &ClusterState, me: NodeId, writable: Option<Epoch>) -> Move {
    let Some(rollout) = &state.rollouts.current else {
        return Move::Rest;
    };
    let holds = state.holder == Some(me) && writable == Some(state.epoch);
    // A server that is about to be shut down should not be given work.
    if !holds || state.switchover.is_some() {
        return Move::Rest;
    }
    if rollout.phase == RolloutPhase::Aborted {
        return Move::Rest;
    }
    if rollout.verified != state.epoch {
        return Move::Verify;
    }
    let next = rollout.next();
    match rollout.phase {
        RolloutPhase::Paused | RolloutPhase::Failed | RolloutPhase::Done | RolloutPhase::Aborted => {
            Move::Rest
        }
        RolloutPhase::Running if rollout.next_step().is_none() => Move::Finish,
        RolloutPhase::Running => match rollout.intent {
            Some(intent) if intent.step == next && intent.epoch == state.epoch && intent.node == me => {
                Move::Carry(next)
            }
            _ => Move::Intend(next),
        },
        RolloutPhase::Aborting { .. } if rollout.intent.is_some() => Move::CleanUp(next),
        RolloutPhase::Aborting { undo: true } if next > 0 => Move::Undo(next - 1),
        RolloutPhase::Aborting { .. } => Move::EndAbort,
    }
}
