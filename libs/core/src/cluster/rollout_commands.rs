//! Applies the commands that change a rollout (a schema change in resumable steps).
//!
//! Operators start, pause, resume and abort a rollout. The other commands come from the *executor*, the task of the
//! primary's agent that runs the steps. It records its `intent` before each step, and the result afterward.
//! `rollout.done` lists the completed steps, so `next_index()` is the step to run next.
//!
//! The executor's commands carry the *epoch*, the numbered period in which its node is the primary (`holder`), so that
//! a former primary cannot change the rollout. A command that no longer fits the rollout's phase or next step is
//! rejected as a concurrent change.

use super::outcome::{Outcome, conflict};
use super::rollout::{MAX_PAST_ROLLOUTS, MESSAGE_MAX};
use super::{
    Applied, ClusterState, EventKind, PROCEDURE_LEVEL, ProcedureKind, Rejected, Rollout, RolloutCommand,
    RolloutPhase, RolloutPlan, StepIntent, StepReport,
};
use crate::ids::{Epoch, NodeId, RequestId};
use crate::time::WallTime;
use units::counted;

/// The phase that an operator's command leads to, with the message that explains it.
struct PhaseChange {
    phase: RolloutPhase,
    message: &'static str,
}

fn truncate_text(text: &str) -> String {
    text.chars().take(MESSAGE_MAX).collect()
}

impl ClusterState {
    /// Applies one rollout command. `request` becomes the ID of a new rollout.
    pub(super) fn change_rollout(
        &mut self,
        request: Option<&RequestId>,
        command: &RolloutCommand,
        at: WallTime,
    ) -> Outcome {
        match command {
            RolloutCommand::Start { plan } => self.start_rollout(request, plan, at),
            RolloutCommand::Pause { id } => self.change_rollout_phase(id, at, pause),
            RolloutCommand::Resume { id } => self.change_rollout_phase(id, at, resume),
            RolloutCommand::Abort { id, undo } => {
                self.change_rollout_phase(id, at, |rollout| abort(rollout, *undo))
            }
            // The remaining commands come from the executor.
            RolloutCommand::RecordIntent {
                id,
                step,
                epoch,
                node,
            } => {
                self.apply_executor_change(id, *epoch, |rollout| record_intent(rollout, *step, *epoch, *node))
            }
            RolloutCommand::Done {
                id,
                step,
                epoch,
                report,
            } => self.step_done(id, *step, *epoch, report),
            RolloutCommand::Failed {
                id,
                step,
                epoch,
                why,
                begun,
            } => self.step_failed(id, *step, *begun, *epoch, why, at),
            RolloutCommand::Verified {
                id,
                epoch,
                kept,
                reverted,
            } => self.record_verified_steps(id, *epoch, *kept, *reverted, at),
            RolloutCommand::Cleaned {
                id,
                step,
                epoch,
                left,
            } => self.apply_executor_change(id, *epoch, |rollout| record_cleanup(rollout, *step, left)),
            RolloutCommand::Undone { id, step, epoch } => {
                self.apply_executor_change(id, *epoch, |rollout| record_undo(rollout, *step))
            }
            RolloutCommand::Finished {
                id,
                epoch,
                fingerprint,
            } => self.end_rollout(
                id,
                *epoch,
                RolloutPhase::Done,
                "all steps completed",
                fingerprint,
                at,
            ),
            RolloutCommand::Aborted { id, epoch, message } => {
                self.end_rollout(id, *epoch, RolloutPhase::Aborted, message, "", at)
            }
        }
    }

