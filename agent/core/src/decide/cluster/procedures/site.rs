//! Turns a cluster into a standby cluster, and promotes one.

use super::shutdown::{self, Shutdown};
use super::step::{Step, Wait};
use crate::cluster::SiteAct;
use crate::decide::Decision;
use crate::decide::cluster::failover::EndedEpoch;
use crate::decide::cluster::{CoordinatorView, creation, site};
use crate::ids::NodeId;
use crate::reason::Reason;

const ID: &str = "no-other-site-is-followed";

pub(super) fn stopping(view: &CoordinatorView<'_>, holder: NodeId) -> Step {
    let shutdown = Shutdown {
        rule: "site-stopping",
        reason: ID,
        purpose: "so that this cluster can become a standby cluster",
        cancel: "pgctl procedure cancel site-follow",
    };
    shutdown.wait(view, holder)
}

pub(super) fn follow(view: &CoordinatorView<'_>, ended: &EndedEpoch<'_>) -> Step {
    let epoch = view.state.epoch;
    shutdown::confirm(view, ended, |released| {
        site::command(view, SiteAct::Stopped { epoch, released })
    })
}

pub(super) fn promote(view: &CoordinatorView<'_>) -> Step {
    let lead = match site::appoint(view, site::furthest(view)) {
        Ok(lead) => lead,
        Err(decision) => return Step::Wait(Wait::blocked(*decision)),
    };
    let receives = site::standby(view, lead).is_some_and(|standby| standby.upstream.is_some());
    let decision = if receives {
        let reason = Reason::shut(
            ID,
            format!(
                "node \"{}\" is still receiving WAL from the source cluster",
                view.name(lead)
            ),
            "No action is needed. The node disconnects shortly.",
        );
        Decision::wait("wait-for-the-end-of-the-stream", reason)
    } else {
        creation::grant(view, lead)
    };
    Step::Wait(Wait::blocked(decision))
}
