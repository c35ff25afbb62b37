//! The coordinator's steps for turning this cluster into a read-only standby of another cluster, and for promoting such
//! a standby cluster.

use super::shutdown::{self, Shutdown};
use super::step::{Step, Wait};
use crate::Decision;
use crate::cluster::failover::EndedEpoch;
use crate::cluster::{CoordinatorView, bootstrap, site};
use agent_core::catalog::check;
use agent_core::cluster::SiteCommand;
use agent_core::ids::NodeId;

/// Returns the step while the primary, `holder`, is still running: wait for it to shut down.
pub(super) fn stopping(view: &CoordinatorView<'_>, holder: NodeId) -> Step {
    let shutdown = Shutdown {
        rule: "site-stopping",
        reason: check::NO_OTHER_SITE_IS_FOLLOWED,
        purpose: "so that this cluster can become a standby cluster",
        cancel: "pgctl procedure cancel site-follow",
    };
    shutdown.wait(view, holder)
}

/// Returns the step after the primary's term (its epoch) has ended: once a majority of the voters confirms that, the
/// cluster becomes a standby cluster.
pub(super) fn follow(view: &CoordinatorView<'_>, ended: &EndedEpoch<'_>) -> Step {
    let epoch = view.state.epoch;
    shutdown::confirm(view, ended, |released| {
        site::command(view, SiteCommand::Stopped { epoch, released })
    })
}

/// Makes the node with the most WAL the standby leader (the node that streams from the source cluster), waits until it
/// has disconnected from the source, and then makes it the primary.
pub(super) fn promote(view: &CoordinatorView<'_>) -> Step {
    let leader = match site::ensure_leader(view, site::most_advanced(view)) {
        Ok(leader) => leader,
        Err(decision) => return Step::Wait(Wait::blocked(*decision)),
    };
    let is_receiving = site::standby(view, leader).is_some_and(|standby| standby.upstream.is_some());
    let decision = if is_receiving {
        let reason = check::NO_OTHER_SITE_IS_FOLLOWED.waiting(
            format!(
                "node \"{}\" is still receiving WAL from the source cluster",
                view.name(leader)
            ),
            "No action is needed. The node disconnects shortly.",
        );
        Decision::wait("wait-for-the-end-of-the-stream", reason)
    } else {
        bootstrap::grant_first_epoch(view, leader)
    };
    Step::Wait(Wait::blocked(decision))
}
