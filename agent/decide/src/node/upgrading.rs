//! Node decisions during and after an upgrade with `pg_upgrade`. The primary shuts down cleanly, so that its standbys
//! receive all its WAL, and then no server of this cluster runs.

use super::{Decision, NodeAction, NodeView, restoring};
use agent_core::catalog::check;
use agent_core::cluster::UpgradePhase;

/// Returns this node's decision during such an upgrade; `None` if the ordinary rules apply.
pub(super) fn decide(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let phase = view.state.stopped_by_upgrade()?;
    let wait_for_upgrade = |detail: &str| {
        let hint = "Check \"pgctl upgrade status\".";
        Decision::wait(
            "upgrade-under-way",
            check::NO_UPGRADE_IN_THE_WAY.blocked(detail, hint),
        )
    };
    if phase == UpgradePhase::Stopping {
        // The primary has stopped (`tenure`), and waits. The standbys keep running under the ordinary rules, to
        // receive the remaining WAL.
        return (view.state.holder == Some(view.me))
            .then(|| wait_for_upgrade("the cluster is stopped for pg_upgrade"));
    }
    // In all later phases, every server of this cluster must be down.
    Some(match restoring::is_up(&view.pg.server) {
        true => Decision::execute("down-for-the-upgrade", NodeAction::Stop),
        false => wait_for_upgrade("a server of another PostgreSQL version replaces this server"),
    })
}
