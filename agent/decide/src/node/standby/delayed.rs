//! Reconfigures a delayed standby (`recovery_min_apply_delay`) that is still replaying its local WAL. That can take as
//! long as its delay, so a change cannot wait until the server counts as a running standby.
//!
//! The node is *pledged* if a failover is in progress and it has durably abandoned the old primary. `view.conf` is the
//! configuration that this agent has written, and `view.without_upstream()` the one that the cluster's state asks for.

use super::is_pledged;
use crate::node::{Conf, Decision, NodeAction, NodeView, SUSPENDED_DELAY_MS};
use agent_core::cluster::{Pledged, Quorum};
use agent_core::view::{Server, ServerPhase};

/// Returns the decision that shortens the delay or updates the settings, if either is due.
pub(super) fn reconfigure_delayed_standby(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let configure = |conf: Conf| NodeAction::Configure { conf, lineage: None };
    if is_pledged(view) {
        let conf = with_delay_for_pledge(view)?;
        return Some(Decision::execute("shorten-the-delay", configure(conf)));
    }
    if let Some(conf) = with_shorter_delay(view) {
        return Some(Decision::execute("shorten-the-delay", configure(conf)));
    }
    let conf = with_current_settings(view)?;
    Some(Decision::execute("configure-delayed-standby", configure(conf)))
}

/// Returns a new configuration if the replay delay was shortened. A delayed standby counts as starting until it has
/// replayed its local WAL, so the change cannot wait for that.
fn with_shorter_delay(view: &NodeView<'_>) -> Option<Conf> {
    let desired = view.without_upstream();
    let wait_event = view
        .pg
        .not_streaming
        .as_ref()
        .and_then(|it| it.replay_wait_event.as_deref());
    // `conf` is `None` until this agent has written the configuration. The server's delay is then unknown, but its wait
    // event shows whether it has one.
    match &view.conf {
        Some(conf) => (conf.apply_delay_ms > desired.apply_delay_ms).then(|| Conf {
            apply_delay_ms: desired.apply_delay_ms,
            ..conf.clone()
        }),
        None => (desired.apply_delay_ms == 0 && wait_event == Some("RecoveryApplyDelay")).then_some(desired),
    }
}

/// Returns a new configuration if a delayed standby that replays its local WAL may lack the cluster's settings.
fn with_current_settings(view: &NodeView<'_>) -> Option<Conf> {
    if view.state.delay_ms(view.me) == 0 || view.pg.server.phase() != Some(ServerPhase::Replaying) {
        return None;
    }
    let desired = view.without_upstream();
    match &view.conf {
        Some(conf) => (conf.settings != desired.settings).then(|| Conf {
            settings: desired.settings,
            ..conf.clone()
        }),
        // The server needs no upstream until it has replayed its local WAL.
        None => Some(desired),
    }
}

/// Returns a configuration with a shorter replay delay for a pledged standby that has restarted. It has no position,
/// and cannot send its WAL, until it has replayed that WAL. So its delay is suspended if the failover depends on it.
fn with_delay_for_pledge(view: &NodeView<'_>) -> Option<Conf> {
    let mut desired = view.without_upstream();
    let is_suspended = desired.apply_delay_ms > 0 && failover_depends_on_this_node(view);
    if is_suspended {
        desired.apply_delay_ms = SUSPENDED_DELAY_MS;
    }
    let current = view.conf.as_ref().map(|conf| conf.apply_delay_ms);
    // Until this agent has written the configuration, the current delay is unknown.
    let is_shorter = current.map_or(is_suspended, |current| current > desired.apply_delay_ms);
    (is_shorter && view.pg.server.phase() == Some(ServerPhase::Replaying)).then_some(desired)
}

/// Returns whether another node could be promoted, and only this node's WAL is missing to prove that no acknowledged
/// commit is lost.
fn failover_depends_on_this_node(view: &NodeView<'_>) -> bool {
    let state = &view.state;
    let others = || {
        let peers = view.peers.iter().filter(|peer| peer.node != view.me);
        peers.filter_map(|peer| Some((peer.node, peer.pg.as_ref()?)))
    };
    // A quorum is the set of nodes that may have acknowledged a commit. It is covered if the available data directories
    // must include one that has each of its commits.
    let mut available: Pledged = others()
        .filter(|(_, pg)| !matches!(pg.server, Server::Unusable { .. }))
        .map(|(node, pg)| (node, pg.data))
        .collect();
    let quorums = Quorum::possible(&state.sync);
    let is_covered = |nodes: &Pledged| quorums.iter().all(|quorum| quorum.covered_by(nodes));
    let is_covered_without = is_covered(&available);
    available.insert(view.me, view.pg.data);
    others().any(|(node, pg)| state.is_auto_promotable(node) && pg.position().is_some())
        && !is_covered_without
        && is_covered(&available)
}
