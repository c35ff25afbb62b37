//! Finds the nodes for which a failover or switchover waits, although it could already promote one.
//!
//! | Term | Meaning |
//! |---|---|
//! | pledge | A node abandons the old primary (`holder`), and reports its WAL position. |
//! | round | The collection of the pledges. Waits count from its start. |
//! | `change` | The *grant* that could be proposed now: the log entry that makes `change.to` the primary. |
//! | receipt | The old primary's confirmation that its server has stopped. |

use crate::cluster::stranded::STRANDED_AFTER;
use crate::cluster::{CoordinatorView, ReleaseRound, candidate, slot_keeper};
use agent_core::catalog::check;
use agent_core::cluster::{Cause, EpochChange, Fitness, SwitchoverPhase};
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::view::Server;
use std::time::Duration;

/// How long a node that is worth waiting for, such as the target of a switchover, may take to pledge.
const WAIT_FOR_TARGET: Duration = Duration::from_secs(5);

/// How long after the first pledge a primary that could not serve is passed over. Several Raft leaders can try meanwhile.
const WAIT_FOR_REPLACEMENT: Duration = Duration::from_secs(8);

/// A node whose pledge is worth waiting for.
pub(super) struct AwaitedNode {
    /// The label of the decision that waits for it.
    pub rule: &'static str,
    pub node: NodeId,
}

/// Returns the node to wait for, although `change` could be granted now. The first case that applies wins.
pub(super) fn awaited_node(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    change: &EpochChange,
) -> Option<AwaitedNode> {
    let wait_for = |rule: &'static str, node: NodeId| Some(AwaitedNode { rule, node });
    let is_missing = |node: &NodeId| round.position_of(*node).is_none();
    let waited = view.now.since(round.started);

    // A node with logical slots or commits that would otherwise be lost. These waits have their own time limits.
    let keeper = candidate::returning_primary(view).or_else(|| slot_keeper::awaited_standby(view, change));
    if let Some(node) = keeper.filter(is_missing) {
        return wait_for("wait-for-the-logical-slots", node);
    }
    if waited < old_primary_timeout(view)
        && let Some(node) = holder_with_missing_commits(view, change).filter(is_missing)
    {
        return wait_for("wait-for-the-old-primary", node);
    }
    if let Some(node) = missing_replacement(view, round, change.to) {
        return wait_for("wait-for-a-better-candidate", node);
    }
    if waited >= WAIT_FOR_TARGET {
        return None;
    }
    if let Some(node) = starting_node(view, round) {
        return wait_for("wait-for-pledges", node);
    }
    if let Some(node) = better_candidate(view, round, change.to) {
        return wait_for("wait-for-a-better-candidate", node);
    }
    let target = switchover_target(view, change).filter(is_missing)?;
    wait_for("wait-for-the-target", target)
}

/// Returns an eligible standby that seems to run but has not pledged a position, if `chosen` is the old primary and
/// could not serve. Perhaps the standby is only slow, or only this Raft leader fails to reach it, and the same primary
/// would fail again. The time limit spans changes of the leader, so that those end.
pub(in crate::cluster) fn missing_replacement(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    chosen: NodeId,
) -> Option<NodeId> {
    let (state, memory) = (&view.state, &view.memory);
    let waited = view
        .now
        .since(memory.orphaned_pledge_since.unwrap_or(round.started));
    if !could_not_serve(view, chosen) || state.manual_failover.is_some() || waited >= WAIT_FOR_REPLACEMENT {
        return None;
    }
    let is_stranded = |node: NodeId| {
        let mut reports = state.members.keys().filter_map(|it| view.fresh_report(*it));
        reports.any(|report| report.stranded.contains(&node))
    };
    let may_be_stranded = |node: NodeId| view.reports.fresh(node, view.now, 2 * STRANDED_AFTER).is_some();
    let candidates = view.candidates();
    let eligible = candidates.standbys().filter(Fitness::is_eligible);
    let has_postmaster = |node: NodeId| {
        candidates
            .observation(node)
            .is_some_and(|pg| pg.postmaster_pid.is_some())
    };
    eligible
        .map(|it| it.node)
        .find(|&node| match round.released.get(&node) {
            Some(release) => release.position.is_none() && has_postmaster(node),
            None => is_stranded(node) || may_be_stranded(node),
        })
}

/// Returns whether `node` is the old primary, and was deposed by the voters or failed before it accepted writes. Its
/// reports need not show the cause, so it may look healthy and still fail again.
pub(in crate::cluster) fn could_not_serve(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    // `promotion` is set once the primary accepts writes.
    let never_served = view.state.promotion.is_none() && is_crashed_primary(view, node);
    view.state.holder == Some(node) && (view.memory.lease_was_withheld || never_served)
}

/// A switchover allows for the crash recovery of a primary that has failed meanwhile.
fn old_primary_timeout(view: &CoordinatorView<'_>) -> Duration {
    match view.state.switchover {
        Some(_) => Duration::from_millis(view.state.settings.switchover_deadline_ms),
        None => WAIT_FOR_TARGET,
    }
}

