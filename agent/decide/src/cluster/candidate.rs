//! Chooses the next primary in a failover or switchover. See `docs/safety.md`, sections 3 and 4.
//!
//! | Term | Meaning |
//! |---|---|
//! | epoch | A numbered period with at most one primary. The old primary is `state.holder`. |
//! | pledge | A node durably abandons the old primary, and reports its final WAL position in a `Release`. |
//! | round | The collection of the pledges for one epoch (`ReleaseRound::released`). |
//! | grant | The log entry (`EpochChange`) that makes one pledged node the primary of the next epoch. |
//! | gate | The safety checks (`promotion_gate`) that a grant must pass. |
//!
//! The gate requires the most advanced node. So the way to promote a fitter one is to mark the positions ahead of it as
//! `left_out`, and see whether the checks still pass. This file searches for such a grant. `ranking` orders the nodes,
//! `returning` decides whether the old primary should come back, and `grant` and `sync_rule` fill in the log entry.

mod grant;
mod ranking;
mod returning;
mod sync_rule;

pub(super) use grant::with_recorded_cause;
pub(super) use returning::returning_primary;
pub(super) use sync_rule::initial_sync_rule;

use super::{CoordinatorView, ReleaseRound};
use agent_core::cluster::{EpochChange, ManualFailoverRequest, Release, SyncMode, promotion_gate};
use agent_core::ids::NodeId;
use agent_core::view::FenceReceipt;
use grant::build_grant;
use pg_formats::Position;
use ranking::{failed_primary, ranked_nodes};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Returns the best grant that the pledges of `round` allow. It may still be blocked by the promotion gate.
///
/// Any subset of the pledged nodes that contains every acknowledged commit is equally safe. So this takes the first
/// node in the ranking that passes the gate without the nodes ahead of it. Unacknowledged WAL at the end of a node's
/// log must not bring back a node that cannot serve.
pub(super) fn best_grant(view: &CoordinatorView<'_>, round: &ReleaseRound, why: &str) -> Option<EpochChange> {
    let choices = GrantChoices::new(view, round, why);
    match current_manual_failover(view) {
        Some(manual) => Some(choices.for_manual_failover(manual.to)),
        None => choices.for_best_node(),
    }
}

fn current_manual_failover<'a>(view: &'a CoordinatorView<'_>) -> Option<&'a ManualFailoverRequest> {
    let request = view.state.manual_failover.as_ref();
    request.filter(|request| request.epoch == view.state.epoch)
}

/// The target of a restart in place is the primary itself, unless the voters have since deposed it.
fn current_switchover_target(view: &CoordinatorView<'_>) -> Option<NodeId> {
    let switchover = view.state.switchover.as_ref()?;
    let was_deposed = view.state.holder == Some(switchover.to) && view.memory.lease_was_withheld;
    (switchover.epoch == view.state.epoch && !was_deposed).then_some(switchover.to)
}

/// Builds the grants that one round of pledges allows.
struct GrantChoices<'a> {
    view: &'a CoordinatorView<'a>,
    round: &'a ReleaseRound,
    why: &'a str,
    /// The round's releases, with each invalid position marked as `left_out`.
    valid: BTreeMap<NodeId, Release>,
}

