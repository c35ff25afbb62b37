//! The loop that drives one kind of procedure, a long cluster operation whose progress is stored in the Raft-replicated
//! state.
//!
//! The loop asks the step function (`Executor::next`) for this node's next step. The answer is called a claim. The loop
//! executes the step, and repeats it after a delay for as long as the step function returns the same claim. Once it
//! returns anything else, the claim is lost, and a running step is interrupted if it allows that.
//!
//! Errors are stored in the procedure's replicated record, where an operator can see them. Tests can interrupt the
//! agent at the failpoints before and after each step.

use crate::{Claim, Executor, Meters, Next, Then};
use agent_core::cluster::{
    ClusterState, Command, ProcedureCommand, ProcedureKey, RECORD_ERROR_EVERY, Retry, StepError,
};
use agent_ports::wall_time::stamp;
use agent_ports::{Consensus, failpoint};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// How often the step function is called for inputs outside the replicated state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for recording an error. It is short, so that the next attempt is not delayed for long.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of one attempt counts toward the deadline. A long attempt has probably made progress.
const MAX_COUNTED_ATTEMPT_TIME: Duration = Duration::from_secs(10);

/// Runs one kind of procedure on this node.
pub struct Runner<'a, E> {
    pub executor: &'a E,
    pub consensus: &'a dyn Consensus,
    /// The progress measurements that running steps report, such as bytes copied.
    pub meters: &'a Meters,
}

/// The failed attempts at a step since its last success.
#[derive(Default)]
struct Failures {
    /// How long the step has been failing, for comparison with its deadline.
    duration: Duration,
    /// When the runner last tried to store an error in the procedure's record.
    recorded_at: Option<Instant>,
    /// The last error written to the agent's log.
    logged: Option<StepError>,
}

