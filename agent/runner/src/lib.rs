//! Executes the steps of *procedures*: long cluster operations, such as a password rotation or a schema change, whose
//! progress is stored in the Raft-replicated cluster state.
//!
//! Each kind of procedure implements `Executor`. That supplies the *step function*, which derives this node's next step
//! from the state, and the code of the steps. The `Runner` does the rest: it executes a step, retries it, enforces its
//! deadline, interrupts it, and records its errors.
//!
//! Invariants:
//!
//! * The replicated state alone decides the next step, so any agent can continue a procedure after a crash.
//! * A step is executed at least once, and must be safe to repeat.

mod meters;
mod runner;
#[cfg(test)]
mod tests;

pub use agent_core::cluster::STEP_DEADLINE as DEADLINE;
pub use meters::Meters;
pub use runner::Runner;

use agent_core::cluster::{ClusterState, ProcedureKey, StepError};
use futures::future::BoxFuture;
use std::time::Duration;

/// The steps of one kind of procedure that run on this node.
pub trait Executor: Send + Sync {
    /// Identifies a step. Two equal steps of a procedure are the same `Claim`. If a step must start over after a change
    /// of primary, include the epoch, which increases with each such change.
    type Step: Copy + Eq + Send + Sync + std::fmt::Debug;

    /// Returns this node's next action in `state`.
    fn next(&self, state: &ClusterState) -> Next<Self::Step>;

    /// Makes one attempt. `state` is one for which [`Executor::next`] returned `step`.
    fn execute<'a>(
        &'a self,
        state: &'a ClusterState,
        step: Self::Step,
    ) -> BoxFuture<'a, Result<Then, StepError>>;
}

/// The result of a step function.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next<S> {
    /// There is nothing to do until the replicated state changes.
    Idle,
    /// There is nothing to do yet. That can change without a new state, for example when the lease is acquired.
    Poll,
    /// This node must execute the given step.
    Run(Claim<S>),
}

/// A step that this node is responsible for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim<S> {
    pub key: ProcedureKey,
    pub step: S,
    /// How long the step may keep failing before it needs an operator; `None` if clients are waiting for it.
    pub deadline: Option<Duration>,
    /// Whether a running attempt is dropped when the step function stops returning this claim. If not, the step checks
    /// the state at its own safe points.
    pub interruptible: bool,
}

/// The action after a successful attempt, unless the step function returns another step first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Then {
    /// Execute the same step again after this delay.
    RepeatAfter(Duration),
    /// Wait until the step function returns another step, or an operator asks for a retry.
    Done,
}
