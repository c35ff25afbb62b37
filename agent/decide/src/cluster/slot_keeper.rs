//! Decides whether a failover waits for a node that has more logical slots than those that have pledged.
//!
//! This must be decided before the grant, because PostgreSQL drops the copies of slots that the new primary lacks. It
//! only delays the grant, so it does not affect which commits survive.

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
    candidates.observation(change.to).filter(|_| may_wait(view))?;
    let chosen = candidates.assess(change.to);
    let keepers = candidates.standbys().filter(|it| {
        it.is_eligible()
            && it.lost_slots.len() < chosen.lost_slots.len()
            && it.rank > chosen.rank
            && candidates
                .observation(it.node)
                .is_some_and(|pg| may_start(it, pg))
    });
    keepers.max_by_key(|it| it.rank).map(|it| it.node)
}

/// Returns whether the primary's server has stopped, is worth starting again, and has more logical slots than any
/// standby that can still be promoted in time. A primary that the other voters have found unable to serve is not worth it.
pub(super) fn only_crashed_primary_has_slots(view: &CoordinatorView<'_>) -> bool {
    let candidates = view.candidates();
    let Some((holder, pg)) = view.state.holder.zip(candidates.last_primary()) else {
        return false;
    };
    let mut grants = view.state.history.iter().rev();
    let was_just_restarted = grants.next().zip(grants.next()).is_some_and(|(last, previous)| {
        matches!(last.cause, Cause::Failover | Cause::Renewal)
            && last.holder == previous.holder
            && view.wall.0.abs_diff(last.granted_at.0) < RESTART_INTERVAL_MS
    });
    let primary = candidates.assess(holder);
    let has_pledged = |node| {
        view.memory
            .round
            .as_ref()
            .is_some_and(|it| it.position_of(node).is_some())
    };
    let is_in_time = |node| may_wait(view) || has_pledged(node);
    let mut standbys = candidates
        .standbys()
        .filter(|it| it.is_eligible() && is_in_time(it.node));
    is_automatic(view)
        && is_in_time(holder)
        && candidate::current_receipt(view).is_some_and(|receipt| receipt.epoch == view.state.epoch)
        && !view.memory.lease_was_withheld
        && !was_just_restarted
        && may_start(&primary, pg)
        && !pg.consumer_slots.is_empty()
        && standbys.all(|it| it.lost_slots.len() > primary.lost_slots.len())
}
