//! Begins a switchover that was planned, when its time has come.

use super::{ClusterAction, CoordinatorView};
use crate::cluster::{Command, ProcedureKind, choose_target, fit_for_switchover, keeps_all_slots};
use crate::decide::Decision;
use crate::time::WallTime;

/// How long after its time a scheduled procedure may still start.
pub(super) const LATEST_MS: u64 = 10 * 60 * 1_000;

pub(super) fn decide(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let planned = view.state.planned_switchover.as_ref()?;
    let WallTime(now) = view.wall;
    if now < planned.due.0 {
        return None;
    }
    let drop = |why: String| {
        let command = Command::PlanSwitchover {
            request: None,
            planned: None,
            why,
            at: view.wall,
        };
        Some(Decision::act(
            "drop-planned-switchover",
            ClusterAction::Propose(command),
        ))
    };
    if view.state.holder == planned.to {
        return drop("the target is already the primary".to_owned());
    }
    // The state answers a repeated request as it did the first time.
    let mut requests = view.state.requests.iter();
    if let Some((_, Err(refusal))) = requests.find(|(request, _)| *request == planned.becomes()) {
        return drop(format!("could not start the switchover: {refusal}"));
    }
    let age = |node| {
        let (at, _) = view.reports.reports.get(&node)?;
        Some(view.now.since(*at))
    };
    let to = match planned.to {
        Some(to) => fit_for_switchover(&view.state, &view.reports, age, to).map(|_| to),
        None => choose_target(&view.state, &view.reports, age),
    };
    let target = to.and_then(|to| keeps_all_slots(&view.state, &view.reports, to).map(|()| to));
    let paused = view
        .state
        .procedures
        .is_paused(ProcedureKind::Switchover, &planned.becomes());
    let target = match &view.state.pause {
        Some(_) => Err("the cluster is paused".to_owned()),
        None if paused => Err("the switchover is paused".to_owned()),
        None => match view.state.may_start(ProcedureKind::Switchover) {
            Ok(()) => target.map_err(|unfit| unfit.to_string()),
            Err(rejected) => Err(rejected.to_string()),
        },
    };
    if now > planned.due.0.saturating_add(LATEST_MS) {
        let obstacle = target.err().map(|why| format!(": {why}")).unwrap_or_default();
        return drop(format!("the scheduled time window has passed{obstacle}"));
    }
    match target {
        Ok(to) => {
            let command = Command::StartSwitchover {
                request: planned.becomes(),
                to,
                at: view.wall,
            };
            Some(Decision::act(
                "planned-switchover",
                ClusterAction::Propose(command),
            ))
        }
        Err(_) => None,
    }
}
