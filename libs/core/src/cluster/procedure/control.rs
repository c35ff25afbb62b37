//! The commands that pause, resume, cancel and report on procedures (long operations, such as a switchover or backup)
//! of every kind.
//!
//! Most are translated into the command of the procedure's own kind, such as `change_rollout`. The first argument of
//! those methods is an optional request ID, which is always `None` here.
//!
//! A rollout is a schema change in resumable steps, and a reinit replaces a standby's data directory. `SiteFollow` and
//! `SitePromote` turn the cluster into a standby cluster and back.

use super::tracking::truncate_text;
use super::{
    ErrorTimes, PROCEDURE_LEVEL, ProcedureKey, ProcedureKind, ProcedureRecord, Reinit, ReinitPhase, StepError,
};
use crate::cluster::outcome::{Outcome, conflict};
use crate::cluster::{
    Applied, ClusterState, EventKind, JobKind, Rejected, RestartCommand, RestoreCommand, RolloutCommand,
    RolloutPhase, SiteCommand, SwitchoverPhase, UpgradeCommand, UpgradeRequest,
};
use crate::ids::{DataId, NodeId, RequestId};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};

const CANCELED: &str = "canceled by an operator";

/// An operator's action on a procedure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProcedureControl {
    Pause,
    Resume,
    Cancel,
}

/// A change to a procedure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "act", rename_all = "kebab-case")]
pub enum ProcedureCommand {
    /// An operator pauses, resumes or cancels a procedure.
    Control { id: u64, control: ProcedureControl },
    /// The agent that runs the procedure reports the result of its last attempt at the current step. `error` is `None`
    /// after a success.
    Report {
        key: ProcedureKey,
        error: Option<StepError>,
    },
    /// An operator requests the reinitialization of a standby.
    RequestReinit { node: NodeId, delete_old_data: bool },
    /// The node confirms the reinitialization before it touches its data directory. `old` is that directory's ID.
    BeginReinit {
        node: NodeId,
        request: RequestId,
        old: Option<DataId>,
    },
    /// Ends a reinitialization or a password rotation. `failure` is `None` if it succeeded.
    End {
        key: ProcedureKey,
        failure: Option<String>,
    },
}

/// Builds the rejection for an action (`verb`) that the procedure does not allow.
fn cannot(verb: &str, record: &ProcedureRecord, why: &str) -> Rejected {
    conflict(
        &format!("cannot-{verb}"),
        format!(
            "cannot {verb} procedure {} ({}): {why}",
            record.id,
            record.key.kind.name()
        ),
    )
}

impl ClusterState {
    pub(in crate::cluster) fn change_procedure(
        &mut self,
        request: Option<&RequestId>,
        command: &ProcedureCommand,
        at: WallTime,
    ) -> Outcome {
        // The feature level is the protocol version that all agents support.
        if self.level < PROCEDURE_LEVEL {
            return Err(conflict(
                "not-understood-by-all",
                "some agents do not support procedures; upgrade the agents listed by \"pgctl status\"",
            ));
        }
        match command {
            ProcedureCommand::Control { id, control } => self.control_procedure(*id, *control, at),
            ProcedureCommand::Report { key, error } => {
                // Limit the size of the error, and ignore a report that repeats the stored one.
                let error = error.as_ref().map(StepError::bounded);
                let record = self.procedures.find_mut(key);
                let Some(record) = record.filter(|record| record.error != error) else {
                    return Ok(Applied::Unchanged);
                };
                // While the step keeps failing, keep the time of its first error. A success clears both times.
                let earlier_error_times = record.error.as_ref().and(record.error_times);
                record.error_times = error.as_ref().map(|_| ErrorTimes {
                    first: earlier_error_times.map_or(at, |times| times.first),
                    latest: at,
                });
                record.error = error;
                Ok(Applied::Done)
            }
            ProcedureCommand::RequestReinit {
                node,
                delete_old_data,
            } => {
                let request = request
                    .ok_or_else(|| conflict("no-request", "a reinitialization requires a request ID"))?;
                let reinit = Reinit {
                    request: request.clone(),
                    delete_old_data: *delete_old_data,
                    epoch: self.epoch,
                    phase: ReinitPhase::Requested,
                };
                self.request_reinit(*node, reinit, at)
            }
            ProcedureCommand::BeginReinit { node, request, old } => self.begin_reinit(*node, request, *old),
            ProcedureCommand::End { key, failure } => {
                Ok(self.end_procedure(key, failure.as_deref().map(truncate_text).as_deref(), at))
            }
        }
    }