    fn start_rollout(&mut self, request: Option<&RequestId>, plan: &RolloutPlan, at: WallTime) -> Outcome {
        let Some(request) = request else {
            return Err(conflict("no-request-id", "a rollout requires a request ID"));
        };
        if let Some(why) = plan.size_error() {
            return Err(conflict("bad-rollout", why));
        }
        self.check_no_conflict(ProcedureKind::Rollout)?;
        if let Some(current) = &self.rollouts.current {
            if !current.phase.has_ended() {
                let message = format!(
                    "rollout \"{}\" is in phase \"{}\"; wait for it to finish, or run \"pgctl ddl abort\"",
                    current.plan.name,
                    current.phase.name()
                );
                return Err(conflict("rollout-under-way", message));
            }
            self.move_rollout_to_history();
        }
        self.rollouts.current = Some(Rollout {
            id: request.clone(),
            plan: plan.clone(),
            verified: self.epoch,
            since: at,
            ..Rollout::default()
        });
        let text = format!(
            "{}: {} in database \"{}\"",
            plan.name,
            counted(plan.steps.len(), "step"),
            plan.database
        );
        self.record_event(at, EventKind::RolloutStarted, text);
        Ok(Applied::Done)
    }

    fn move_rollout_to_history(&mut self) {
        let past = self.rollouts.current.take().map(|rollout| rollout.summary());
        self.rollouts.past.extend(past);
        while self.rollouts.past.len() > MAX_PAST_ROLLOUTS {
            self.rollouts.past.pop_front();
        }
    }

    /// Keeps the last rollout from being repeated on data that an operator has deliberately replaced. Its missing
    /// steps would otherwise look like steps that a failover has lost.
    pub(super) fn retire_rollout(&mut self, why: &str, at: WallTime) {
        let Some(rollout) = self
            .rollouts
            .current
            .as_mut()
            // `level` is the feature level that all agents support. Below this one, the rollout is left as it is.
            .filter(|_| self.level >= PROCEDURE_LEVEL)
        else {
            return;
        };
        if rollout.phase.has_ended() {
            return self.move_rollout_to_history();
        }
        rollout.phase = RolloutPhase::Aborted;
        rollout.intent = None;
        rollout.ended = Some(at);
        rollout.message = format!("aborted: {why}; run \"pgctl ddl janitor\" to find what it left behind");
        let text = rollout.message.clone();
        self.record_event(at, EventKind::Rollout(RolloutPhase::Aborted), text);
    }

    fn current_rollout(&mut self, id: &RequestId) -> Result<&mut Rollout, Rejected> {
        self.rollouts
            .current
            .as_mut()
            .filter(|rollout| rollout.id == *id)
            .ok_or_else(|| {
                conflict(
                    "no-such-rollout",
                    "the specified rollout is not the current one; see \"pgctl ddl status\"",
                )
            })
    }

    /// Applies an operator's command. `transition` returns the new phase and message, or `None` for no change.
    fn change_rollout_phase(
        &mut self,
        id: &RequestId,
        at: WallTime,
        transition: impl FnOnce(&Rollout) -> Result<Option<PhaseChange>, Rejected>,
    ) -> Outcome {
        let rollout = self.current_rollout(id)?;
        let Some(PhaseChange { phase, message }) = transition(rollout)? else {
            return Ok(Applied::Unchanged);
        };
        rollout.phase = phase;
        message.clone_into(&mut rollout.message);
        let text = format!("{}: {message}", rollout.plan.name);
        self.record_event(at, EventKind::Rollout(phase), text);
        Ok(Applied::Done)
    }

    /// Applies an executor's change, provided that `epoch` is still the current epoch.
    fn apply_executor_change(
        &mut self,
        id: &RequestId,
        epoch: Epoch,
        change: impl FnOnce(&mut Rollout) -> Outcome,
    ) -> Outcome {
        if epoch != self.epoch || self.holder.is_none() {
            return Err(conflict("epoch-is-over", format!("epoch {epoch} has ended")));
        }
        change(self.current_rollout(id)?)
    }

