//! Chooses the node that restarts next in a rolling restart. A standby must not be needed for commits meanwhile.
//!
//! `rolling.left` has the nodes that remain. With `in_place`, the primary restarts without a switchover. The
//! synchronous *rule* makes commits wait for `k` of its `members`. `state.promotion` is set once the primary has
//! accepted writes.

use super::{condition, observation};
use crate::cluster::CoordinatorView;
use crate::cluster::procedures::lockout;
use agent_core::catalog::check;
use agent_core::cluster::{PrimaryCondition, RollingRestart, SyncRule};
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::view::{Server, ServerPhase};
use std::collections::BTreeSet;

/// Chooses the next node to restart, normally standbys first. With an in-place restart the primary goes first, because
/// standbys can lower a parameter only after the primary has. So does a primary that refuses connections.
pub(super) fn next_node(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rolling: &RollingRestart,
) -> Result<NodeId, Reason> {
    let mut standbys: Vec<NodeId> = rolling
        .left
        .iter()
        .copied()
        .filter(|node| *node != primary)
        .collect();
    let needs_no_standby_first = rolling.in_place || standbys.is_empty();
    if primary_comes_first(view, primary, rolling)
        || (rolling.left.contains(&primary) && needs_no_standby_first)
    {
        return Ok(primary);
    }
    // Delayed standbys come last, because they confirm no commits for a long time after their restart. One that is out
    // of service comes first: its restart takes nothing away, and may bring it back.
    standbys.sort_by_key(|node| (is_delayed(view, *node), view.is_streaming(*node)));
    let mut candidates = standbys.iter().copied();
    candidates
        .find(|node| standby_can_restart(view, primary, rolling, *node))
        .ok_or_else(|| {
            let names: Vec<String> = standbys.iter().map(|node| view.name(*node)).collect();
            check::COMMITS_GO_ON_MEANWHILE.waiting(
                format!(
                    "each remaining node is required for synchronous commits or is not reporting: {}",
                    names.join(", ")
                ),
                "Wait for another standby to stream. Check \"pgctl list\".",
            )
        })
}

/// Returns whether the primary is still to be restarted, and would not accept a restarted standby before that.
pub(super) fn primary_comes_first(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rolling: &RollingRestart,
) -> bool {
    rolling.left.contains(&primary)
        && view.state.promotion.is_some()
        && (condition(view, primary) == PrimaryCondition::RefusesLogins
            || lockout::locked_out(view, primary).is_some())
}

fn standby_can_restart(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rolling: &RollingRestart,
    node: NodeId,
) -> bool {
    view.fresh_report(node).is_some()
        && !must_replay_first(view, rolling, node)
        && commits_continue_without(view, primary, node)
}

/// After an in-place restart of the primary, a standby must replay the new settings before its own restart.
fn must_replay_first(view: &CoordinatorView<'_>, rolling: &RollingRestart, node: NodeId) -> bool {
    // A broken server may need its restart to replay that WAL, and a delayed one keeps the old values.
    if is_server_broken(view, node) || is_delayed(view, node) {
        return false;
    }
    rolling.in_place && !has_replayed_restart(view, rolling, node)
}

fn is_delayed(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    view.state.delay_ms(node) > 0
}

/// Returns whether the server of `node` is stopped, or cannot be queried for another reason than its startup.
fn is_server_broken(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    observation(view, node).is_some_and(|pg| match pg.server {
        Server::Down | Server::Unusable { .. } => true,
        Server::Unresponsive { .. } => pg.probes.slowest().1.is_late(),
        Server::Starting { phase } => matches!(phase, ServerPhase::RefusingAgent | ServerPhase::Stopping),
        Server::NoData | Server::Busy { .. } | Server::Standby(_) | Server::Primary(_) => false,
    })
}

/// Returns whether a standby has replayed the WAL from the primary's restart, which records the lowered parameters. A
/// standby that restarts earlier starts with the old values. `granted_at` is the position of a primary that
/// needed a new epoch for its restart.
fn has_replayed_restart(view: &CoordinatorView<'_>, rolling: &RollingRestart, node: NodeId) -> bool {
    match (
        observation(view, node).map(|pg| &pg.server),
        view.state.granted_at,
    ) {
        (Some(Server::Standby(standby)), Some(granted)) => {
            standby.replay > granted.lsn && Some(standby.replay) >= rolling.resumed_at
        }
        _ => false,
    }
}

/// Returns whether `node` may go down as far as synchronous commits are concerned: either they can continue without it,
/// or they would block whichever standby is restarted. A node that commits do not wait for always may.
fn commits_continue_without(view: &CoordinatorView<'_>, primary: NodeId, node: NodeId) -> bool {
    let Some(rule) = view.state.sync_rule().filter(|rule| rule.members.contains(&node)) else {
        return true;
    };
    let Some(streaming) = streaming_members(view, primary, rule, node) else {
        return false;
    };
    // Wait while the synchronous rule is changing, except that a failing primary may never complete the change.
    if view.state.has_multiple_sync_rules() && !condition(view, primary).is_failing() {
        return false;
    }
    let required_confirmations = rule.k as usize;
    let has_no_spare_member = rule.members.len() <= required_confirmations;
    if has_no_spare_member || !streaming.contains(&node) {
        return true;
    }
    streaming.len() > required_confirmations
}

/// Returns the members of `rule` that stream from the primary, or `None` if that is unknown.
fn streaming_members(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rule: &SyncRule,
    next_to_restart: NodeId,
) -> Option<BTreeSet<NodeId>> {
    if let Some(Server::Primary(server)) = observation(view, primary).map(|pg| &pg.server) {
        return Some(view.state.members_streaming(&server.standbys));
    }
    if !condition(view, primary).is_failing() {
        return None;
    }
    // The primary's agent has no session, so only the standbys' own reports show who streams. To be safe, assume that
    // the node to be restarted does, unless its server is known to be broken.
    let may_stream = |member: &NodeId| {
        view.is_streaming(*member) || (*member == next_to_restart && !is_server_broken(view, *member))
    };
    Some(rule.members.iter().copied().filter(may_stream).collect())
}