    /// Ends the reinitialization or password rotation that `key` identifies. Does nothing for any other key.
    fn end_procedure(&mut self, key: &ProcedureKey, failure: Option<&str>, at: WallTime) -> Applied {
        if let Some((node, _)) = self.reinit_of(key) {
            self.end_reinit(node, failure, at);
        } else if self
            .procedures
            .rotation_record()
            .is_some_and(|record| record.key == *key)
        {
            self.procedures.rotation = None;
            match failure {
                Some(why) => self.record_event(at, EventKind::PasswordsNotApplied, why.to_owned()),
                None => self.record_event(
                    at,
                    EventKind::PasswordsApplied,
                    "all running servers use the new passwords".to_owned(),
                ),
            }
        } else {
            return Applied::Unchanged;
        }
        Applied::Done
    }

    /// Returns the node and the phase of the reinitialization that `key` identifies, if any.
    fn reinit_of(&self, key: &ProcedureKey) -> Option<(NodeId, ReinitPhase)> {
        let mut reinits = self.procedures.reinits.iter();
        reinits
            .find(|(_, reinit)| reinit.key() == *key)
            .map(|(node, reinit)| (*node, reinit.phase))
    }

    fn control_procedure(&mut self, id: u64, control: ProcedureControl, at: WallTime) -> Outcome {
        let Some(record) = self
            .procedures
            .records
            .iter()
            .find(|record| record.id == id)
            .cloned()
        else {
            return Err(conflict(
                "no-such-procedure",
                format!("procedure {id} does not exist; see \"pgctl procedure list --all\""),
            ));
        };
        if let Some(outcome) = &record.outcome {
            let message = format!("procedure {id} has ended in state \"{}\"", outcome.state.name());
            return Err(conflict("procedure-ended", message));
        }
        match control {
            ProcedureControl::Pause => self.pause_procedure(&record, at),
            ProcedureControl::Resume => self.resume_procedure(&record, at),
            // `awaited_epoch` is set once the procedure has chosen the new primary and only waits for its promotion.
            ProcedureControl::Cancel if record.awaited_epoch.is_some() => {
                Err(cannot("cancel", &record, "the new primary is being promoted"))
            }
            ProcedureControl::Cancel => self.cancel_procedure(&record, at),
        }
    }

    fn pause_procedure(&mut self, record: &ProcedureRecord, at: WallTime) -> Outcome {
        let id = RequestId(record.key.request.clone());
        // Rollouts and upgrades have pause commands of their own. Any other kind is paused through its record, if its
        // current step allows that (`can_pause`). Otherwise, the remaining arms give the reason for the refusal.
        let why = match record.key.kind {
            ProcedureKind::Rollout => return self.change_rollout(None, &RolloutCommand::Pause { id }, at),
            ProcedureKind::Upgrade => return self.request_upgrade_action(UpgradeRequest::Pause, at),
            _ if self.procedure_status(record).can_pause => return Ok(self.set_paused(record, true, at)),
            ProcedureKind::Switchover
            | ProcedureKind::ManualFailover
            | ProcedureKind::SiteFollow
            | ProcedureKind::SitePromote
            | ProcedureKind::Restart => "a pause would prolong the write downtime",
            ProcedureKind::Reinit => "the node is already replacing its data directory",
            ProcedureKind::Restore => "a restore pauses automatically at its recovery target",
            ProcedureKind::PasswordRotation => "standbys need the new passwords to reconnect",
            ProcedureKind::Job(_) => "a paused job would retain WAL and locks; cancel it instead",
        };
        Err(cannot("pause", record, why))
    }

    fn resume_procedure(&mut self, record: &ProcedureRecord, at: WallTime) -> Outcome {
        let rollout_phase = self.rollouts.current.as_ref().map(|rollout| rollout.phase);
        let resume_result = match record.key.kind {
            ProcedureKind::Rollout
                if matches!(rollout_phase, Some(RolloutPhase::Paused | RolloutPhase::Failed)) =>
            {
                let id = RequestId(record.key.request.clone());
                self.change_rollout(None, &RolloutCommand::Resume { id }, at)?
            }
            ProcedureKind::Upgrade if self.upgrade.as_ref().is_some_and(|upgrade| upgrade.paused) => {
                self.request_upgrade_action(UpgradeRequest::Resume, at)?
            }
            kind @ ProcedureKind::Reinit if record.paused => {
                // A conflicting procedure may have started during the pause.
                self.check_no_conflict(kind)?;
                self.set_paused(record, false, at)
            }
            // In all other cases, only the record's `paused` flag needs to be cleared, if it is set.
            _ => self.set_paused(record, false, at),
        };
        // The agent that runs the procedure retries a failed step as soon as its error is cleared.
        let cleared_error = self
            .procedures
            .find_mut(&record.key)
            .and_then(|record| record.error.take());
        Ok(if cleared_error.is_some() {
            Applied::Done
        } else {
            resume_result
        })
    }

