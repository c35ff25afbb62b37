//! Chooses the next primary, and the standbys that its commits will wait for (its synchronous rule).
//!
//! Before a new primary is chosen, nodes pledge: they durably abandon the old primary (the lease holder,
//! `state.holder`) and report their final WAL position. Each such report is a `Release`, and `ReleaseRound::released`
//! collects them.
//!
//! `best_grant` picks one of those nodes and returns a grant (`EpochChange`), the log entry that makes it the primary
//! of the next epoch. The grant is accepted only if it passes the safety checks in `promotion_gate`. The gate requires the
//! most advanced node, so the way to promote a fitter one is to mark the positions ahead of it as `left_out`, and see
//! whether the checks still pass. See `docs/safety.md`, sections 3 and 4.
//!
//! The input is a `CoordinatorView`: the replicated `state`, each node's latest status report (`reports`), the
//! wall-clock time (`wall`), and what the Raft leader remembers from earlier decisions (`memory`).

use super::{CoordinatorView, ReleaseRound, slot_keeper};
use agent_core::cluster::{
    Cause, EpochChange, EpochRecord, Fitness, ManualFailoverRequest, Rank, Release, SyncMode, SyncRule,
    UNKNOWN_LOSS, promotion_gate,
};
use agent_core::ids::NodeId;
use agent_core::view::FenceReceipt;
use pg_formats::Position;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// How long the former primary is waited for when it was stopped on purpose, in milliseconds.
const RETURN_TIMEOUT_MS: u64 = 15_000;

/// Returns the synchronous rule for the next epoch, whose lease holder is `to`. Its members come from the other pledged
/// nodes.
pub(super) fn initial_sync_rule(
    view: &CoordinatorView<'_>,
    to: NodeId,
    released: &BTreeMap<NodeId, Release>,
) -> SyncRule {
    let settings = &view.state.settings;
    let wanted = view.state.required_standbys();
    let mut followers: BTreeSet<NodeId> = released
        .iter()
        .filter(|(node, release)| **node != to && can_confirm_first_commits(view, **node, release))
        .map(|(node, _)| *node)
        .collect();
    // If enough remain, keep only the followers that `sync_site` asks for, and then those that can be promoted.
    view.state.prefer_standbys(to, &mut followers);
    let all_possible_standbys = || {
        view.state
            .data_members()
            .map(|(id, _)| id)
            .filter(|id| *id != to && view.state.may_be_synchronous(*id))
            .collect::<BTreeSet<_>>()
    };
    let count = |set: &BTreeSet<NodeId>| u32::try_from(set.len()).unwrap_or(u32::MAX);
    // Commits wait for `k` of `members`. With too few followers, quorum mode lowers `k`. Strict mode keeps it, and
    // lists every node that may be synchronous.
    let (k, members) = match settings.sync_mode {
        SyncMode::Async => (0, BTreeSet::new()),
        SyncMode::Quorum => (wanted.min(count(&followers)), followers),
        SyncMode::Strict if count(&followers) >= wanted => (wanted, followers),
        SyncMode::Strict => (wanted, all_possible_standbys()),
    };
    let rule = SyncRule {
        epoch: view.state.epoch.next(),
        primary: to,
        k,
        members,
        data: BTreeMap::new(),
    };
    // From feature level 1 on, the rule also identifies each member's data directory.
    match view.state.level {
        0 => rule,
        _ => rule.with_data_ids(|node| match released.get(&node) {
            Some(release) => release.data,
            None => view.data_id_of(node),
        }),
    }
}

/// Returns whether a pledged node can be a synchronous standby of the next primary from the start.
fn can_confirm_first_commits(view: &CoordinatorView<'_>, node: NodeId, release: &Release) -> bool {
    // A node that is `left_out` must not be promoted, but can still be a synchronous standby. A lease holder that
    // has just failed cannot.
    let is_failed_primary = view.state.holder == Some(node) && release.left_out;
    let has_usable_position = release.position.is_some() && position_is_valid(view, node, release);
    let is_in_service = !view.state.maintenance.contains(&node) && !view.state.fenced.contains_key(&node);
    !is_failed_primary && has_usable_position && is_in_service && view.state.confirms_after_promotion(node)
}

