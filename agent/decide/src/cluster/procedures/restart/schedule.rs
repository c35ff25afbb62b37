//! Requests a rolling restart of the nodes that need one, at the times in `restart_schedule`.

use super::observation;
use crate::Decision;
use crate::cluster::procedures::evaluator::START_WINDOW_MS;
use crate::cluster::{ClusterAction, CoordinatorView};
use agent_core::cluster::{Command, RestartCandidate, RestartCommand, RestartPlan, RestartSelection};
use agent_core::ids::{NodeId, RequestId};
use agent_core::schedule::Schedule;
use agent_core::time::WallTime;

/// Requests the equivalent of `pgctl restart --pending` when `restart_schedule` is due.
pub(in crate::cluster) fn request_scheduled_restart(
    view: &CoordinatorView<'_>,
    primary: NodeId,
) -> Option<Decision<ClusterAction>> {
    let state = &view.state;
    if state.restart.is_some() || state.pause.is_some() || state.switchover.is_some() {
        return None;
    }
    let due = due_time(view)?;
    // The request ID includes the scheduled time, so that each one leads to only one restart.
    let request = RequestId(format!("restart-schedule-{due}"));
    if state
        .last_restart
        .as_ref()
        .is_some_and(|last| last.request == request)
    {
        return None;
    }
    let plan = plan_pending_restarts(view, primary);
    if plan.nodes.is_empty() {
        return None;
    }
    let restart_command = RestartCommand::Request {
        in_place: plan.in_place,
        nodes: plan.nodes.into_iter().collect(),
        due: Some(WallTime(due)),
    };
    let command = Command::Restart {
        request: Some(request),
        action: restart_command,
        at: view.wall,
    };
    Some(Decision::execute(
        "restart-by-schedule",
        ClusterAction::Propose(command),
    ))
}

/// Returns the time in `restart_schedule` that is at most `START_WINDOW_MS` ago, in Unix milliseconds.
fn due_time(view: &CoordinatorView<'_>) -> Option<u64> {
    // Schedules are validated before they are stored, and an empty one is `None`.
    let schedule = Schedule::parse(&view.state.settings.restart_schedule)
        .ok()
        .flatten()?;
    if schedule.zone_is_missing() {
        // Falling back to UTC would restart servers outside the maintenance window.
        return None;
    }
    let WallTime(now) = view.wall;
    schedule.last_due(now, now.saturating_sub(START_WINDOW_MS))
}

/// Plans the restart of the nodes that have settings waiting for one.
fn plan_pending_restarts(view: &CoordinatorView<'_>, primary: NodeId) -> RestartPlan<NodeId> {
    let candidate = |(node, _)| {
        let pg = observation(view, node);
        RestartCandidate {
            node,
            is_primary: node == primary,
            has_pending_restart: pg.is_some_and(|pg| !pg.pending_restart.is_empty()),
            // The lower value of these parameters must take effect on the primary before the standbys.
            has_lowered: pg.is_some_and(|pg| !pg.lowered.is_empty()),
        }
    };
    let candidates: Vec<_> = view.state.data_members().map(candidate).collect();
    let selection = RestartSelection {
        nodes: &[],
        only_pending: true,
        in_place: false,
    };
    RestartPlan::new(&candidates, &selection)
}