impl<'a> GrantChoices<'a> {
    fn new(view: &'a CoordinatorView<'a>, round: &'a ReleaseRound, why: &'a str) -> GrantChoices<'a> {
        let mut valid = round.released.clone();
        for (node, release) in &mut valid {
            release.left_out = !position_is_valid(view, *node, release);
        }
        GrantChoices {
            view,
            round,
            why,
            valid,
        }
    }

    fn position(&self, node: NodeId) -> Option<Position> {
        self.valid.get(&node).and_then(Release::effective_position)
    }

    /// Returns the grant for `to` in which every valid position counts, except those of other nodes on an abandoned
    /// timeline. They would be ahead only by their timeline's number.
    fn with_all_nodes(&self, to: NodeId) -> EpochChange {
        let mut released = self.valid.clone();
        for (node, release) in &mut released {
            let is_abandoned = |position: Position| self.view.state.lacks_returned_commits(position.timeline);
            release.left_out |= *node != to && release.position.is_some_and(is_abandoned);
        }
        build_grant(self.view, self.round, released, to, self.why)
    }

    /// Returns the grant for `to` without the nodes ahead of it and without `also_without`, if that passes the gate.
    fn without_nodes_ahead(&self, to: NodeId, also_without: Option<NodeId>) -> Option<EpochChange> {
        let released = leave_out_nodes(&self.valid, self.position(to)?, also_without);
        let change = build_grant(self.view, self.round, released, to, self.why);
        passes_gate(self.view, &change).then_some(change)
    }

    /// Passes over the nodes ahead of the operator's target only if that loses no acknowledged commit.
    fn for_manual_failover(&self, to: NodeId) -> EpochChange {
        let lossless = self
            .without_nodes_ahead(to, None)
            .filter(|change| change.may_lose_bytes.is_none());
        lossless.unwrap_or_else(|| self.with_all_nodes(to))
    }

    /// Chooses the node in an automatic failover or a switchover. Returns `None` if no node has a valid position.
    fn for_best_node(&self) -> Option<EpochChange> {
        let view = self.view;
        let failed = failed_primary(view, self.round);
        let ranked = ranked_nodes(view, &self.valid, failed);
        let preferred = self.preferred_node();
        let furthest = self.furthest_node(&ranked, preferred)?;
        let keeping_all_wal = self.with_all_nodes(furthest);

        // A switchover, or the return of the old primary, keeps all WAL rather than follow the ranking.
        let skips_ranking = current_switchover_target(view).is_some() || preferred == Some(furthest);
        if skips_ranking && passes_gate(view, &keeping_all_wal) {
            return Some(keeping_all_wal);
        }
        let best_ranked = ranked.iter().find_map(|&to| self.passing_grant(to, failed));
        Some(best_ranked.unwrap_or(keeping_all_wal))
    }

    /// Returns the switchover's target, or else a primary that should return. It only wins ties, so no WAL is lost.
    fn preferred_node(&self) -> Option<NodeId> {
        match current_switchover_target(self.view) {
            Some(target) if self.position(target).is_some() => Some(target),
            _ => returning_primary(self.view),
        }
    }

    /// Returns the node with the most WAL. Ties go to `preferred`, and then to the first node in `ranked`.
    fn furthest_node(&self, ranked: &[NodeId], preferred: Option<NodeId>) -> Option<NodeId> {
        let in_history = |node| Some(self.view.state.position_in_history(self.position(node)?));
        // Of equal elements, `min_by_key` returns the first and `max_by_key` the last.
        ranked
            .iter()
            .copied()
            .min_by_key(|&node| Reverse((in_history(node), preferred == Some(node))))
    }

    /// Returns a grant for `to` that passes the gate, if there is one. If the gate does not need the `failed` primary,
    /// that node is left out too, so that the first commits do not wait for it.
    fn passing_grant(&self, to: NodeId, failed: Option<NodeId>) -> Option<EpochChange> {
        if let Some(failed) = failed
            && failed != to
            && self.position(failed).is_some()
            && let Some(change) = self.without_nodes_ahead(to, Some(failed))
        {
            return Some(change);
        }
        self.without_nodes_ahead(to, None)
    }
}

/// Returns `released` with the nodes beyond `limit`, and `also_without`, marked as `left_out`.
fn leave_out_nodes(
    released: &BTreeMap<NodeId, Release>,
    limit: Position,
    also_without: Option<NodeId>,
) -> BTreeMap<NodeId, Release> {
    let mut released = released.clone();
    for (node, release) in &mut released {
        release.left_out |= release.position > Some(limit) || also_without == Some(*node);
    }
    released
}

pub(super) fn passes_gate(view: &CoordinatorView<'_>, change: &EpochChange) -> bool {
    promotion_gate::all_passed(&promotion_gate::check(&view.state, change))
}

/// Returns whether a node's WAL position may be compared with the others. WAL that a manually promoted server wrote
/// never may. After an in-place restore, neither may the old data, unless an operator accepts losing the restored data.
pub(super) fn position_is_valid(view: &CoordinatorView<'_>, node: NodeId, release: &Release) -> bool {
    // During a major upgrade, the new version's server may have written to this node's files.
    if view.state.files_consumed_by_upgrade(node) {
        return false;
    }
    // The node was removed, or has lost its state and rejoined under a new ID, after it pledged.
    if view.state.was_removed(node) {
        return false;
    }
    let lossy_request = current_manual_failover(view).filter(|request| request.accept_data_loss);
    let may_lose_commits = view.state.settings.sync_mode == SyncMode::Async
        || lossy_request.is_some_and(|request| request.to == node);
    // A timeline that no grant reserved comes from a manual promotion. `position_counts` rejects positions from before
    // an in-place restore.
    release.position.is_none_or(|position| {
        view.state.was_granted(position.timeline)
            && (lossy_request.is_some() || view.state.restores.position_counts(node, position))
            && (may_lose_commits || !view.state.lacks_returned_commits(position.timeline))
    })
}

/// Returns the old primary's confirmation that its server has stopped, unless its agent is known to have restarted
/// since. The receipt says nothing about a restarted agent. `incarnation` counts an agent's starts.
pub(super) fn current_receipt(view: &CoordinatorView<'_>) -> Option<FenceReceipt> {
    view.memory.receipt.filter(|receipt| {
        let latest_report = view.reports.reports.get(&receipt.node);
        latest_report.is_none_or(|(_, report)| report.incarnation <= receipt.incarnation)
    })
}