/// After a stop of the whole cluster, returns a node that reports but has no position yet. The standbys are starting
/// too, and the first commits should wait for them.
fn starting_node(view: &CoordinatorView<'_>, round: &ReleaseRound) -> Option<NodeId> {
    if !view.memory.was_stopped {
        return None;
    }
    let mut nodes = view.state.data_members().map(|(node, _)| node);
    nodes.find(|node| view.fresh_report(*node).is_some() && round.position_of(*node).is_none())
}

/// Returns a node that would be a better primary than `chosen`, but has not pledged a position yet: one that has the
/// slots which `chosen` lacks, or any healthy standby if `chosen` has just given up its lease because it failed.
fn better_candidate(view: &CoordinatorView<'_>, round: &ReleaseRound, chosen: NodeId) -> Option<NodeId> {
    if view.state.manual_failover.is_some() {
        return None;
    }
    let chosen_has_crashed = is_crashed_primary(view, chosen);
    let candidates = view.candidates();
    let chosen = candidates.assess(chosen);
    for other in candidates.standbys() {
        if !other.is_eligible() || round.position_of(other.node).is_some() {
            continue;
        }
        let Some(pg) = candidates.observation(other.node) else {
            continue;
        };
        let can_serve = pg.position().is_some() && other.is_healthy();
        let has_slots = pg.data.is_some() && other.keeps_more_slots_than(&chosen) && other.rank > chosen.rank;
        if has_slots || (chosen_has_crashed && can_serve) {
            return Some(other.node);
        }
    }
    None
}

/// Returns whether `node` is the old primary, its server did not shut down cleanly, and nothing asks for its return.
fn is_crashed_primary(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    // A receipt has a `clean_end`, the server's end of WAL, only after a clean shutdown.
    let was_killed = view
        .memory
        .receipt
        .is_some_and(|receipt| receipt.clean_end.is_none());
    view.state.holder == Some(node)
        && view.state.switchover.is_none()
        && candidate::returning_primary(view).is_none()
        && was_killed
}

/// Blocks `change` if a switchover had to kill the primary, and only that node may have the last commits. A switchover
/// promises to lose nothing, so it waits without a time limit for the node to recover and supply them.
pub(super) fn switchover_would_lose_commits(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    change: &EpochChange,
) -> Option<Reason> {
    let switchover = view.state.switchover.as_ref()?;
    if switchover.is_emergency() || change.cause == Cause::ManualFailover {
        return None;
    }
    let holder = holder_with_missing_commits(view, change)?;
    if round.position_of(holder).is_some() || !view.state.is_stopped_by_switchover(holder) {
        return None;
    }
    let (from, to) = (view.name(holder), view.name(change.to));
    let detail =
        format!("node \"{from}\" did not shut down cleanly, and may have commits that node \"{to}\" lacks");
    let hint = format!(
        "The switchover continues once PostgreSQL has started on node \"{from}\". If it cannot start, fix the \
         cause or run \"pgctl failover --to {to} --accept-data-loss\"."
    );
    Some(check::TARGET_IS_FURTHEST.blocked(detail, hint))
}

/// Returns the target of a switchover that has stopped the primary.
fn switchover_target(view: &CoordinatorView<'_>, change: &EpochChange) -> Option<NodeId> {
    let target = view
        .state
        .switchover
        .as_ref()
        .filter(|running| running.epoch == view.state.epoch && running.phase == SwitchoverPhase::Stopping)?
        .to;
    // The target of an in-place restart is the primary itself. If it did not shut down cleanly, it may be gone.
    let stopped_cleanly = change.receipt.is_some_and(|receipt| receipt.clean_end.is_some());
    (view.state.holder != Some(target) || stopped_cleanly).then_some(target)
}

/// Returns the old primary if a change that an operator requested would lose commits that it can supply once it runs as
/// a standby.
fn holder_with_missing_commits(view: &CoordinatorView<'_>, change: &EpochChange) -> Option<NodeId> {
    let is_requested = change.cause == Cause::ManualFailover || view.state.switchover.is_some();
    if !is_requested || change.may_lose_bytes.is_none() {
        return None;
    }
    let holder = change.receipt?.node;
    can_supply_wal(view, holder).then_some(holder)
}

/// Returns whether the old primary's agent will start its server as a standby, from which another node can catch up.
fn can_supply_wal(view: &CoordinatorView<'_>, holder: NodeId) -> bool {
    let state = &view.state;
    let Some(pg) = view.fresh_report(holder).and_then(|report| report.pg.as_ref()) else {
        return false;
    };
    if state.fenced.contains_key(&holder) || !state.supports_catch_up() {
        return false;
    }
    // During a pause, its agent starts only a server that a switchover has stopped.
    if state.pause.is_some() && !state.is_stopped_by_switchover(holder) {
        return false;
    }
    state.was_granted_with(pg.data) && !matches!(pg.server, Server::NoData | Server::Unusable { .. })
}
