//! Decides whether a failover waits for a node that has more logical slots than those that have *pledged*, that is,
//! abandoned the old primary and reported their WAL positions.
//!
//! This must be decided before the *grant*, the log entry that names the next primary, because PostgreSQL drops the
//! copies of slots that the new primary lacks. It only delays the grant, so it does not affect which commits survive.

use super::{CoordinatorView, candidate};
use agent_core::cluster::{Cause, EpochChange, Fitness, Switchover};
use agent_core::ids::NodeId;
use agent_core::view::{PgObservation, Server};
use std::time::Duration;

/// A primary that crashes again within this many milliseconds of its restart is replaced, whatever slots it has.
const RESTART_INTERVAL_MS: u64 = 600_000;

/// Returns whether no operator has chosen the next primary, or a switchover's target has pledged no position.
fn is_automatic(view: &CoordinatorView<'_>) -> bool {
    let round = view.memory.round.as_ref();
    let lacks_target = |it: &Switchover| round.is_some_and(|round| round.position_of(it.to).is_none());
    view.state.manual_failover.is_none() && view.state.switchover.as_ref().is_none_or(lacks_target)
}

/// Returns whether an automatic failover has not used up `slot_wait_ms`.
fn may_wait(view: &CoordinatorView<'_>) -> bool {
    let round = view.memory.round.as_ref();
    let waited = round.map_or(Duration::ZERO, |round| view.now.since(round.started));
    is_automatic(view) && waited < Duration::from_millis(view.state.settings.slot_wait_ms)
}

/// Returns whether a node has data that its agent is expected to start, and has not just failed to become primary.
fn may_start(fitness: &Fitness<'_>, pg: &PgObservation) -> bool {
    !matches!(
        pg.server,
        Server::NoData | Server::Unusable { .. } | Server::Busy { .. }
    ) && pg.diverged.is_none()
        && fitness.is_healthy()
        && fitness.failed_attempt.is_none()
}

/// Returns a standby that is worth waiting for, because `change` would lose logical slots that it has.
pub(super) fn awaited_standby(view: &CoordinatorView<'_>, change: &EpochChange) -> Option<NodeId> {
    let candidates = view.candidates();
    if candidates.observation(change.to).is_none() || !may_wait(view) {
        return None;
    }
    let chosen = candidates.assess(change.to);
    let is_worth_waiting_for = |standby: &Fitness<'_>| {
        let is_better = standby.lost_slots.len() < chosen.lost_slots.len() && standby.rank > chosen.rank;
        let is_expected = candidates
            .observation(standby.node)
            .is_some_and(|pg| may_start(standby, pg));
        standby.is_eligible() && is_better && is_expected
    };
    let best = candidates
        .standbys()
        .filter(is_worth_waiting_for)
        .max_by_key(|standby| standby.rank);
    best.map(|standby| standby.node)
}

/// Returns whether the primary's server has stopped, is worth starting again, and has more logical slots than any
/// standby that can still be promoted in time. A primary that the other voters have found unable to serve is not worth it.
pub(super) fn only_crashed_primary_has_slots(view: &CoordinatorView<'_>) -> bool {
    let candidates = view.candidates();
    let Some((holder, pg)) = view.state.holder.zip(candidates.last_primary()) else {
        return false;
    };
    let has_stopped =
        candidate::current_receipt(view).is_some_and(|receipt| receipt.epoch == view.state.epoch);
    if !has_stopped || !is_automatic(view) || !is_in_time(view, holder) {
        return false;
    }
    let primary = candidates.assess(holder);
    let is_worth_starting =
        may_start(&primary, pg) && !view.memory.lease_was_withheld && !was_just_restarted(view);
    if !is_worth_starting || pg.consumer_slots.is_empty() {
        return false;
    }
    let mut standbys = candidates
        .standbys()
        .filter(|standby| standby.is_eligible() && is_in_time(view, standby.node));
    standbys.all(|standby| standby.lost_slots.len() > primary.lost_slots.len())
}

/// Returns whether `node` has pledged with a position, or may still be waited for.
fn is_in_time(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let round = view.memory.round.as_ref();
    may_wait(view) || round.is_some_and(|round| round.position_of(node).is_some())
}

/// Returns whether the primary was promoted again after its own failure within `RESTART_INTERVAL_MS`.
fn was_just_restarted(view: &CoordinatorView<'_>) -> bool {
    let mut grants = view.state.history.iter().rev();
    let (Some(last), Some(previous)) = (grants.next(), grants.next()) else {
        return false;
    };
    matches!(last.cause, Cause::Failover | Cause::Renewal)
        && last.holder == previous.holder
        && view.wall.0.abs_diff(last.granted_at.0) < RESTART_INTERVAL_MS
}
