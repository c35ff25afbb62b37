//! Begins a switchover that was planned, when its time has come.

use super::{ClusterAction, CoordinatorView};
use crate::cluster::{Command, choose_target, keeps_all_slots};
use crate::decide::Decision;
use crate::time::WallTime;

/// For how long after its time it may still begin: an operator who wanted it at night does not want it in the morning.
const LATEST_MS: u64 = 10 * 60 * 1_000;

pub(super) fn decide(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let planned = view.state.planned_switchover.as_ref()?;
    let WallTime(now) = view.wall;
    if now < planned.due.0 || view.state.pause.is_some() {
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
    let age = |node| {
        let (at, _) = view.reports.reports.get(&node)?;
        Some(view.now.since(*at))
    };
    let to = match planned.to {
        Some(to) => Ok(to),
        None => choose_target(&view.state, &view.reports, age),
    };
    match to.and_then(|to| keeps_all_slots(&view.state, &view.reports, to).map(|()| to)) {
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
        Err(unfit) if now > planned.due.0 + LATEST_MS => {
            drop(format!("the scheduled time window has passed: {unfit}"))
        }
        Err(_) => None,
    }
}
