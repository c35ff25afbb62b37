//! Finds the nodes whose promotion would keep the most replication slots.
//!
//! This must be decided before the grant, because PostgreSQL drops the copies of slots that the new primary lacks. It
//! only ranks nodes and delays the grant, so it does not affect which commits survive.

use super::{CoordinatorView, candidate};
use agent_core::cluster::{Cause, EpochChange, Switchover};
use agent_core::ids::NodeId;
use agent_core::view::{PgObservation, SLOT_PREFIX, Server};
use std::cmp::Reverse;
use std::time::Duration;

/// A primary that crashes again within this many milliseconds of its restart is replaced, whatever slots it has.
const RESTART_INTERVAL_MS: u64 = 600_000;

fn observation<'a>(view: &'a CoordinatorView<'_>, node: NodeId) -> Option<&'a PgObservation> {
    view.fresh_report(node)?.pg.as_ref()
}

/// Returns the lease holder's last observation, if that is of the data directory which served clients.
fn last_primary<'a>(view: &'a CoordinatorView<'_>) -> Option<&'a PgObservation> {
    let (_, report) = view.reports.reports.get(&view.state.holder?)?;
    let pg = report.pg.as_ref()?;
    (view.state.promotion.is_some() && view.state.was_granted_with(pg.data)).then_some(pg)
}

/// Returns how many logical slots would survive the promotion of a node.
fn logical_slot_count(view: &CoordinatorView<'_>, pg: &PgObservation) -> usize {
    let expected = view.state.expected_slots(last_primary(view));
    expected
        .into_iter()
        .filter(|name| pg.has_usable_slot(name))
        .count()
}

/// Returns the responding standbys that could be promoted automatically.
fn standbys<'a>(view: &'a CoordinatorView<'_>) -> impl Iterator<Item = (NodeId, &'a PgObservation)> {
    let nodes = view.state.data_members().map(|(node, _)| node);
    nodes
        .filter(|node| view.state.holder != Some(*node) && candidate::is_eligible(view, *node))
        .filter_map(|node| Some((node, observation(view, node)?)))
}

/// Returns whether another standby has more slots than `node`. The consumers' logical slots count first.
pub(super) fn lacks_slots(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let primary_slots = last_primary(view).and_then(|pg| pg.slot_names.as_ref());
    let rank = |pg: &PgObservation| {
        let names = pg.slot_names.iter().flatten().filter(|name| {
            !name.starts_with(SLOT_PREFIX) && primary_slots.is_none_or(|all| all.contains(name))
        });
        (
            logical_slot_count(view, pg),
            Reverse(pg.missing_slots.names.len()),
            names.count(),
        )
    };
    let best = standbys(view).map(|(_, pg)| rank(pg)).max();
    observation(view, node).is_some_and(|pg| Some(rank(pg)) < best)
}

/// Returns whether an automatic failover has not used up `slot_wait_ms`. A switchover counts as one while its
/// target has pledged no position.
fn may_wait(view: &CoordinatorView<'_>) -> bool {
    let round = view.memory.round.as_ref();
    let waited = round.map_or(Duration::ZERO, |round| view.now.since(round.started));
    let lacks_target = |it: &Switchover| round.is_some_and(|round| round.position_of(it.to).is_none());
    view.state.manual_failover.is_none()
        && view.state.switchover.as_ref().is_none_or(lacks_target)
        && waited < Duration::from_millis(view.state.settings.slot_wait_ms)
}

/// Returns whether a node has data that its agent is expected to start, and has not just failed to become primary.
fn may_start(view: &CoordinatorView<'_>, node: NodeId, pg: &PgObservation) -> bool {
    !matches!(
        pg.server,
        Server::NoData | Server::Unusable { .. } | Server::Busy { .. }
    ) && pg.diverged.is_none()
        && candidate::is_healthy(view, node)
        && candidate::failed_attempt(view, node).is_none()
}

/// Returns a standby that is worth waiting for, because `change` would lose logical slots that it has.
pub(super) fn awaited_standby(view: &CoordinatorView<'_>, change: &EpochChange) -> Option<NodeId> {
    let kept = observation(view, change.to).map(|pg| logical_slot_count(view, pg))?;
    let counts = standbys(view)
        .filter(|(node, pg)| may_wait(view) && may_start(view, *node, pg))
        .map(|(node, pg)| (logical_slot_count(view, pg), node));
    counts
        .filter(|(count, _)| *count > kept)
        .max()
        .map(|(_, node)| node)
}

/// Returns whether the primary's server has stopped, is worth starting again, and has more logical slots than any
/// standby. A primary that the other voters have found unable to serve is not.
pub(super) fn only_crashed_primary_has_slots(view: &CoordinatorView<'_>) -> bool {
    let Some((holder, pg)) = view.state.holder.zip(last_primary(view)) else {
        return false;
    };
    let mut grants = view.state.history.iter().rev();
    let was_just_restarted = grants.next().zip(grants.next()).is_some_and(|(last, previous)| {
        matches!(last.cause, Cause::Failover | Cause::Renewal)
            && last.holder == previous.holder
            && view.wall.0.abs_diff(last.granted_at.0) < RESTART_INTERVAL_MS
    });
    let on_standbys = standbys(view).map(|(_, pg)| logical_slot_count(view, pg)).max();
    may_wait(view)
        && candidate::current_receipt(view).is_some_and(|receipt| receipt.epoch == view.state.epoch)
        && !view.memory.lease_was_withheld
        && !was_just_restarted
        && may_start(view, holder, pg)
        && logical_slot_count(view, pg) > on_standbys.unwrap_or(0)
}
