//! Ends a pause of automatic failover, or a node's maintenance, when its end time is reached. This takes precedence
//! over all other decisions, because a failover may be waiting for the pause to end.

use super::{ClusterAction, CoordinatorView};
use crate::Decision;

pub(super) fn decide(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let state = &view.state;
    if let Some(command) = state.expiration_command(None, view.wall) {
        return Some(Decision::execute(
            "pause-is-over",
            ClusterAction::Propose(command),
        ));
    }
    let mut nodes = state.maintenance_until.keys();
    let command = nodes.find_map(|node| state.expiration_command(Some(*node), view.wall))?;
    Some(Decision::execute(
        "maintenance-is-over",
        ClusterAction::Propose(command),
    ))
}
