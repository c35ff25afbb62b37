//! While `pg_upgrade` makes another version's cluster out of this one, and after it: the primary shuts down cleanly, with its standbys
//! having everything, and then no server of this cluster runs.

use super::{Decision, NodeAction, NodeView, restoring};
use crate::cluster::UpgradePhase;
use crate::reason::Reason;

/// What that asks of this node; `None` where the ordinary rules hold.
pub(super) fn decide(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let phase = view.state.stands_still()?;
    let wait = |found: &str| {
        let next = "Check \"pgctl upgrade status\".";
        Decision::wait(
            "upgrade-under-way",
            Reason::shut("no-upgrade-in-the-way", found, next),
        )
    };
    if view.state.holder == Some(view.me) && view.lease.fenced < view.state.epoch {
        let why = "the cluster is stopped for a major upgrade";
        return Some(restoring::end_the_epoch(view, why, wait));
    }
    if phase == UpgradePhase::Stopping {
        // Standbys receive the rest.
        return (view.state.holder == Some(view.me)).then(|| wait("the cluster is stopped for pg_upgrade"));
    }
    Some(match restoring::is_up(&view.pg.server) {
        true => Decision::act("down-for-the-upgrade", NodeAction::Stop),
        false => wait("a server of another PostgreSQL version replaces this server"),
    })
}
