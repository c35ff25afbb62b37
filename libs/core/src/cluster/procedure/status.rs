//! Describes the procedures (long operations, such as a switchover or backup) that are in progress, in a form that is
//! common to all kinds.
//!
//! Each kind keeps its own state in `ClusterState`, and one function here converts it into a `ProcedureStatus`.
//! `holder` is the primary, a rollout is a schema change in resumable steps, and `following` is set in a standby
//! cluster.

use super::{ErrorClass, ProcedureKey, ProcedureKind, ProcedureRecord, ProcedureState, ReinitPhase};
use crate::cluster::{ClusterState, RestorePhase, RolloutPhase, SitePhase, UpgradePhase};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;

/// Separates the node names in the subject of a rolling restart's record. This is a stored format, because the original
/// number of nodes is recorded nowhere else.
const RESTART_SUBJECT_SEPARATOR: &str = ", ";

/// The current status of a procedure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcedureStatus {
    pub key: ProcedureKey,
    /// The object of the procedure, for display, such as a node name.
    pub subject: String,
    pub step: String,
    pub state: ProcedureState,
    /// The current activity, or the event being waited for.
    pub detail: String,
    /// The node that does the work; `None` if the coordinator, which runs on the Raft leader, does it.
    pub executor: Option<NodeId>,
    /// Completed and total steps, for kinds with a variable number of steps.
    pub steps: Option<(usize, usize)>,
    /// The start time of a scheduled procedure.
    pub due: Option<WallTime>,
    /// When the procedure started, for the kinds that store their start time.
    pub(super) since: Option<WallTime>,
    /// Whether the record's `paused` flag can delay the next step.
    pub(super) can_pause: bool,
}

impl ProcedureStatus {
    fn new(key: ProcedureKey, subject: String, step: &str) -> ProcedureStatus {
        ProcedureStatus {
            key,
            subject,
            step: step.to_owned(),
            state: ProcedureState::Running,
            detail: String::new(),
            executor: None,
            steps: None,
            due: None,
            since: None,
            can_pause: false,
        }
    }
}

impl ClusterState {
    /// Describes the procedure of `record`, the entry that the cluster keeps for it during and after its run. The
    /// record supplies the outcome, the pause and the last error. The rest comes from the procedure's own state while
    /// it is active.
    #[must_use]
    pub fn procedure_status(&self, record: &ProcedureRecord) -> ProcedureStatus {
        let recorded = ProcedureStatus::new(record.key.clone(), record.subject.clone(), &record.step);
        if let Some(outcome) = &record.outcome {
            return ProcedureStatus {
                state: outcome.state,
                detail: outcome.message.clone(),
                ..recorded
            };
        }
        let active = self
            .active_procedures()
            .into_iter()
            .find(|status| status.key == record.key);
        let mut status = active.unwrap_or(recorded);
        // Errors of class `Retry` are retried automatically. Any other error needs an operator.
        let needs_operator = record
            .error
            .as_ref()
            .is_some_and(|error| error.class != ErrorClass::Retry);
        if record.paused {
            status.state = ProcedureState::Paused;
        } else if needs_operator && status.state == ProcedureState::Running {
            status.state = ProcedureState::NeedsOperator;
        }
        status
    }

    /// Returns the procedures that have a step left. One that only waits for the promotion of the new primary that it
    /// has chosen is not included.
    pub(super) fn active_procedures(&self) -> Vec<ProcedureStatus> {
        let one_per_kind = [
            self.scheduled_switchover_status(),
            self.switchover_status(),
            self.failover_status(),
            self.restart_status(),
            self.restore_status(),
            self.rollout_status(),
            self.upgrade_status(),
            self.site_status(),
            self.rotation_status(),
        ];
        one_per_kind
            .into_iter()
            .flatten()
            .chain(self.reinit_statuses())
            .chain(self.job_statuses())
            .collect()
    }

