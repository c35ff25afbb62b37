//! Chooses the standby leader: the node of a standby cluster that streams from the source cluster. A standby cluster is
//! a read-only cluster at another site.
//!
//! The current standby leader is stored in `ClusterState::creator`, and `following` is set only in a standby cluster.

use super::{ClusterAction, CoordinatorView};
use crate::Decision;
use agent_core::catalog::check;
use agent_core::cluster::{Command, SiteCommand};
use agent_core::ids::NodeId;
use agent_core::view::{PgObservation, Server, StandbyView};
use pg_formats::Position;
use std::cmp::Reverse;
use std::time::Duration;

/// How long a new standby cluster waits for a node that may have data.
const DATA_WAIT: Duration = Duration::from_secs(30);

pub(super) fn command(view: &CoordinatorView<'_>, site_command: SiteCommand) -> Command {
    Command::Site {
        request: None,
        action: site_command,
        at: view.wall,
    }
}

/// Appoints or keeps the standby leader. Returns `None` unless this is a standby cluster.
pub(super) fn decide(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    view.state.following.as_ref()?;
    let best = best_leader(view).filter(|node| !should_wait_for_node_with_data(view, *node));
    Some(match ensure_leader(view, best) {
        Ok(_) => Decision::idle("follows-the-other-site"),
        Err(decision) => *decision,
    })
}

/// Returns the standby leader once it is `best`. Until then, the error is the decision that appoints it or waits.
pub(super) fn ensure_leader(
    view: &CoordinatorView<'_>,
    best: Option<NodeId>,
) -> Result<NodeId, Box<Decision<ClusterAction>>> {
    let Some(chosen) = best.or(view.state.creator) else {
        let reason = check::DATA_NODES_REPORTED.blocked(
            "waiting for the data nodes to report",
            "Start the agents on the data nodes.",
        );
        return Err(Box::new(Decision::wait("wait-for-data-nodes", reason)));
    };
    if view.state.creator != Some(chosen) {
        let command = command(view, SiteCommand::SetStandbyLeader { node: chosen });
        return Err(Box::new(Decision::execute(
            "lead-the-site",
            ClusterAction::Propose(command),
        )));
    }
    Ok(chosen)
}

/// Returns whether `best` would copy the source cluster although another node may hold a restored backup: it has not
/// reported yet, or could not read its data directory.
fn should_wait_for_node_with_data(view: &CoordinatorView<'_>, best: NodeId) -> bool {
    let best_has_no_data = server(view, best).is_some_and(|pg| pg.control.is_none());
    let has_waited = |since| view.now.since(since) >= DATA_WAIT;
    let cluster_is_new = view.state.creator.is_none() && !view.memory.epoch_since.is_some_and(has_waited);
    best_has_no_data
        && cluster_is_new
        && view.state.data_members().any(|(node, _)| {
            server(view, node).is_none_or(|pg| pg.control.is_none() && pg.server != Server::NoData)
        })
}

/// Returns what `node` last reported about its PostgreSQL server, unless the report is stale.
fn server<'a>(view: &'a CoordinatorView<'_>, node: NodeId) -> Option<&'a PgObservation> {
    view.reports
        .fresh(node, view.now, super::REPORT_MAX_AGE)
        .and_then(|report| report.pg.as_ref())
}

/// Returns the recently reported state of the node's server, if it runs as a standby.
pub(super) fn standby<'a>(view: &'a CoordinatorView<'_>, node: NodeId) -> Option<&'a StandbyView> {
    match &server(view, node)?.server {
        Server::Standby(standby) => Some(standby),
        _ => None,
    }
}

/// Returns the reporting data nodes that are neither fenced nor in maintenance.
fn eligible_nodes<'a>(view: &'a CoordinatorView<'_>) -> impl Iterator<Item = NodeId> + 'a {
    let state = &view.state;
    let data = state.data_members().map(|(node, _)| node);
    data.filter(|node| !state.fenced.contains_key(node) && !state.maintenance.contains(node))
        .filter(|node| server(view, *node).is_some())
}

/// Returns whether `node` is the standby leader, and its server has missed a status query but does not hang yet.
fn is_slow_leader(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let is_slow = |pg: &PgObservation| {
        matches!(pg.server, Server::Unresponsive { .. })
            && pg.postmaster_pid.is_some()
            && pg.probes.slowest().1.silent_ms < view.state.settings.hang_after_ms
    };
    view.state.creator == Some(node) && server(view, node).is_some_and(is_slow)
}

/// Chooses the standby leader. In order of importance, it prefers a running standby, a node with data, one that may be
/// promoted, the current standby leader, the furthest WAL position, and the lowest node ID.
fn best_leader(view: &CoordinatorView<'_>) -> Option<NodeId> {
    let state = &view.state;
    let rank = |node: NodeId| {
        let position = standby(view, node).map(|standby| standby.position);
        let has_data = server(view, node).is_some_and(|pg| pg.control.is_some());
        (
            position.is_some() || is_slow_leader(view, node),
            has_data,
            state.no_failover_reason(node).is_none(),
            state.creator == Some(node),
            position,
            Reverse(node),
        )
    };
    eligible_nodes(view).max_by_key(|node| rank(*node))
}

/// Returns the promotable node with the most WAL. If the standby leader is down, that is another node. Ties go to the
/// higher rank, then the standby leader, then the lowest node ID.
pub(super) fn most_advanced(view: &CoordinatorView<'_>) -> Option<NodeId> {
    let state = &view.state;
    let assessed = state.data_members().map(|(node, _)| view.assess(node));
    let ranked = assessed.filter(|it| it.is_eligible()).filter_map(|it| {
        let position: Position = it.standby?.position;
        Some((
            position,
            it.rank,
            state.creator == Some(it.node),
            Reverse(it.node),
        ))
    });
    ranked.max().map(|(.., Reverse(node))| node)
}