/// Returns the best grant that the pledges of `round` allow. It may still be blocked by the promotion gate.
///
/// Any subset of the pledged nodes that contains every acknowledged commit is equally safe. So this takes the first node
/// in the ranking that passes the gate without the nodes ahead of it. Unacknowledged WAL at the end of a node's log must
/// not bring back a node that cannot serve.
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

fn current_switchover_target(view: &CoordinatorView<'_>) -> Option<NodeId> {
    let switchover = view.state.switchover.as_ref()?;
    (switchover.epoch == view.state.epoch).then_some(switchover.to)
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

    /// Returns the grant for `to` in which every valid position counts.
    fn with_all_nodes(&self, to: NodeId) -> EpochChange {
        grant(self.view, self.round, self.valid.clone(), to, self.why)
    }

    /// Returns the grant for `to` without the nodes ahead of it and without `also_without`, if that passes the gate.
    fn without_nodes_ahead(&self, to: NodeId, also_without: Option<NodeId>) -> Option<EpochChange> {
        let released = leave_out_nodes(&self.valid, self.position(to)?, also_without);
        let change = grant(self.view, self.round, released, to, self.why);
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

        // A switchover's target only wins ties, so that no WAL is lost. So does a primary that should return.
        let target = current_switchover_target(view);
        let preferred = target
            .filter(|node| self.position(*node).is_some())
            .or_else(|| returning_primary(view));
        let furthest = self.furthest_node(&ranked, preferred)?;
        let with_all_wal = self.with_all_nodes(furthest);
        let skips_ranking = target.is_some() || preferred == Some(furthest);
        if skips_ranking && passes_gate(view, &with_all_wal) {
            return Some(with_all_wal);
        }

        let best = ranked.iter().find_map(|&to| self.passing_grant(to, failed));
        Some(best.unwrap_or(with_all_wal))
    }

    /// Returns the node with the most WAL. Ties go to `preferred`, and then to the first node in `ranked`.
    fn furthest_node(&self, ranked: &[NodeId], preferred: Option<NodeId>) -> Option<NodeId> {
        // Of equal elements, `min_by_key` returns the first and `max_by_key` the last.
        ranked
            .iter()
            .copied()
            .min_by_key(|&node| Reverse((self.position(node), preferred == Some(node))))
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

/// Returns the old primary, so that it ranks behind the other nodes. Returns `None` if it is as good a choice as they
/// are: in `async` mode it alone may have the last commits, and its full disk is no worse than their health problems.
fn failed_primary(view: &CoordinatorView<'_>, round: &ReleaseRound) -> Option<NodeId> {
    let holder = view.state.holder?;
    let has_only_copy = view.state.settings.sync_mode == SyncMode::Async && view.state.promotion.is_some();
    let mut others = round.released.keys().filter(|node| **node != holder);
    let all_are_unhealthy = is_full(view, holder) && !others.any(|node| view.assess(*node).is_healthy());
    (!has_only_copy && !all_are_unhealthy).then_some(holder)
}

/// How suitable a node is as the next primary. The greatest wins, and earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    is_eligible: bool,
    has_not_failed: bool,
    /// Set only in `async` mode, in which passing over a node that can serve would lose commits.
    async_commits: Option<AsyncPreference>,
    rank: Rank,
    /// This position may assume that the node has caught up.
    position: Position,
    pledged_position: Option<Position>,
    replay_backlog: Reverse<u64>,
    node: Reverse<NodeId>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AsyncPreference {
    is_healthy: bool,
    position: Position,
    is_standby: bool,
}

/// Returns the nodes that have a position in `released`, best first.
fn ranked_nodes(
    view: &CoordinatorView<'_>,
    released: &BTreeMap<NodeId, Release>,
    failed: Option<NodeId>,
) -> Vec<NodeId> {
    let candidates = view.candidates();
    let is_async = view.state.settings.sync_mode == SyncMode::Async;
    let round = view.memory.round.as_ref();
    let preferences = released.iter().filter_map(|(&node, release)| {
        let position = release.effective_position()?;
        let fitness = candidates.assess(node);
        Some(Preference {
            is_eligible: fitness.is_eligible(),
            has_not_failed: failed != Some(node),
            async_commits: is_async.then_some(AsyncPreference {
                is_healthy: fitness.is_healthy(),
                position,
                is_standby: view.state.holder != Some(node),
            }),
            rank: fitness.rank,
            position,
            pledged_position: round.and_then(|round| round.position_of(node)),
            replay_backlog: Reverse(fitness.replay_backlog().unwrap_or(u64::MAX)),
            node: Reverse(node),
        })
    });
    let worst_first: BTreeSet<Preference> = preferences.collect();
    worst_first
        .into_iter()
        .rev()
        .map(|preference| preference.node.0)
        .collect()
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
    let loss_accepted = current_manual_failover(view).is_some_and(|request| request.accept_data_loss);
    // A timeline that no grant reserved comes from a manual promotion. `position_counts` rejects positions from before
    // an in-place restore.
    release.position.is_none_or(|position| {
        view.state.was_granted(position.timeline)
            && (loss_accepted || view.state.restores.position_counts(node, position))
    })
}

/// Returns whether a restore has just been aborted, and no epoch was granted since.
fn follows_aborted_restore(view: &CoordinatorView<'_>) -> bool {
    let latest = view.state.history.back().zip(view.state.restores.past.last());
    latest.is_some_and(|(grant, past)| {
        !past.committed && grant.granted_at < past.at && view.wall.0.abs_diff(past.at.0) < RETURN_TIMEOUT_MS
    })
}

/// Returns whether the last primary has run without its agent, so that it alone may have some acknowledged commits.
fn has_run_without_agent(view: &CoordinatorView<'_>) -> bool {
    let report = view.state.holder.and_then(|holder| view.fresh_report(holder));
    report
        .and_then(|it| it.pg.as_ref())
        .is_some_and(|pg| pg.has_outside_writes)
}

/// Returns the last primary while it should be promoted again, and is fit for that. A manual failover overrides this.
pub(super) fn returning_primary(view: &CoordinatorView<'_>) -> Option<NodeId> {
    if view.state.history.is_empty() || !last_primary_is_needed(view) || view.state.manual_failover.is_some()
    {
        return None;
    }
    let holder = view.state.holder?;
    let fitness = view.assess(holder);
    (view.fresh_report(holder).is_some() && fitness.is_eligible() && fitness.is_healthy()).then_some(holder)
}

/// Returns whether another primary would lose commits or logical slots that only the last one has.
fn last_primary_is_needed(view: &CoordinatorView<'_>) -> bool {
    let round = view.memory.round.as_ref();
    let is_within_timeout =
        round.is_none_or(|round| view.now.0.saturating_sub(round.started.0) < RETURN_TIMEOUT_MS);
    let has_pledged = round
        .zip(view.state.holder)
        .is_some_and(|(round, holder)| round.position_of(holder).is_some());

    // After a deliberate stop of the whole cluster, its logical slots are worth a short wait.
    let was_stopped_on_purpose =
        follows_aborted_restore(view) || (view.memory.was_stopped && is_within_timeout);
    let may_supply_commits = has_run_without_agent(view) && (is_within_timeout || has_pledged);
    was_stopped_on_purpose || may_supply_commits || slot_keeper::only_crashed_primary_has_slots(view)
}

/// Returns the old primary's confirmation that its server has stopped, unless its agent is known to have restarted
/// since. The receipt says nothing about a restarted agent. `incarnation` counts an agent's starts.
pub(super) fn current_receipt(view: &CoordinatorView<'_>) -> Option<FenceReceipt> {
    view.memory.receipt.filter(|receipt| {
        let latest_report = view.reports.reports.get(&receipt.node);
        latest_report.is_none_or(|(_, report)| report.incarnation <= receipt.incarnation)
    })
}

/// Returns a node that would be a better primary than `chosen`, but has not pledged a position yet: one that has the
/// slots which `chosen` lacks, or any healthy standby if `chosen` has just given up its lease because its server failed.
pub(super) fn awaited_candidate(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    chosen: NodeId,
) -> Option<NodeId> {
    if view.state.manual_failover.is_some() {
        return None;
    }
    let has_failed = is_crashed_primary(view, chosen);
    let candidates = view.candidates();
    let chosen = candidates.assess(chosen);
    let is_better = |other: &Fitness<'_>| {
        let Some(pg) = candidates.observation(other.node) else {
            return false;
        };
        let can_serve = pg.position().is_some() && other.is_healthy();
        let has_slots = pg.data.is_some() && other.keeps_more_slots_than(&chosen) && other.rank > chosen.rank;
        (has_failed && can_serve) || has_slots
    };
    let mut missing = candidates
        .standbys()
        .filter(|it| round.position_of(it.node).is_none());
    let better = missing.find(|it| it.is_eligible() && is_better(it));
    better.map(|it| it.node)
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
        && returning_primary(view).is_none()
        && was_killed
}

/// Returns whether the node's WAL volume is full.
fn is_full(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let reserve = view.state.settings.disk_reserve_bytes;
    let pg = view.fresh_report(node).and_then(|report| report.pg.as_ref());
    pg.and_then(|pg| pg.probes.wal_disk())
        .is_some_and(|disk| disk.is_full(reserve))
}

/// Builds the grant for `to`, with the positions in `released` as its proof.
fn grant(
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
    // Like a restart of the primary, the start of a stopped cluster is a switchover to the same node.
    if view.memory.was_stopped && cause == Cause::Failover && returning_primary(view) == Some(to) {
        change.cause = Cause::Switchover;
        change.why = format!(
            "{} {}, with the whole cluster",
            view.name(to),
            EpochRecord::CLEAN_SHUTDOWN_MARKER
        );
    }
    if follows_aborted_restore(view) && view.state.holder == Some(to) {
        change.why = format!("{why}, for a restore that was aborted");
    }
    change.may_lose_bytes = permitted_loss(view, round, &change);
    change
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

/// Returns how many bytes `to` is behind the old primary's end of WAL. That end comes from the primary's pledge, or
/// from a report shortly before its last renewal. Returns `None` without either: even a primary whose promotion was not
/// recorded may have written WAL.
fn bytes_behind(view: &CoordinatorView<'_>, round: &ReleaseRound, to: NodeId) -> Option<u64> {
    let position = |release: &Release| release.position;
    let candidate_position = round.released.get(&to).and_then(position)?;
    let holder = round.released.get(&view.state.holder?);
    // The primary's pledge counts only if it is from the data directory with which it was granted its epoch.
    let pledged_end = holder
        .filter(|release| view.state.was_granted_with(release.data))
        .and_then(position);
    let end = pledged_end.or_else(|| view.memory.primary_wal.known_end())?;
    // Raise `end` to the highest other known position: the pledges, the highest reported end of WAL, the primary's
    // position when it was chosen (`granted_at`), and its first write. These can exceed `end` only if it is from an
    // epoch that had not started to write.
    let valid = round
        .released
        .iter()
        .filter(|(node, release)| position_is_valid(view, **node, release));
    let others = valid.filter_map(|(_, release)| release.position);
    let first_write = view.state.promotion.map(|it| Position {
        timeline: it.timeline,
        lsn: it.lsn,
    });
    let reported_ends = view
        .memory
        .primary_wal
        .end
        .into_iter()
        .chain(view.state.granted_at)
        .chain(first_write);
    let highest_end = others.chain(reported_ends).fold(end, Position::max);
    view.state.missing_bytes(candidate_position, highest_end)
}