    fn scheduled_switchover_status(&self) -> Option<ProcedureStatus> {
        let planned = self.planned_switchover.as_ref()?;
        let key = ProcedureKey::new(ProcedureKind::Switchover, &planned.switchover_request_id());
        let to = planned
            .to
            .map_or_else(|| "the best standby".to_owned(), |to| self.name_of(to));
        Some(ProcedureStatus {
            state: ProcedureState::Scheduled,
            due: Some(planned.due),
            can_pause: true,
            ..ProcedureStatus::new(key, format!("to {to}"), "scheduled")
        })
    }

    fn switchover_status(&self) -> Option<ProcedureStatus> {
        // A switchover to the same node is a step of an in-place restart.
        let running = self
            .switchover
            .as_ref()
            .filter(|running| running.from != running.to)?;
        let key = ProcedureKey::new(ProcedureKind::Switchover, &running.request);
        let subject = format!("{} to {}", self.name_of(running.from), self.name_of(running.to));
        let step = running.phase.name();
        Some(ProcedureStatus {
            executor: Some(running.from),
            since: Some(running.since),
            ..ProcedureStatus::new(key, subject, step)
        })
    }

    fn failover_status(&self) -> Option<ProcedureStatus> {
        let request = self.manual_failover.as_ref()?;
        let key = ProcedureKey::new(ProcedureKind::ManualFailover, &request.request);
        Some(ProcedureStatus {
            since: Some(request.since),
            ..ProcedureStatus::new(key, format!("to {}", self.name_of(request.to)), "fencing")
        })
    }

    fn restart_status(&self) -> Option<ProcedureStatus> {
        let restart = self.restart.as_ref()?;
        let key = ProcedureKey::new(ProcedureKind::Restart, &restart.request);
        // `left` holds the nodes that remain to be restarted, and `turn` the one that is restarting now.
        let remaining: Vec<String> = restart.left.iter().map(|node| self.name_of(*node)).collect();
        // The record's subject lists the nodes that remained when it was created, so it yields the total number.
        let record = self.procedures.find(&key);
        let subject = record.map_or_else(
            || remaining.join(RESTART_SUBJECT_SEPARATOR),
            |record| record.subject.clone(),
        );
        let total = subject
            .split(RESTART_SUBJECT_SEPARATOR)
            .count()
            .max(remaining.len());
        // A restart with a start time (`due`) counts as scheduled until its first node begins.
        let scheduled = restart.due.is_some() && restart.turn.is_none() && remaining.len() == total;
        let (step, state) = match restart.turn {
            Some(node) => (
                format!("restarting {}", self.name_of(node)),
                ProcedureState::Running,
            ),
            None if scheduled => ("scheduled".to_owned(), ProcedureState::Scheduled),
            None => ("waiting".to_owned(), ProcedureState::Running),
        };
        Some(ProcedureStatus {
            state,
            detail: format!("remaining: {}", remaining.join(", ")),
            executor: restart.turn,
            steps: Some((total - remaining.len(), total)),
            due: restart.due.filter(|_| scheduled),
            can_pause: true,
            ..ProcedureStatus::new(key, subject, &step)
        })
    }

    fn restore_status(&self) -> Option<ProcedureStatus> {
        let running = self.restores.running.as_ref()?;
        let key = ProcedureKey::new(ProcedureKind::Restore, &running.id);
        let mut status = ProcedureStatus {
            executor: Some(running.node),
            since: Some(running.since),
            ..ProcedureStatus::new(key, self.name_of(running.node), running.phase.name())
        };
        if running.phase == RestorePhase::Inspecting {
            status.state = ProcedureState::NeedsOperator;
            "run \"pgctl restore\" with --commit, --step or --abort".clone_into(&mut status.detail);
        }
        Some(status)
    }