    fn set_paused(&mut self, record: &ProcedureRecord, paused: bool, at: WallTime) -> Applied {
        let Some(stored) = self
            .procedures
            .find_mut(&record.key)
            .filter(|stored| stored.paused != paused)
        else {
            return Applied::Unchanged;
        };
        stored.paused = paused;
        stored.step_since = at;
        let event = if paused {
            EventKind::ProcedurePaused
        } else {
            EventKind::ProcedureResumed
        };
        self.record_event(
            at,
            event,
            format!("procedure {} ({})", record.id, record.key.kind.name()),
        );
        Applied::Done
    }

    fn cancel_procedure(&mut self, record: &ProcedureRecord, at: WallTime) -> Outcome {
        let id = RequestId(record.key.request.clone());
        let why = CANCELED.to_owned();
        let refused = |why: &str| Err(cannot("cancel", record, why));
        match record.key.kind {
            // A switchover that is only scheduled is canceled by clearing the plan.
            ProcedureKind::Switchover => match &self.planned_switchover {
                Some(planned) if planned.switchover_request_id() == id => {
                    self.plan_switchover(None, CANCELED, at)
                }
                _ => self.cancel_switchover(at),
            },
            // `self.pause` is set while the whole cluster's automatic failover is paused.
            ProcedureKind::ManualFailover | ProcedureKind::SiteFollow if self.pause.is_some() => {
                refused("the primary may have stopped already, and a paused cluster would not replace it")
            }
            ProcedureKind::ManualFailover => Ok(self.drop_failover_request(&id, CANCELED, at)),
            ProcedureKind::Restart => {
                // A rolling restart can start a switchover of its own. Cancel that too, if it is still preparing.
                let own_switchover = self
                    .restart
                    .as_ref()
                    .map(|restart| restart.switchover_request_id());
                let preparing = self
                    .switchover
                    .as_ref()
                    .filter(|running| running.phase == SwitchoverPhase::Preparing);
                if preparing.is_some_and(|running| Some(&running.request) == own_switchover.as_ref()) {
                    self.cancel_switchover(at)?;
                }
                self.change_restart(None, &RestartCommand::End { why }, at)
            }
            ProcedureKind::Reinit => match self.reinit_of(&record.key) {
                Some((_, ReinitPhase::Requested)) => Ok(self.end_procedure(&record.key, Some(CANCELED), at)),
                _ => {
                    let why = "canceled by an operator; if the data directory was already set aside, the copy continues";
                    Ok(self.end_procedure(&record.key, Some(why), at))
                }
            },
            ProcedureKind::Restore => self.change_restore(None, &RestoreCommand::Abort { why }, at),
            ProcedureKind::Rollout => match self.rollouts.current.as_ref().map(|rollout| rollout.phase) {
                // A plain abort would stop an undo that is in progress.
                Some(RolloutPhase::Aborting { .. }) => Ok(Applied::Unchanged),
                _ => self.change_rollout(None, &RolloutCommand::Abort { id, undo: false }, at),
            },
            ProcedureKind::Upgrade => self.request_upgrade_action(UpgradeRequest::Abort, at),
            ProcedureKind::SiteFollow => {
                // Canceling is safe: no server replicates from the source cluster until the primary's stop is
                // confirmed, and that confirmation ends the procedure.
                // Without `following`, this is no longer a standby cluster.
                self.following = None;
                self.record_event(at, EventKind::SiteFollowCanceled, why);
                Ok(Applied::Done)
            }
            // Following the same source again withdraws the promotion.
            ProcedureKind::SitePromote => match self.following.clone() {
                Some(following) => self.change_site(&SiteCommand::Follow { site: following.site }, at),
                None => refused("this cluster is no longer a standby cluster"),
            },
            ProcedureKind::PasswordRotation => refused("the old passwords are no longer stored"),
            ProcedureKind::Job(kind) => self.cancel_job_procedure(record, kind, at),
        }
    }

    fn cancel_job_procedure(&mut self, record: &ProcedureRecord, kind: JobKind, at: WallTime) -> Outcome {
        // A `sealed` job is already storing its result.
        match self.jobs.running.get(&kind).cloned() {
            Some(job) if !job.sealed => Ok(self.cancel_job(&job, CANCELED, at)),
            _ => Err(cannot("cancel", record, "its result is already being stored")),
        }
    }

    fn request_upgrade_action(&mut self, request: UpgradeRequest, at: WallTime) -> Outcome {
        self.change_upgrade(None, &UpgradeCommand::Request { action: request }, at)
    }
}
