//! Keeps logical replication slots through a failover, by finding the nodes that are worth waiting for.
//!
//! The wait must precede the *grant*, the log entry that names the next primary, because PostgreSQL drops the copies of
//! slots that the new primary lacks. It only delays the grant, so it does not affect which commits survive.
//!
//! There are two decisions:
//!
//! * `awaited_standby`: a standby has slots that the chosen node lacks, so the failover waits for that standby.
//! * `only_crashed_primary_has_slots`: the crashed primary has more slots than any standby, so it should be started
//!   and promoted again.
//!
//! | Term | Meaning |
//! |---|---|
//! | pledge | A node abandons the old primary and reports its WAL position. Only then can it be promoted. |
//! | round | The collection of the pledges for one failover (`view.memory.round`). |
//! | `Fitness` | The assessment of a node as the next primary. `lost_slots` are the slots that it lacks. |
//! | rank | The overall preference among nodes, which also weighs health and priority. Greater is better. |

use super::{CoordinatorView, candidate};
use agent_core::cluster::{Candidates, Cause, EpochChange, Fitness};
use agent_core::ids::NodeId;
use agent_core::view::{PgObservation, Server};
use std::time::Duration;

/// A primary that crashes again within this many milliseconds of its restart is replaced, whatever slots it has.
const RESTART_INTERVAL_MS: u64 = 600_000;

/// Whether this change of primary may wait for a node because of its slots.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SlotWait {
    /// An operator has chosen the next primary, so the slots of other nodes do not matter.
    Overridden,
    /// Less than `slot_wait_ms` has passed since the round began.
    Allowed,
    /// Only the nodes that have already pledged still count.
    TimedOut,
}

impl SlotWait {
    fn of(view: &CoordinatorView<'_>) -> SlotWait {
        if operator_choice_applies(view) {
            return SlotWait::Overridden;
        }
        let round = view.memory.round.as_ref();
        let waited = round.map_or(Duration::ZERO, |round| view.now.since(round.started));
        if waited < Duration::from_millis(view.state.settings.slot_wait_ms) {
            SlotWait::Allowed
        } else {
            SlotWait::TimedOut
        }
    }
}

/// Returns whether a manual failover or a switchover determines the next primary. Once the round has begun, a
/// switchover does so only if its target has pledged a position. Until then it is treated like a failover.
fn operator_choice_applies(view: &CoordinatorView<'_>) -> bool {
    if view.state.manual_failover.is_some() {
        return true;
    }
    let Some(switchover) = &view.state.switchover else {
        return false;
    };
    view.memory.round.is_none() || has_pledged(view, switchover.to)
}

fn has_pledged(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let round = view.memory.round.as_ref();
    round.is_some_and(|round| round.position_of(node).is_some())
}

/// Returns a standby that is worth waiting for, because the proposed grant `change` would lose its logical slots.
pub(super) fn awaited_standby(view: &CoordinatorView<'_>, change: &EpochChange) -> Option<NodeId> {
    let candidates = view.candidates();
    if candidates.observation(change.to).is_none() || SlotWait::of(view) != SlotWait::Allowed {
        return None;
    }
    let chosen = candidates.assess(change.to);
    let is_worth_waiting_for = |standby: &Fitness<'_>| {
        let is_better = standby.lost_slots.len() < chosen.lost_slots.len() && standby.rank > chosen.rank;
        let is_expected = candidates
            .observation(standby.node)
            .is_some_and(|pg| is_expected_to_start(standby, pg));
        standby.is_eligible() && is_better && is_expected
    };
    let best = candidates
        .standbys()
        .filter(is_worth_waiting_for)
        .max_by_key(|standby| standby.rank);
    best.map(|standby| standby.node)
}

/// Returns whether the crashed primary has more logical slots than any standby that can still be promoted in time.
pub(super) fn only_crashed_primary_has_slots(view: &CoordinatorView<'_>) -> bool {
    let wait = SlotWait::of(view);
    if wait == SlotWait::Overridden {
        return false;
    }
    let candidates = view.candidates();
    let Some(primary) = restartable_primary_with_slots(view, &candidates) else {
        return false;
    };
    let is_in_time = |node: NodeId| wait == SlotWait::Allowed || has_pledged(view, node);
    if !is_in_time(primary.node) {
        return false;
    }
    let mut rivals = candidates
        .standbys()
        .filter(|standby| standby.is_eligible() && is_in_time(standby.node));
    rivals.all(|standby| standby.lost_slots.len() > primary.lost_slots.len())
}

/// Assesses the old primary, if it has logical slots and its server has stopped but is worth starting again.
fn restartable_primary_with_slots<'a>(
    view: &CoordinatorView<'_>,
    candidates: &Candidates<'a>,
) -> Option<Fitness<'a>> {
    let node = view.state.holder?;
    let pg = candidates.last_primary()?;
    if pg.consumer_slots.is_empty() || !primary_confirmed_its_stop(view) {
        return None;
    }
    // The voters withhold the lease from a primary that they find unable to serve.
    if view.memory.lease_was_withheld || was_just_restarted(view) {
        return None;
    }
    let primary = candidates.assess(node);
    is_expected_to_start(&primary, pg).then_some(primary)
}

/// Returns whether the primary's agent has confirmed, with a *fence receipt*, that its server has stopped.
fn primary_confirmed_its_stop(view: &CoordinatorView<'_>) -> bool {
    candidate::current_receipt(view).is_some_and(|receipt| receipt.epoch == view.state.epoch)
}

/// Returns whether a node has data that its agent is expected to start, and has not just failed to become primary.
fn is_expected_to_start(fitness: &Fitness<'_>, pg: &PgObservation) -> bool {
    let lacks_usable_data = matches!(
        pg.server,
        Server::NoData | Server::Unusable { .. } | Server::Busy { .. }
    );
    if lacks_usable_data || pg.diverged.is_some() {
        return false;
    }
    fitness.is_healthy() && fitness.failed_attempt.is_none()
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