    fn rollout_status(&self) -> Option<ProcedureStatus> {
        let rollout = self.rollouts.current.as_ref()?;
        let state = match rollout.phase {
            RolloutPhase::Done | RolloutPhase::Aborted => return None,
            RolloutPhase::Running | RolloutPhase::Aborting { .. } => ProcedureState::Running,
            RolloutPhase::Paused => ProcedureState::Paused,
            RolloutPhase::Failed => ProcedureState::NeedsOperator,
        };
        let step = match (rollout.phase, rollout.next_step()) {
            (RolloutPhase::Aborting { .. }, _) => "aborting".to_owned(),
            (_, Some(_)) => format!("step {}", rollout.done.len() + 1),
            (_, None) => "finishing".to_owned(),
        };
        let key = ProcedureKey::new(ProcedureKind::Rollout, &rollout.id);
        Some(ProcedureStatus {
            state,
            detail: rollout.message.clone(),
            executor: self.holder,
            steps: Some((rollout.done.len(), rollout.plan.steps.len())),
            since: Some(rollout.since),
            ..ProcedureStatus::new(key, rollout.plan.name.clone(), &step)
        })
    }

    fn upgrade_status(&self) -> Option<ProcedureStatus> {
        let upgrade = self
            .upgrade
            .as_ref()
            .filter(|upgrade| upgrade.phase != UpgradePhase::Finished)?;
        // In these phases, the upgrade waits for an operator, unless one has already requested the next action. In
        // every other phase, the agents are at work.
        let operator_hint = match (upgrade.phase, upgrade.pending_request) {
            (UpgradePhase::Following | UpgradePhase::Ready, None) => Some("run \"pgctl upgrade cutover\""),
            (UpgradePhase::Switched, None) => {
                Some("run \"pgctl upgrade finish\" or \"pgctl upgrade rollback\"")
            }
            _ => None,
        };
        let state = match operator_hint {
            _ if upgrade.paused => ProcedureState::Paused,
            Some(_) => ProcedureState::NeedsOperator,
            None => ProcedureState::Running,
        };
        let key = ProcedureKey::new(ProcedureKind::Upgrade, &upgrade.id);
        Some(ProcedureStatus {
            state,
            detail: upgrade
                .note
                .as_deref()
                .or(operator_hint)
                .unwrap_or_default()
                .to_owned(),
            executor: self.holder,
            since: Some(upgrade.since),
            ..ProcedureStatus::new(key, format!("to PostgreSQL {}", upgrade.to), upgrade.phase.name())
        })
    }

    /// Describes the change to a standby cluster (`SiteFollow`), or the promotion of one (`SitePromote`).
    fn site_status(&self) -> Option<ProcedureStatus> {
        let following = self.following.as_ref()?;
        let kind = match following.phase {
            SitePhase::Stopping => ProcedureKind::SiteFollow,
            SitePhase::TakingOver => ProcedureKind::SitePromote,
            SitePhase::Following => return None,
        };
        let key = ProcedureKey::new(kind, &RequestId::default());
        Some(ProcedureStatus::new(
            key,
            format!("source {}", following.site),
            following.phase.name(),
        ))
    }

    /// Describes the change of the agents' database passwords.
    fn rotation_status(&self) -> Option<ProcedureStatus> {
        let key = ProcedureKey::new(
            ProcedureKind::PasswordRotation,
            self.procedures.rotation.as_ref()?,
        );
        Some(ProcedureStatus::new(
            key,
            "database roles of the agents".to_owned(),
            "applying",
        ))
    }

    /// Describes the reinitializations, each of which replaces a standby's data directory.
    fn reinit_statuses(&self) -> impl Iterator<Item = ProcedureStatus> {
        self.procedures.reinits.iter().map(|(node, reinit)| {
            let requested = reinit.phase == ReinitPhase::Requested;
            let step = if requested { "requested" } else { "copying" };
            ProcedureStatus {
                executor: Some(*node),
                can_pause: requested,
                ..ProcedureStatus::new(reinit.key(), self.name_of(*node), step)
            }
        })
    }

    fn job_statuses(&self) -> impl Iterator<Item = ProcedureStatus> {
        self.jobs.running.values().map(|job| {
            let key = ProcedureKey {
                kind: ProcedureKind::Job(job.kind),
                request: job.id.clone(),
            };
            ProcedureStatus {
                detail: format!("attempt {}", job.attempt),
                executor: Some(job.node),
                since: Some(job.claimed_at),
                ..ProcedureStatus::new(key, job.id.clone(), "running")
            }
        })
    }
}