    /// Records that `step` has completed. It must be the next step, with a recorded intent. A repeated report changes
    /// nothing.
    fn step_done(&mut self, id: &RequestId, step: u32, epoch: Epoch, report: &StepReport) -> Outcome {
        self.apply_executor_change(id, epoch, |rollout| {
            if rollout.next_index() > step {
                return Ok(Applied::Unchanged);
            }
            let begun = rollout.intent.is_some_and(|intent| intent.step == step);
            if rollout.next_index() != step || !begun || rollout.phase.has_ended() {
                return Err(concurrent_change_error());
            }
            let note = truncate_text(&report.note);
            rollout.done.push(StepReport {
                note,
                ..report.clone()
            });
            rollout.intent = None;
            if rollout.phase == RolloutPhase::Running {
                rollout.message.clear();
            }
            Ok(Applied::Done)
        })
    }

    /// Records that the server rejected `step`. `begun` is whether the step may have partly taken effect.
    fn step_failed(
        &mut self,
        id: &RequestId,
        step: u32,
        begun: bool,
        epoch: Epoch,
        why: &str,
        at: WallTime,
    ) -> Outcome {
        let why = truncate_text(why);
        let outcome = self.apply_executor_change(id, epoch, |rollout| {
            if rollout.next_index() != step || rollout.phase != RolloutPhase::Running {
                return Err(concurrent_change_error());
            }
            rollout.phase = RolloutPhase::Failed;
            if !begun {
                // The step changed nothing. Otherwise `intent` stays set, so that an abort cleans up after the step.
                rollout.intent = None;
            }
            rollout.message.clone_from(&why);
            Ok(Applied::Done)
        })?;
        self.record_event(
            at,
            EventKind::Rollout(RolloutPhase::Failed),
            format!("step {}: {why}", step.saturating_add(1)),
        );
        Ok(outcome)
    }

    /// Records that only the first `kept` completed steps are present in the database, so that the others run again.
    /// `reverted` means that they were undone deliberately, and not lost in a failover.
    fn record_verified_steps(
        &mut self,
        id: &RequestId,
        epoch: Epoch,
        kept: u32,
        reverted: bool,
        at: WallTime,
    ) -> Outcome {
        let mut missing_steps = None;
        let outcome = self.apply_executor_change(id, epoch, |rollout| {
            if rollout.phase == RolloutPhase::Aborted {
                return Err(concurrent_change_error());
            }
            let kept = kept as usize;
            if kept < rollout.done.len() {
                missing_steps = Some(rollout.done.len() - kept);
                rollout.done.truncate(kept);
                rollout.intent = None;
                if rollout.phase == RolloutPhase::Done {
                    rollout.phase = RolloutPhase::Running;
                    rollout.ended = None;
                }
            }
            rollout.verified = epoch;
            Ok(Applied::Done)
        })?;
        match missing_steps {
            // Agents of feature level 0 do not know `reverted`, and all agents must reach the same state.
            Some(missing_steps) if reverted && self.level > 0 => {
                let text = format!(
                    "reverted {}: a later part of the statement was rejected",
                    counted(missing_steps, "step")
                );
                self.record_event(at, EventKind::RolloutStepsReverted, text);
            }
            Some(missing_steps) => {
                let text = format!(
                    "repeating {} lost in a failover",
                    counted(missing_steps, "completed step")
                );
                self.record_event(at, EventKind::RolloutStepsLost, text);
            }
            None => {}
        }
        Ok(outcome)
    }

    /// Ends the rollout in `phase`, which is `Done` (after its last step) or `Aborted` (after an abort was requested).
    fn end_rollout(
        &mut self,
        id: &RequestId,
        epoch: Epoch,
        phase: RolloutPhase,
        message: &str,
        fingerprint: &str,
        at: WallTime,
    ) -> Outcome {
        let message = truncate_text(message);
        self.apply_executor_change(id, epoch, |rollout| {
            let is_allowed = match phase {
                RolloutPhase::Done => rollout.phase == RolloutPhase::Running && rollout.next_step().is_none(),
                _ => matches!(rollout.phase, RolloutPhase::Aborting { .. }),
            };
            if !is_allowed {
                return Err(concurrent_change_error());
            }
            rollout.phase = phase;
            rollout.intent = None;
            rollout.ended = Some(at);
            rollout.message.clone_from(&message);
            rollout.fingerprint = truncate_text(fingerprint);
            Ok(Applied::Done)
        })?;
        self.record_event(at, EventKind::Rollout(phase), message);
        Ok(Applied::Done)
    }
}

