//! Runs the step functions of procedures (long operations, such as a switchover or restore), and applies the rules that
//! they share: when work may start, deadlines, failure, and the recording of errors.
//!
//! A step function inspects the cluster and returns a `Step`. This module turns that into a `Decision` of the
//! coordinator, which runs on the Raft leader.

use super::step::{Start, Step, Wait};
use super::{Primary, Procedure, command};
use crate::Decision;
use crate::cluster::{ClusterAction, CoordinatorView};
use agent_core::cluster::{
    Command, ErrorTimes, ProcedureCommand, ProcedureRecord, RECORD_ERROR_EVERY, Retry, StepError,
};
use agent_core::ids::RequestId;
use agent_core::reason::Reason;
use agent_core::time::WallTime;
use std::time::Duration;

/// How long after its time a scheduled procedure may still start, in milliseconds.
pub(super) const START_WINDOW_MS: u64 = 10 * 60 * 1_000;

/// One pass over the procedures in progress. It keeps no state between passes, so any coordinator can continue them.
pub(in crate::cluster) struct ProcedureEvaluator<'a> {
    view: &'a CoordinatorView<'a>,
    primary: Primary<'a>,
    /// The checks that the waiting procedures are blocked on.
    reasons: Vec<Reason>,
    /// A pending update of a procedure's recorded error.
    error_update: Option<Command>,
}

