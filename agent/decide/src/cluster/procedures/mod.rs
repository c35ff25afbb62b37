//! The procedures (long operations, such as a switchover or restore) that the coordinator on the Raft leader executes.
//! Each kind has a pure step function, and `ProcedureEvaluator` handles deadlines and errors.
//!
//! This file finds the procedures in progress and dispatches to their step functions. At most one is in control of the
//! primary, which it changes or stops (`in_control`). The rest leave the primary running (`others`).
//!
//! No step function promotes a node without the safety checks in `promotion_gate`.

mod evaluator;
mod lockout;
mod manual_failover;
mod password_rotation;
mod pg_upgrade;
mod reinit;
mod restart;
mod restore;
mod scheduled_switchover;
mod shutdown;
mod site;
mod step;
mod switchover;

pub(super) use evaluator::ProcedureEvaluator;
pub(super) use restart::request_scheduled_restart as scheduled_restart;
pub use switchover::switchover_checks;

use super::CoordinatorView;
use super::failover::EndedEpoch;
use agent_core::cluster::{
    ClusterState, Command, InPlaceRestore, ManualFailoverRequest, PlannedSwitchover, ProcedureCommand,
    ProcedureKey, ProcedureKind, ProcedureRecord, Reinit, RestartCommand, RollingRestart, SitePhase,
    Switchover, SwitchoverPhase, UpgradePhase,
};
use agent_core::ids::{NodeId, RequestId};
use agent_core::time::WallTime;
use agent_core::view::Server;
use step::Step;

/// The state of the primary, as the coordinator has assessed it.
#[derive(Clone, Copy)]
pub(super) enum Primary<'a> {
    /// The cluster is bootstrapping, or is a standby cluster.
    None,
    /// This node is the primary, and its lease has not ended.
    Serving(NodeId),
    /// The primary's lease has ended, and no successor has been chosen yet.
    Ended(&'a EndedEpoch<'a>),
}