fn concurrent_change_error() -> Rejected {
    conflict("rollout-overtaken", "the rollout state was changed concurrently")
}

/// Records that the executor on `node` is about to run `step`, and counts the attempt.
fn record_intent(rollout: &mut Rollout, step: u32, epoch: Epoch, node: NodeId) -> Outcome {
    if rollout.phase != RolloutPhase::Running || rollout.next_index() != step || rollout.next_step().is_none()
    {
        return Err(concurrent_change_error());
    }
    let earlier_attempts = rollout.intent.map_or(0, |intent| intent.attempt);
    rollout.intent = Some(StepIntent {
        step,
        epoch,
        node,
        attempt: earlier_attempts.saturating_add(1),
    });
    Ok(Applied::Done)
}

/// During an abort, records that the executor has removed the leftovers of the unfinished `step`. `left` describes any
/// that it could not remove.
fn record_cleanup(rollout: &mut Rollout, step: u32, left: &str) -> Outcome {
    if !matches!(rollout.phase, RolloutPhase::Aborting { .. }) || rollout.next_index() != step {
        return Err(concurrent_change_error());
    }
    rollout.intent = None;
    rollout.left = truncate_text(left);
    Ok(Applied::Done)
}

/// During an abort with undo, records that the executor has reverted `step`, which must be the last completed one.
fn record_undo(rollout: &mut Rollout, step: u32) -> Outcome {
    if !matches!(rollout.phase, RolloutPhase::Aborting { undo: true })
        || rollout.next_index() != step.saturating_add(1)
    {
        return Err(concurrent_change_error());
    }
    rollout.done.pop();
    Ok(Applied::Done)
}

fn pause(rollout: &Rollout) -> Result<Option<PhaseChange>, Rejected> {
    match rollout.phase {
        RolloutPhase::Running => Ok(Some(PhaseChange {
            phase: RolloutPhase::Paused,
            message: "paused by an operator",
        })),
        RolloutPhase::Paused => Ok(None),
        phase => Err(conflict(
            "not-running",
            format!("the rollout is in phase \"{}\"", phase.name()),
        )),
    }
}

fn resume(rollout: &Rollout) -> Result<Option<PhaseChange>, Rejected> {
    match rollout.phase {
        RolloutPhase::Paused | RolloutPhase::Failed => Ok(Some(PhaseChange {
            phase: RolloutPhase::Running,
            message: "resumed by an operator",
        })),
        RolloutPhase::Running => Ok(None),
        phase => Err(conflict(
            "not-paused",
            format!("the rollout is in phase \"{}\"", phase.name()),
        )),
    }
}

/// Returns the phase and message for an abort, or `None` if that abort is already in progress. With `undo`, every step
/// that was started must be reversible.
fn abort(rollout: &Rollout, undo: bool) -> Result<Option<PhaseChange>, Rejected> {
    if rollout.phase.has_ended() {
        let message = format!("the rollout is in phase \"{}\"", rollout.phase.name());
        return Err(conflict("not-running", message));
    }
    if undo {
        let started_steps = rollout.done.len() + usize::from(rollout.intent.is_some());
        let irreversible = rollout
            .plan
            .steps
            .iter()
            .take(started_steps)
            .position(|step| !step.can_be_undone());
        if let Some(irreversible) = irreversible {
            let message = format!(
                "step {} cannot be undone: {}; abort without undoing, or continue the rollout",
                irreversible + 1,
                rollout.plan.steps[irreversible].title()
            );
            return Err(conflict("cannot-be-undone", message));
        }
    }
    if rollout.phase == (RolloutPhase::Aborting { undo }) {
        return Ok(None);
    }
    let message = if undo {
        "undo in progress"
    } else {
        "abort in progress"
    };
    let phase = RolloutPhase::Aborting { undo };
    Ok(Some(PhaseChange { phase, message }))
}
