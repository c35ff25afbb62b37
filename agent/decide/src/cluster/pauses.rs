//! Ends a pause of automatic failover, or a node's maintenance, when its end time is reached. This takes precedence
//! over all other decisions, because a failover may be waiting for the pause to end.

use super::{ClusterAction, CoordinatorView};
use crate::Decision;
use agent_core::cluster::Command;
use agent_core::ids::RequestId;

pub(super) fn decide(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let state = &view.state;
    let pause = state.pause.as_ref();
    if let Some(until) = pause
        .and_then(|pause| pause.until)
        .filter(|until| *until <= view.wall)
    {
        let command = Command::Resume {
            request: RequestId(format!("pause-until-{}", until.0)),
            at: view.wall,
        };
        return Some(Decision::execute(
            "pause-is-over",
            ClusterAction::Propose(command),
        ));
    }
    let mut ends = state.maintenance_until.iter();
    let (node, until) = ends.find(|(_, until)| **until <= view.wall)?;
    let command = Command::Maintenance {
        request: RequestId(format!("maintenance-{node}-until-{}", until.0)),
        node: *node,
        on: false,
        at: view.wall,
        until: None,
    };
    Some(Decision::execute(
        "maintenance-is-over",
        ClusterAction::Propose(command),
    ))
}