impl<'a> ProcedureEvaluator<'a> {
    pub fn new(view: &'a CoordinatorView<'a>, primary: Primary<'a>) -> ProcedureEvaluator<'a> {
        ProcedureEvaluator {
            view,
            primary,
            reasons: Vec::new(),
            error_update: None,
        }
    }

    /// Returns the decision of the procedure that is changing or stopping the primary, if there is one.
    pub fn run_controlling(&mut self) -> Option<Decision<ClusterAction>> {
        self.run(Procedure::in_control(&self.view.state, self.primary)?)
    }

    /// Returns the first action of the other procedures. A waiting procedure does not delay the others.
    pub fn run_others(&mut self) -> Option<Decision<ClusterAction>> {
        Procedure::others(&self.view.state, self.primary).find_map(|procedure| {
            let decision = self.run(procedure)?;
            if decision.actions.is_empty() {
                self.reasons.extend(decision.reasons);
                return None;
            }
            Some(decision)
        })
    }

    /// Completes the coordinator's decision. Recording an error never delays another action.
    pub fn finish(self, mut decision: Decision<ClusterAction>) -> Decision<ClusterAction> {
        decision.reasons.extend(self.reasons);
        if decision.actions.is_empty() {
            decision
                .actions
                .extend(self.error_update.map(ClusterAction::Propose));
        }
        decision
    }

    fn run(&mut self, procedure: Procedure<'_>) -> Option<Decision<ClusterAction>> {
        let step = procedure.step(self.view, self.primary);
        self.execute(procedure, step)
    }

    fn execute(&mut self, procedure: Procedure<'_>, step: Step) -> Option<Decision<ClusterAction>> {
        match step {
            Step::Idle => {
                self.update_error(procedure, None, None);
                None
            }
            Step::Execute(decision) => Some(decision),
            Step::Start(start) => self.execute(procedure, self.start_if_allowed(procedure, start)),
            Step::Wait(wait) => Some(self.wait(procedure, wait)),
            Step::Fail(why) => Some(self.fail(procedure, why)),
        }
    }

    /// Decides whether new work may start now. Scheduled work fails once its window has passed, unless it continues a
    /// procedure that started in time and nothing holds it back.
    fn start_if_allowed(&self, procedure: Procedure<'_>, start: Start) -> Step {
        let now = self.view.wall;
        if start.due.is_some_and(|due| now < due) {
            return Step::Idle;
        }
        let hold_reason = self.hold_reason(procedure);
        let is_late = start
            .due
            .is_some_and(|due| now.0 > due.0.saturating_add(START_WINDOW_MS));
        if is_late && (hold_reason.is_some() || !start.continues) {
            // Name what held the work back: a pause or conflict, or else the error that its command was waiting on.
            let obstacle = hold_reason.or_else(|| Some(start.command.err()?.error?.message));
            let obstacle = obstacle.map(|why| format!(": {why}")).unwrap_or_default();
            return Step::Fail(format!("the scheduled time window has passed{obstacle}"));
        }
        match start.command {
            _ if hold_reason.is_some() => Step::Idle,
            Ok((rule, command)) => Step::propose(rule, command),
            Err(wait) => Step::Wait(wait),
        }
    }

    /// Returns the pause or the conflict that blocks new work, if any.
    fn hold_reason(&self, procedure: Procedure<'_>) -> Option<String> {
        let (state, key) = (&self.view.state, procedure.key()?);
        if state.pause.is_some() {
            Some("the cluster is paused".to_owned())
        } else if state.procedures.is_paused(key.kind, &RequestId(key.request)) {
            Some(format!("the {} is paused", key.kind.name()))
        } else {
            state
                .may_start(key.kind)
                .err()
                .map(|conflict| conflict.to_string())
        }
    }

    /// Fails the procedure if a node that it needs is lost or its time limit has passed. Otherwise updates its recorded
    /// error and returns the decision to wait.
    fn wait(&mut self, procedure: Procedure<'_>, wait: Wait) -> Decision<ClusterAction> {
        let view = self.view;
        let failure = failure_of(view, &wait);
        let mut decision = wait.decision;
        if let Some(why) = failure {
            let reasons = decision.reasons;
            return Decision {
                reasons,
                ..self.fail(procedure, why)
            };
        }
        self.update_error(procedure, wait.error, wait.deadline);
        if let Some((at, _)) = wait.limit.filter(|_| decision.wake_at.is_none()) {
            decision = decision.recheck_at(at, "end the procedure");
        }
        decision
    }

    /// Proposes the command that ends the procedure as failed. If only an operator may end it, records a fatal error
    /// instead.
    fn fail(&mut self, procedure: Procedure<'_>, why: String) -> Decision<ClusterAction> {
        let Some((rule, command)) = procedure.failure(why.clone(), self.view.wall) else {
            self.update_error(procedure, Some(StepError::fatal(why)), None);
            return Decision::idle("procedure-needs-operator");
        };
        Decision::execute(rule, ClusterAction::Propose(command))
    }

    /// Queues an update of the procedure's record to `error`, following the policy of [`Retry`]. `None` clears the
    /// recorded error. `deadline` is how long the error may last before it needs an operator. One pass queues at most
    /// one update.
    fn update_error(
        &mut self,
        procedure: Procedure<'_>,
        error: Option<StepError>,
        deadline: Option<Duration>,
    ) {
        let procedures = &self.view.state.procedures;
        let Some(record) = procedure.key().and_then(|key| procedures.find(&key)) else {
            return;
        };
        let now = self.view.wall;
        let error = match error {
            Some(error) if !is_due_for_recording(record, &error, now) => return,
            Some(error) => Some(recorded_form(record, &error, deadline, now)),
            None => None,
        };
        if error != record.error && self.error_update.is_none() {
            let key = record.key.clone();
            self.error_update = Some(command(ProcedureCommand::Report { key, error }, now));
        }
    }
}

/// Returns why `wait` must fail: a node that it needs is lost, or its time limit has passed.
fn failure_of(view: &CoordinatorView<'_>, wait: &Wait) -> Option<String> {
    if let Some(node) = wait.needs.iter().find(|node| view.is_lost(**node)) {
        return Some(format!("node \"{}\" stopped reporting", view.name(*node)));
    }
    let (expires_at, why) = wait.limit.as_ref()?;
    (view.now >= *expires_at).then(|| why.clone())
}

/// A recorded error is refreshed only periodically. A new one is not recorded while it may be brief and transient.
fn is_due_for_recording(record: &ProcedureRecord, error: &StepError, now: WallTime) -> bool {
    match recorded_error_times(record) {
        Some(times) => elapsed(times.latest, now) >= RECORD_ERROR_EVERY,
        None => Retry::after(error.class, elapsed(record.step_since, now), None).record,
    }
}

/// Returns `error` as it is stored: redacted, limited in size, and needing an operator once it has outlasted
/// `deadline`.
fn recorded_form(
    record: &ProcedureRecord,
    error: &StepError,
    deadline: Option<Duration>,
    now: WallTime,
) -> StepError {
    let failing_for = recorded_error_times(record).map_or(Duration::ZERO, |times| elapsed(times.first, now));
    let class = Retry::after(error.class, failing_for, deadline).class;
    let message = redact::status_message(&error.message);
    StepError { class, message }.bounded()
}

/// Returns when the recorded error first and last occurred, if there is one.
fn recorded_error_times(record: &ProcedureRecord) -> Option<ErrorTimes> {
    record.error.as_ref().and(record.error_times)
}

fn elapsed(since: WallTime, now: WallTime) -> Duration {
    Duration::from_millis(now.0.saturating_sub(since.0))
}
