//! Decides how the primary stops for a switchover, or for a procedure that stops the whole cluster.
//!
//! A clean shutdown is preferred. Otherwise the server is killed. Both give up the *lease*, the time-limited permission
//! to be primary during one numbered *epoch*. Only a restart in place keeps it. `state.timeline` is the timeline that
//! is reserved for the epoch, and `state.promotion` is set once its primary has accepted writes.

use super::{Tenure, keep_during, release};
use crate::node::{NodeView, restarts};
use agent_core::cluster::SitePhase;
use agent_core::view::Server;

/// Stops the primary for a procedure, as soon as no `operation` is in progress on the server. The shutdown has its own
/// timeout, so the health probes do not interrupt it.
pub(super) fn stop_for_procedure(view: &NodeView<'_>, operation: Option<&str>) -> Option<Tenure> {
    let cluster_stop = cluster_stop_reason(view);
    let switchover_stop = switchover_needs_stop(view) && view.has_lease();
    if cluster_stop.is_none() && !switchover_stop {
        return None;
    }
    if let Some(name) = operation {
        return Some(keep_during(name));
    }
    Some(match cluster_stop {
        Some(why) => stop_with_cluster(view, why),
        None => stop_for_switchover(view),
    })
}

/// Describes the procedure that stops the whole cluster, if there is one.
fn cluster_stop_reason(view: &NodeView<'_>) -> Option<&'static str> {
    let state = &view.state;
    let site_phase = state.following.as_ref().map(|following| following.phase);
    if state.restores.running.is_some() {
        Some("the cluster is stopped for an in-place restore")
    } else if site_phase == Some(SitePhase::Stopping) {
        Some("the cluster is stopped to become a standby cluster")
    } else if state.stopped_by_upgrade().is_some() {
        Some("the cluster is stopped for a major upgrade")
    } else {
        None
    }
}

/// Returns whether a switchover has requested a stop of this primary, which a restart has not yet fulfilled.
fn switchover_needs_stop(view: &NodeView<'_>) -> bool {
    view.state.is_stopped_by_switchover(view.me) && restarts::completed_restart(view).is_none()
}

fn stop_with_cluster(view: &NodeView<'_>, why: &'static str) -> Tenure {
    if !can_shut_down_cleanly(view) {
        return release("end-the-epoch", why);
    }
    let rule = "stop-the-primary";
    Tenure::ShutDown { rule, why }
}

/// A switchover from this node to itself is a restart in place, which keeps the lease.
fn stop_for_switchover(view: &NodeView<'_>) -> Tenure {
    let (rule, why) = ("stop-for-switchover", "the primary is stopped for a switchover");
    if !can_shut_down_cleanly(view) {
        return release("end-the-epoch", why);
    }
    match view.state.restart_in_place(view.me) {
        Some(switchover) if is_known_primary(view) => Tenure::Restart(switchover.request.clone()),
        _ => Tenure::ShutDown { rule, why },
    }
}

/// Returns whether a planned stop uses a clean shutdown. Otherwise the server is killed.
fn can_shut_down_cleanly(view: &NodeView<'_>) -> bool {
    // A clean shutdown reports the end of WAL from the data directory, so that must be the cluster's.
    if view.foreign_system_id().is_some() {
        return false;
    }
    let is_switchover = switchover_needs_stop(view);
    match &view.pg.server {
        // A switchover hands over this epoch's WAL, so the server must be on this epoch's timeline.
        Server::Primary(primary) if is_switchover => primary.position.timeline >= view.state.timeline,
        Server::Primary(_) => true,
        // Operators often request a switchover because the primary rejects logins, so it needs no session.
        Server::Starting { .. } | Server::Unresponsive { .. } => is_switchover,
        Server::Standby(_) | Server::Busy { .. } => false,
        Server::NoData | Server::Unusable { .. } | Server::Down => false,
    }
}

/// Returns whether the server is known to be this epoch's primary. Only then may it start as one again.
fn is_known_primary(view: &NodeView<'_>) -> bool {
    matches!(view.pg.server, Server::Primary(_))
        && view.state.promotion.is_some()
        && view.state.was_granted_with(view.pg.data)
        && !view.data_is_damaged()
}