/// A procedure in progress, with its part of the replicated state.
#[derive(Clone, Copy)]
enum Procedure<'a> {
    /// A point-in-time recovery of the running cluster.
    Restore(&'a InPlaceRestore),
    /// The cluster is becoming a standby cluster.
    SiteFollow,
    /// The standby cluster is being promoted.
    SitePromote,
    /// The part of an upgrade with `pg_upgrade` during which the cluster is stopped.
    PgUpgrade(UpgradePhase),
    Switchover(&'a Switchover),
    ManualFailover(&'a ManualFailoverRequest),
    ScheduledSwitchover(&'a PlannedSwitchover),
    Restart(&'a RollingRestart),
    /// The replacement of this standby's data directory.
    Reinit(NodeId, &'a Reinit),
    PasswordRotation(&'a ProcedureRecord),
}

impl<'a> Procedure<'a> {
    /// Returns the procedure that has stopped the cluster at an operator's request, if any. No failover may then
    /// restart it.
    fn stopping(state: &'a ClusterState) -> Option<Procedure<'a>> {
        // `following` is set from the moment that the cluster is told to become a standby cluster.
        let restore = state.restores.running.as_ref().map(Procedure::Restore);
        restore
            .or_else(|| state.following.as_ref().map(|_| Procedure::SiteFollow))
            .or_else(|| state.stopped_by_upgrade().map(Procedure::PgUpgrade))
    }

    /// Returns the procedure that is changing or stopping the primary, if any.
    fn in_control(state: &'a ClusterState, primary: Primary<'_>) -> Option<Procedure<'a>> {
        match primary {
            Primary::None => {
                let following = state.following.as_ref()?;
                (following.phase == SitePhase::TakingOver).then_some(Procedure::SitePromote)
            }
            Primary::Serving(_) => {
                Procedure::stopping(state).or_else(|| state.switchover.as_ref().map(Procedure::Switchover))
            }
            // A switchover has no step left: the failover rules promote its target.
            Primary::Ended(_) => Procedure::stopping(state)
                .or_else(|| state.manual_failover.as_ref().map(Procedure::ManualFailover)),
        }
    }

    /// Returns the procedures that leave the primary running, in order of precedence.
    fn others(
        state: &'a ClusterState,
        primary: Primary<'_>,
    ) -> impl Iterator<Item = Procedure<'a>> + use<'a> {
        let primary_serves = matches!(primary, Primary::Serving(_));
        // While the primary still serves, a manual failover only waits for it to step down. It takes control afterward.
        let manual_failover = state.manual_failover.as_ref().filter(|_| primary_serves);
        let reinits = state.procedures.reinits.iter();
        manual_failover
            .map(Procedure::ManualFailover)
            .into_iter()
            .chain(reinits.map(|(node, reinit)| Procedure::Reinit(*node, reinit)))
            .chain(
                state
                    .procedures
                    .rotation_record()
                    .map(Procedure::PasswordRotation),
            )
            .chain(
                state
                    .planned_switchover
                    .as_ref()
                    .map(Procedure::ScheduledSwitchover),
            )
            .chain(state.restart.as_ref().map(Procedure::Restart))
    }

    /// Returns the key of the procedure's record in the replicated state, in which the coordinator stores the
    /// procedure's last error. Returns `None` if the coordinator does not maintain that error.
    fn key(self) -> Option<ProcedureKey> {
        let (kind, request) = match self {
            Procedure::Restore(restore) => (ProcedureKind::Restore, restore.id.clone()),
            Procedure::SiteFollow => (ProcedureKind::SiteFollow, RequestId::default()),
            Procedure::SitePromote => (ProcedureKind::SitePromote, RequestId::default()),
            // The converting node records the errors of an upgrade.
            Procedure::PgUpgrade(_) => return None,
            Procedure::Switchover(running) => (ProcedureKind::Switchover, running.request.clone()),
            Procedure::ManualFailover(pending) => (ProcedureKind::ManualFailover, pending.request.clone()),
            Procedure::ScheduledSwitchover(planned) => {
                (ProcedureKind::Switchover, planned.switchover_request_id())
            }
            Procedure::Restart(pending) => (ProcedureKind::Restart, pending.request.clone()),
            Procedure::Reinit(_, reinit) => return Some(reinit.key()),
            Procedure::PasswordRotation(record) => return Some(record.key.clone()),
        };
        Some(ProcedureKey::new(kind, &request))
    }

    /// Calls the step function for this procedure and this state of the primary. Other combinations have nothing to do.
    fn step(self, view: &CoordinatorView<'_>, primary: Primary<'_>) -> Step {
        match (self, primary) {
            (Procedure::Restore(running), Primary::Ended(ended)) => restore::step(view, ended, running),
            (Procedure::SiteFollow, Primary::Ended(ended)) => site::follow(view, ended),
            (Procedure::PgUpgrade(phase), Primary::Ended(ended)) => pg_upgrade::step(view, ended, phase),
            (Procedure::ManualFailover(pending), Primary::Ended(ended)) => {
                manual_failover::step(view, ended, pending)
            }
            (Procedure::ManualFailover(pending), Primary::Serving(holder)) => {
                manual_failover::wait_for_step_down(view, holder, pending)
            }
            (Procedure::Restore(_), Primary::Serving(holder)) => restore::stopping(view, holder),
            (Procedure::SiteFollow, Primary::Serving(holder)) => site::stopping(view, holder),
            (Procedure::PgUpgrade(_), Primary::Serving(holder)) => pg_upgrade::stopping(view, holder),
            (Procedure::Switchover(running), Primary::Serving(holder)) => {
                switchover::step(view, holder, running)
            }
            (Procedure::ScheduledSwitchover(planned), Primary::Serving(holder)) => {
                scheduled_switchover::step(view, holder, planned)
            }
            (Procedure::Restart(pending), Primary::Serving(holder)) => restart::step(view, holder, pending),
            (Procedure::SitePromote, Primary::None) => site::promote(view),
            (Procedure::Reinit(node, reinit), _) => reinit::step(view, node, reinit),
            (Procedure::PasswordRotation(record), _) => password_rotation::step(view, record),
            (
                Procedure::Restore(_)
                | Procedure::SiteFollow
                | Procedure::SitePromote
                | Procedure::PgUpgrade(_)
                | Procedure::Switchover(_)
                | Procedure::ManualFailover(_)
                | Procedure::ScheduledSwitchover(_)
                | Procedure::Restart(_),
                _,
            ) => Step::Idle,
        }
    }

    /// Returns the command that ends the procedure as failed, preceded by the label of that decision. Returns `None` if
    /// only an operator may end the procedure.
    fn failure(self, why: String, at: WallTime) -> Option<(&'static str, Command)> {
        Some(match self {
            Procedure::Switchover(running) => {
                let request = running.request.clone();
                ("switchover-aborted", Command::EndSwitchover { request, why, at })
            }
            Procedure::ManualFailover(pending) => {
                let request = pending.request.clone();
                (
                    "failover-order-dropped",
                    Command::DropFailoverRequest { request, why, at },
                )
            }
            Procedure::ScheduledSwitchover(_) => {
                let command = Command::PlanSwitchover {
                    request: None,
                    planned: None,
                    why,
                    at,
                };
                ("drop-planned-switchover", command)
            }
            Procedure::Restart(_) => (
                "restart-given-up",
                restart::command(RestartCommand::End { why }, at),
            ),
            Procedure::Reinit(..) | Procedure::PasswordRotation(_) => end_command(self.key()?, Some(why), at),
            Procedure::Restore(_)
            | Procedure::SiteFollow
            | Procedure::SitePromote
            | Procedure::PgUpgrade(_) => {
                return None;
            }
        })
    }
}

/// Returns whether a procedure waits for the server of `holder` to stop.
pub(super) fn is_stopping_primary(view: &CoordinatorView<'_>, holder: NodeId) -> bool {
    // A restart in place keeps its phase until the restarted server has committed, and then admits clients.
    let has_restarted = view.state.restart_in_place(holder).is_some()
        && view.fresh_report(holder).is_some_and(|report| {
            let server = report.pg.as_ref().map(|pg| &pg.server);
            matches!(server, Some(Server::Primary(_))) && report.holder.is_some_and(|it| !it.client_gate_open)
        });
    match Procedure::in_control(&view.state, Primary::Serving(holder)) {
        Some(Procedure::Switchover(running)) => running.phase == SwitchoverPhase::Stopping && !has_restarted,
        stopping => stopping.is_some(),
    }
}

/// Wraps a `ProcedureCommand` of the coordinator into a command for the Raft log.
fn command(procedure_command: ProcedureCommand, at: WallTime) -> Command {
    Command::Procedure {
        request: None,
        action: Box::new(procedure_command),
        at,
    }
}

/// Returns the command that ends a reinitialization or a password rotation, preceded by the label of that decision.
/// `failure` is `None` after a success.
fn end_command(key: ProcedureKey, failure: Option<String>, at: WallTime) -> (&'static str, Command) {
    (
        "end-procedure",
        command(ProcedureCommand::End { key, failure }, at),
    )
}
