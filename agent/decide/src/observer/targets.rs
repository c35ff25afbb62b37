//! Chooses what a node's observer measures: the primary (`state.holder`), and a standby as a *control*, which tells a
//! fault of the observer's own network from one of the primary.
//!
//! The observers are the *voters*, which renew the primary's lease, and the standbys of a `strict` primary. They judge
//! it over a *window* of `service_window_ms`. `state.promotion` is set once the primary accepts writes.

use agent_core::cluster::{ClusterState, SwitchoverPhase, SyncMode};
use agent_core::ids::NodeId;
use agent_core::service::ServiceFailover;
use agent_core::time::MonoTime;
use agent_core::view::{ClusterView, NodeReport, REPORT_MAX_AGE, Server};
use pg_formats::TimelineId;
use std::time::Duration;

/// Returns the primary that `me` must measure, with the timeline that identifies its promotion. Besides the voters, the
/// standbys of a `strict` primary measure it. A new or restarted primary is measured once it accepts writes, or once its
/// first commit is late, because the cause may be that no node reaches it.
#[must_use]
pub fn subject(
    state: &ClusterState,
    me: NodeId,
    view: &ClusterView,
    now: MonoTime,
) -> Option<(NodeId, TimelineId)> {
    let holder = state.holder.filter(|holder| *holder != me)?;
    let first_commit_is_late = || {
        let window = Duration::from_millis(state.settings.service_window_ms());
        let lease = view.fresh(holder, now, window).and_then(|report| report.holder);
        lease.is_some_and(|it| it.epoch == state.epoch && it.first_commit_is_late)
    };
    let must_serve = state.clients.refused.is_none() && (is_established(state) || first_commit_is_late());
    let is_enabled = state.settings.service_failover != ServiceFailover::Off;
    let is_observer = state.voters.votes(me) || is_strict_standby(state, me);
    (must_serve && is_enabled && is_observer).then_some((holder, state.timeline))
}

/// Returns whether the primary has accepted writes, and is not being stopped or restarted. No report then affects
/// [`subject`].
#[must_use]
pub fn is_established(state: &ClusterState) -> bool {
    let is_stopping = state
        .switchover
        .as_ref()
        .is_some_and(|it| it.phase == SwitchoverPhase::Stopping);
    state.promotion.is_some() && !is_stopping
}

/// Returns whether `node` streams directly from a `strict` primary, and could confirm its commits. Only such standbys
/// know whether the primary is cut off from them, and they need not be voters.
fn is_strict_standby(state: &ClusterState, node: NodeId) -> bool {
    state.settings.sync_mode == SyncMode::Strict
        && state.confirms_after_promotion(node)
        && state.data_members().any(|(member, _)| member == node)
        && state
            .streams_from(node)
            .is_none_or(|upstream| state.holder == Some(upstream))
}

/// Returns the reports that an observer relies on. The primary's counts for a whole window, because its network may be
/// at fault.
#[must_use]
pub fn relevant_reports<'a>(
    state: &ClusterState,
    view: &'a ClusterView,
    now: MonoTime,
) -> Vec<&'a NodeReport> {
    let window = Duration::from_millis(state.settings.service_window_ms());
    let max_age = |sender| {
        if state.holder == Some(sender) {
            window
        } else {
            REPORT_MAX_AGE
        }
    };
    let fresh = |sender: &NodeId| view.fresh(*sender, now, max_age(*sender)).map(|report| &**report);
    view.reports.keys().filter_map(fresh).collect()
}

/// Returns the standby that serves as the control: another node if possible, since that tests the network.
#[must_use]
pub fn control(state: &ClusterState, me: NodeId, reports: &[&NodeReport]) -> Option<NodeId> {
    let standbys = reports
        .iter()
        .filter(|report| is_standby_with_logins(state, report));
    // The nodes that have failed to connect to `standby`.
    let failing_clients = |standby: NodeId| -> Vec<NodeId> {
        let failing = reports
            .iter()
            .filter(|report| report.connection_error(standby).is_some());
        failing.map(|report| report.node).collect()
    };
    // If only the primary cannot connect to a standby, its own network may be at fault.
    let is_reachable = |standby: &NodeId| {
        failing_clients(*standby)
            .iter()
            .all(|client| state.holder == Some(*client))
    };
    standbys
        .map(|report| report.node)
        .filter(is_reachable)
        .min_by_key(|standby| (failing_clients(*standby).len(), *standby == me))
}

/// Returns whether `report` is from a standby on which new sessions (the probe `fresh`) start on time.
fn is_standby_with_logins(state: &ClusterState, report: &NodeReport) -> bool {
    let pg = report.pg.as_ref().filter(|_| state.holder != Some(report.node));
    pg.is_some_and(|pg| matches!(pg.server, Server::Standby(_)) && !pg.probes.fresh.is_late())
}
