//! Builds the *grant* (`EpochChange`) for a chosen node: the log entry that makes it the primary of the next *epoch*, a
//! numbered period. The grant records its cause, and how much WAL it may lose.
//!
//! Its evidence comes from the nodes that have *pledged*: they have abandoned the old primary (`state.holder`), and
//! reported their WAL positions in a `Release`. A `ReleaseRound` collects those for one failover. The *promotion gate*
//! is the set of safety checks that a grant must pass.

use super::returning::{ends_aborted_restore, returning_primary};
use super::sync_rule::initial_sync_rule;
use super::{
    current_manual_failover, current_receipt, current_switchover_target, passes_gate, position_is_valid,
};
use crate::cluster::{CoordinatorView, ReleaseRound};
use agent_core::cluster::{Cause, EpochChange, EpochRecord, Release, SyncMode, UNKNOWN_LOSS};
use agent_core::ids::NodeId;
use pg_formats::Position;
use std::collections::BTreeMap;

/// The feature level from which the history stores `Cause::Start`.
const START_CAUSE_LEVEL: u64 = 6;

/// Builds the grant for `to`, with the positions in `released` as its proof.
pub(super) fn build_grant(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    released: BTreeMap<NodeId, Release>,
    to: NodeId,
    why: &str,
) -> EpochChange {
    let cause = requested_cause(view, to);
    let mut change = EpochChange {
        from: view.state.epoch,
        to,
        cause,
        why: why.to_owned(),
        receipt: current_receipt(view),
        sync: initial_sync_rule(view, to, &released),
        released,
        may_lose_bytes: None,
        at: view.wall,
        decided: None,
    };
    // Like a restart of the primary, the start of a stopped cluster is checked as a switchover to the same node.
    if cause == Cause::Failover && starts_stopped_cluster(view, to) {
        change.cause = Cause::Switchover;
        change.why = format!(
            "{} {}, with the whole cluster",
            view.name(to),
            EpochRecord::CLEAN_SHUTDOWN_MARKER
        );
    }
    if ends_aborted_restore(view, to) {
        change.why = format!("{why}, for a restore that was aborted");
    }
    change.may_lose_bytes = permitted_loss(view, round, &change);
    change
}

/// Gives a grant that has passed the promotion gate the cause with which it is stored. The gate checks the return of a
/// deliberately stopped primary as a switchover or a failover, and older agents can store it only as such.
pub(in crate::cluster) fn with_recorded_cause(
    view: &CoordinatorView<'_>,
    mut change: EpochChange,
) -> EpochChange {
    let is_start = requested_cause(view, change.to) == Cause::Failover
        && (starts_stopped_cluster(view, change.to) || ends_aborted_restore(view, change.to));
    if is_start && view.state.level >= START_CAUSE_LEVEL {
        change.cause = Cause::Start;
    }
    change
}

fn starts_stopped_cluster(view: &CoordinatorView<'_>, to: NodeId) -> bool {
    view.memory.was_stopped && returning_primary(view) == Some(to)
}

fn requested_cause(view: &CoordinatorView<'_>, to: NodeId) -> Cause {
    if current_manual_failover(view).is_some() {
        Cause::ManualFailover
    } else if current_switchover_target(view) == Some(to) {
        Cause::Switchover
    } else {
        Cause::Failover
    }
}

/// Returns the bytes of WAL that `change` may lose, if an operator or `async` mode permits a loss. A loss is recorded
/// only if the promotion gate cannot pass without it, because it exempts later grants from proving that no commit is
/// lost.
fn permitted_loss(view: &CoordinatorView<'_>, round: &ReleaseRound, change: &EpochChange) -> Option<u64> {
    let manual_failover = current_manual_failover(view);
    let loss_accepted = manual_failover.is_some_and(|request| request.accept_data_loss);
    let is_async_failover = manual_failover.is_none() && view.state.settings.sync_mode == SyncMode::Async;
    let is_permitted = loss_accepted || is_async_failover;
    if !is_permitted || passes_gate(view, change) {
        return None;
    }
    // Only an operator can accept a loss of unknown size.
    bytes_behind(view, round, change.to).or(loss_accepted.then_some(UNKNOWN_LOSS))
}

/// Returns how many bytes `to` is behind the old primary's end of WAL, if that end is known.
fn bytes_behind(view: &CoordinatorView<'_>, round: &ReleaseRound, to: NodeId) -> Option<u64> {
    let candidate_position = round.position_of(to)?;
    let primary_end = old_primary_end(view, round)?;
    // Another position can exceed `primary_end` only if that is from an epoch that had not started to write.
    let highest_end = other_known_positions(view, round)
        .into_iter()
        .map(|position| view.state.position_in_history(position))
        .fold(primary_end, Position::max);
    view.state.missing_bytes(candidate_position, highest_end)
}

/// Returns the old primary's end of WAL, from its pledge or from a report shortly before its last lease renewal.
/// Returns `None` without either: even a primary whose promotion was not recorded may have written WAL.
fn old_primary_end(view: &CoordinatorView<'_>, round: &ReleaseRound) -> Option<Position> {
    let pledge = round.released.get(&view.state.holder?);
    // The pledge counts only if it is from the data directory with which the primary was granted its epoch.
    let pledge = pledge.filter(|release| view.state.was_granted_with(release.data));
    let pledged_end = pledge.and_then(|release| release.position);
    pledged_end.or_else(|| view.memory.primary_wal.known_end())
}

/// Returns the valid pledged positions, the highest reported end of WAL, the old primary's position when it was chosen
/// (`granted_at`), and its first write.
fn other_known_positions(view: &CoordinatorView<'_>, round: &ReleaseRound) -> Vec<Position> {
    let mut positions = Vec::new();
    for (&node, release) in &round.released {
        if position_is_valid(view, node, release) {
            positions.extend(release.position);
        }
    }
    positions.extend(view.memory.primary_wal.end);
    positions.extend(view.state.granted_at);
    if let Some(promotion) = view.state.promotion {
        positions.push(Position {
            timeline: promotion.timeline,
            lsn: promotion.lsn,
        });
    }
    positions
}