impl<E: Executor> Runner<'_, E> {
    /// Runs until `stop` is set or Raft has stopped.
    pub async fn run_until(&self, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            () = self.run() => {}
            _ = stop.wait_for(|stop| *stop) => {}
        }
    }

    /// Runs until Raft has stopped.
    pub async fn run(&self) {
        let mut states = self.consensus.watch();
        while states.has_changed().is_ok() {
            let state = states.borrow_and_update().clone();
            match self.executor.next(&state) {
                Next::Idle => drop(states.changed().await),
                Next::Poll => drop(timeout(POLL_INTERVAL, states.changed()).await),
                Next::Run(claim) => {
                    self.run_claim(&claim).await;
                    self.meters.clear(claim.key.kind);
                }
            }
        }
    }

    /// Repeats the step for as long as the step function returns it.
    async fn run_claim(&self, claim: &Claim<E::Step>) {
        let kind = claim.key.kind.name();
        let mut failures = Failures::default();
        loop {
            let state = self.consensus.state();
            if self.is_lost(claim, &state) {
                return;
            }
            failpoint::reach(&format!("{kind}-before-step"));
            let started = Instant::now();
            // Execute the step. `clear_error_later` runs alongside it and never finishes.
            let result = tokio::select! {
                biased;
                result = self.executor.execute(&state, claim.step) => result,
                never = self.clear_error_later(&claim.key) => match never {},
                () = self.wait_for_state(|state| self.is_lost(claim, state)), if claim.interruptible => {
                    tracing::info!(kind, step = ?claim.step, "procedure step interrupted");
                    return;
                }
            };
            failpoint::reach(&format!("{kind}-after-step"));
            // Choose the delay before the step is repeated. `None` waits until the claim is lost or an operator asks
            // for a retry.
            let delay = match result {
                Ok(then) => {
                    failures = Failures::default();
                    self.record(&claim.key, None).await;
                    match then {
                        Then::RepeatAfter(delay) => Some(delay),
                        Then::Done => None,
                    }
                }
                Err(_) if self.is_lost(claim, &self.consensus.state()) => return,
                Err(error) => {
                    failures.duration += started.elapsed().min(MAX_COUNTED_ATTEMPT_TIME);
                    self.handle_failure(claim, error, &mut failures).await
                }
            };
            // A lost claim or an operator's request for a retry starts the failure count over.
            if self.wait_before_next_attempt(claim, delay).await {
                failures = Failures::default();
            }
        }
    }

    /// Clears the recorded error after a delay: an attempt that is still running has probably passed the point of the
    /// last failure.
    async fn clear_error_later(&self, key: &ProcedureKey) -> ! {
        sleep(MAX_COUNTED_ATTEMPT_TIME).await;
        self.record(key, None).await;
        std::future::pending().await
    }

    /// Logs and records an error, and returns the delay before the next attempt. `None` waits for an operator.
    async fn handle_failure(
        &self,
        claim: &Claim<E::Step>,
        error: StepError,
        failures: &mut Failures,
    ) -> Option<Duration> {
        // The retry policy decides the error's class, which can escalate once the deadline has passed, whether the
        // error is worth recording (`retry.record`), and the delay before the next attempt (`retry.after`).
        let retry = Retry::after(error.class, failures.duration, claim.deadline);
        let error = StepError {
            class: retry.class,
            message: redact::status_message(&error.message),
        };
        let is_new_class = failures
            .logged
            .as_ref()
            .is_none_or(|last| last.class != error.class);
        if failures.logged.as_ref() != Some(&error) {
            let (kind, step) = (claim.key.kind.name(), claim.step);
            tracing::info!(kind, ?step, class = ?error.class, %error, "procedure step failed");
            failures.logged = Some(error.clone());
        }
        // Record an error of a new class immediately, and others at most once per `RECORD_ERROR_EVERY`.
        if retry.record
            && (is_new_class
                || failures
                    .recorded_at
                    .is_none_or(|at| at.elapsed() >= RECORD_ERROR_EVERY))
        {
            failures.recorded_at = Some(Instant::now());
            if !self.record(&claim.key, Some(error)).await {
                // An operator can only act on an error that is recorded.
                return Some(retry.after.unwrap_or(RECORD_ERROR_EVERY));
            }
        }
        // The delay counts toward the deadline too.
        failures.duration += retry.after.unwrap_or_default();
        retry.after
    }

    /// Stores `error` in the procedure's record, or clears the stored error if it is `None`. Returns false if that
    /// could not be committed.
    async fn record(&self, key: &ProcedureKey, error: Option<StepError>) -> bool {
        // There are no records while some agents are too old for them.
        if self
            .consensus
            .state()
            .procedures
            .find(key)
            .is_none_or(|record| record.error == error)
        {
            return true;
        }
        let report = Box::new(ProcedureCommand::Report {
            key: key.clone(),
            error,
        });
        let command = Command::Procedure {
            request: None,
            action: report,
            at: stamp(),
        };
        self.consensus.propose(command, RECORD_TIMEOUT).await.is_ok()
    }

    /// Waits for `delay`, or without a limit. Returns true early if the claim is lost or an operator asks for a retry.
    async fn wait_before_next_attempt(&self, claim: &Claim<E::Step>, delay: Option<Duration>) -> bool {
        let mut had_error = false;
        let interrupted = self.wait_for_state(|state| {
            let has_error = state
                .procedures
                .find(&claim.key)
                .is_some_and(|record| record.error.is_some());
            // An operator asks for a retry by clearing the recorded error.
            // So look for an error that was there at the previous check and is gone now.
            let retry_requested = std::mem::replace(&mut had_error, has_error) && !has_error;
            retry_requested || self.is_lost(claim, state)
        });
        timeout(delay.unwrap_or(Duration::MAX), interrupted).await.is_ok()
    }

    /// Returns whether the step function no longer returns `claim` for `state`.
    fn is_lost(&self, claim: &Claim<E::Step>, state: &ClusterState) -> bool {
        !matches!(self.executor.next(state), Next::Run(current) if current == *claim)
    }

    /// Returns once `condition` holds. It is checked at each state change, and at least every `POLL_INTERVAL`.
    async fn wait_for_state(&self, mut condition: impl FnMut(&ClusterState) -> bool) {
        let mut states = self.consensus.watch();
        loop {
            let state = states.borrow_and_update().clone();
            if condition(&state) {
                return;
            }
            // A closed channel returns immediately, so sleep to avoid spinning.
            if let Ok(Err(_closed)) = timeout(POLL_INTERVAL, states.changed()).await {
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}
