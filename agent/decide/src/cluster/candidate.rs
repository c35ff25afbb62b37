//! Chooses the next primary, and the standbys that its commits will wait for (its synchronous rule).
//!
//! Before a new primary is chosen, nodes pledge: they durably abandon the old primary (the lease holder,
//! `state.holder`) and report their final WAL position. Each such report is a `Release`, and `ReleaseRound::released`
//! collects them.
//!
//! `best_grant` picks one of those nodes and returns a grant (`EpochChange`), the log entry that makes it the primary
//! of the next epoch. The grant is accepted only if it passes the safety checks in `promotion_gate`. The most advanced
//! node always wins, so the way to avoid an undesirable node is to mark its position as `left_out` and see whether the
//! checks still pass. See `docs/safety.md`, sections 3 and 4.
//!
//! The input is a `CoordinatorView`: the replicated `state`, each node's latest status report (`reports`), the
//! wall-clock time (`wall`), and what the Raft leader remembers from earlier decisions (`memory`).

use super::slot_keeper::{self, lacks_slots};
use super::{CoordinatorView, ReleaseRound};
use crate::is_filling_up;
use agent_core::cluster::{
    Cause, EpochChange, EpochRecord, Release, SyncMode, SyncRule, UNKNOWN_LOSS, promotion_gate,
};
use agent_core::ids::{Epoch, NodeId};
use agent_core::readiness::Check;
use agent_core::view::{FenceReceipt, Server, WatchdogState};
use pg_formats::Position;
use std::collections::{BTreeMap, BTreeSet};

/// A standby with more bytes of WAL than this to replay is passed over if another one is equally safe.
const MAX_REPLAY_BACKLOG: u64 = 16 << 20;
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
    // Find the other pledged nodes that can confirm the new primary's first commits.
    let mut followers: BTreeSet<NodeId> = released
        .iter()
        .filter(|(node, _)| **node != to)
        // A node that is `left_out` must not be promoted, but can still be a synchronous standby. A lease holder that
        // has just failed cannot. `effective_position` is `None` for a node that is left out.
        .filter(|(node, release)| match view.state.holder == Some(**node) {
            true => release.effective_position().is_some(),
            false => release.position.is_some(),
        })
        .filter(|(node, release)| position_is_valid(view, **node, release))
        .map(|(node, _)| *node)
        .filter(|node| !view.state.maintenance.contains(node) && !view.state.fenced.contains_key(node))
        .filter(|node| view.state.confirms_after_promotion(*node))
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

/// Returns the best grant that the pledges of `round` allow. It may still be blocked by the promotion gate.
///
/// Any subset of the pledged nodes that contains every acknowledged commit is equally safe. This tries subsets that
/// exclude undesirable nodes, such as the failed lease holder, from the most to the least selective. Unacknowledged WAL
/// at the end of a node's log must not bring back a node that cannot serve.
pub(super) fn best_grant(view: &CoordinatorView<'_>, round: &ReleaseRound, why: &str) -> Option<EpochChange> {
    // Start with a grant among all valid positions. It is also the fallback if no subset passes.
    let mut valid = round.released.clone();
    for (node, release) in &mut valid {
        release.left_out = !position_is_valid(view, *node, release);
    }
    let mut chosen = grant_among(view, round, &valid, why);
    if let Some(manual) = chosen
        .as_ref()
        .filter(|change| change.cause == Cause::ManualFailover)
    {
        return without_nodes_ahead(view, round, manual).or(chosen);
    }
    // A switchover's target, or a primary that was stopped on purpose, is kept only if it passes the
    // promotion gate. Insisting on it must not leave the cluster without a primary.
    let is_final = |change: &EpochChange| {
        let switchover = view.state.switchover.as_ref();
        let is_successor = switchover.is_some_and(|it| it.to == change.to || !lacks_slots(view, change.to));
        (is_successor || returning_primary(view) == Some(change.to)) && passes_gate(view, change)
    };
    if chosen.as_ref().is_some_and(is_final) {
        return chosen;
    }
    // Otherwise, define the reasons to avoid a node. The table `exclusions` below combines them.
    //
    // The first reasons are that the node is the failed lease holder, is ineligible, or is unhealthy. In async mode,
    // a lease holder that has accepted writes (`promotion` is set) may be the only node with its last commits.
    let may_exclude_holder =
        view.state.settings.sync_mode != SyncMode::Async || view.state.promotion.is_none();
    // A primary whose disk is full is no worse a choice than the others if none of them is healthy.
    let keeps_full_holder = view.state.holder.is_some_and(|holder| is_full(view, holder))
        && !round
            .released
            .keys()
            .any(|node| view.state.holder != Some(*node) && is_healthy(view, *node));
    let is_failed_holder =
        |node: NodeId| may_exclude_holder && !keeps_full_holder && view.state.holder == Some(node);
    let ineligible = |node: NodeId| !is_eligible(view, node);
    let unhealthy = |node: NodeId| !is_healthy(view, node);
    let usable = |node: NodeId| !is_failed_holder(node) && !ineligible(node) && !unhealthy(node);
    let with_position = round
        .released
        .iter()
        .filter(|(_, release)| release.effective_position().is_some());
    // Avoid a node whose disk is filling up, if a usable node without that problem exists. An archive outage that
    // filled the primary's disk fills other disks too. In async mode this only breaks ties.
    let avoid_filling = view.state.settings.sync_mode != SyncMode::Async
        && with_position
            .clone()
            .any(|(node, _)| usable(*node) && !is_disk_filling(view, *node));
    let filling = |node: NodeId| avoid_filling && is_disk_filling(view, node);
    // Likewise, avoid a node that fails a takeover check.
    let avoid_unready = view.state.settings.sync_mode != SyncMode::Async
        && with_position
            .clone()
            .any(|(node, _)| usable(*node) && !filling(*node) && !fails_readiness(view, *node));
    // Try each node before one that has just failed to become primary. That node may not reach a majority.
    let avoid_retry = view.state.settings.sync_mode != SyncMode::Async
        && with_position
            .clone()
            .any(|(node, _)| usable(*node) && failed_attempt(view, *node).is_none());
    let avoided = |node: NodeId| {
        filling(node)
            || (avoid_unready && fails_readiness(view, node))
            || (avoid_retry && failed_attempt(view, node).is_some())
    };
    let some_are_avoided = round.released.keys().any(|node| avoided(*node));
    let preferred = |node: NodeId| usable(node) && !avoided(node);
    // Avoid a node whose priority is below the highest among the preferred nodes.
    let priorities = with_position
        .filter(|(node, _)| preferred(**node))
        .map(|(node, _)| view.state.priority(*node));
    let highest_priority = priorities.clone().max().unwrap_or_default();
    let same_priority = priorities.min().unwrap_or_default() == highest_priority;
    // In async mode, the node with the highest priority may lack commits that another has, so `best_candidate` uses
    // priority only to break ties.
    let avoid_low_priority = !same_priority && view.state.settings.sync_mode != SyncMode::Async;
    // Avoid a node that lacks slots. Logical replication consumers can continue only where their slots have copies.
    let loses_slots = |node: NodeId| lacks_slots(view, node);
    // In async mode this only breaks ties, because it would trade commits for slots.
    let avoid_slot_loss = view.state.settings.sync_mode != SyncMode::Async
        && round.released.keys().any(|node| loses_slots(*node));
    // Avoid a node that still has much WAL to replay.
    let slow_to_replay =
        |node: NodeId| replay_backlog(view, node).is_some_and(|bytes| bytes > MAX_REPLAY_BACKLOG);
    // In async mode, passing a standby over would trade commits for time.
    let avoid_slow_replay = view.state.settings.sync_mode != SyncMode::Async
        && round.released.keys().any(|node| slow_to_replay(*node));
    // Each entry is a pair: whether to try it, and a predicate for the nodes to leave out. Earlier entries are more
    // selective. The first whose grant passes the promotion gate wins.
    let exclusions: [(bool, &dyn Fn(NodeId) -> bool); 10] = [
        (avoid_slow_replay, &|node| {
            !preferred(node)
                || loses_slots(node)
                || slow_to_replay(node)
                || view.state.priority(node) < highest_priority
        }),
        (avoid_low_priority && avoid_slot_loss, &|node| {
            !preferred(node) || loses_slots(node) || view.state.priority(node) < highest_priority
        }),
        (avoid_slot_loss, &|node| !preferred(node) || loses_slots(node)),
        (avoid_slot_loss, &|node| {
            !usable(node) || loses_slots(node) || failed_attempt(view, node).is_some()
        }),
        (avoid_low_priority, &|node| {
            !preferred(node) || view.state.priority(node) < highest_priority
        }),
        (some_are_avoided, &|node| !preferred(node)),
        (true, &|node| !usable(node)),
        (true, &|node| is_failed_holder(node) || ineligible(node)),
        (true, &is_failed_holder),
        (true, &ineligible),
    ];
    for (_, is_excluded) in exclusions.into_iter().filter(|(applies, _)| *applies) {
        let mut released = round.released.clone();
        for (node, release) in &mut released {
            release.left_out = is_excluded(*node) || !position_is_valid(view, *node, release);
        }
        let change = grant_among(view, round, &released, why);
        if change.as_ref().is_some_and(|change| passes_gate(view, change)) {
            chosen = change;
            break;
        }
    }
    chosen
}

pub(super) fn passes_gate(view: &CoordinatorView<'_>, change: &EpochChange) -> bool {
    promotion_gate::all_passed(&promotion_gate::check(&view.state, change))
}

/// Returns the grant of a manual failover without the nodes that are ahead of its target, if the other nodes are known
/// to have every acknowledged commit.
fn without_nodes_ahead(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    manual: &EpochChange,
) -> Option<EpochChange> {
    let position = manual.released.get(&manual.to)?.effective_position()?;
    let mut released = manual.released.clone();
    for release in released.values_mut() {
        release.left_out |= release.position > Some(position);
    }
    grant_among(view, round, &released, &manual.why)
        .filter(|change| change.may_lose_bytes.is_none() && passes_gate(view, change))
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
    let loss_accepted = view
        .state
        .manual_failover
        .as_ref()
        .is_some_and(|pending| pending.epoch == view.state.epoch && pending.accept_data_loss);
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

/// Returns the last primary while it should be promoted again for the sake of its logical slots: for a short time after
/// the whole cluster was stopped or a restore was aborted, or after a crash if no standby has all of them.
pub(super) fn returning_primary(view: &CoordinatorView<'_>) -> Option<NodeId> {
    view.state.history.back()?;
    let after_abort = follows_aborted_restore(view);
    let after_stop = view.memory.was_stopped
        && view
            .memory
            .round
            .as_ref()
            .is_none_or(|round| view.now.0.saturating_sub(round.started.0) < RETURN_TIMEOUT_MS);
    let is_needed = after_abort || after_stop || slot_keeper::only_crashed_primary_has_slots(view);
    let holder = view
        .state
        .holder
        .filter(|_| is_needed && view.state.manual_failover.is_none())?;
    (view.fresh_report(holder).is_some() && is_eligible(view, holder) && is_healthy(view, holder))
        .then_some(holder)
}

/// Returns the old primary's confirmation that its server has stopped, unless its agent is known to have restarted
/// since. The receipt says nothing about a restarted agent. `incarnation` counts an agent's starts.
pub(super) fn current_receipt(view: &CoordinatorView<'_>) -> Option<FenceReceipt> {
    view.memory.receipt.filter(|receipt| {
        let latest_report = view.reports.reports.get(&receipt.node);
        latest_report.is_none_or(|(_, report)| report.incarnation <= receipt.incarnation)
    })
}

/// Returns whether a node may be promoted without an operator's request.
pub(super) fn is_eligible(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    view.state.is_auto_promotable(node)
        && !view.state.maintenance.contains(&node)
        && !view.state.fenced.contains_key(&node)
        && lacks_watchdog(view, node).is_none()
}

/// Returns the reason if a node last reported that it requires a watchdog and has none.
pub(super) fn lacks_watchdog(view: &CoordinatorView<'_>, node: NodeId) -> Option<String> {
    let watchdog = view.fresh_report(node)?.watchdog.as_ref()?;
    (watchdog.required && watchdog.state == WatchdogState::Absent).then(|| watchdog.detail.clone())
}

/// Returns whether a node's server and disk probes show no problem that would keep it from running a primary.
pub(super) fn is_healthy(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let reserve = view.state.settings.disk_reserve_bytes;
    let pg = view.fresh_report(node).and_then(|report| report.pg.as_ref());
    pg.is_none_or(|pg| pg.probes.is_fit_for_primary(reserve))
}

/// Returns the latest epoch that `node` was granted since a primary last began to accept writes.
pub(super) fn failed_attempt(view: &CoordinatorView<'_>, node: NodeId) -> Option<Epoch> {
    let grants = view.state.history.iter().rev();
    let mut failed =
        grants.take_while(|grant| grant.opened_at.is_none() && grant.cause != Cause::PledgeRepair);
    failed.find(|grant| grant.holder == node).map(|grant| grant.epoch)
}

/// Returns whether a node reports a failed takeover check. An unknown result does not count against it. Neither do
/// outdated collations that all standbys share, which can last for years and would hide every other difference.
fn fails_readiness(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let failures = |node| {
        let readiness = view.fresh_report(node)?.readiness.as_ref()?;
        Some(readiness.failures().map(|(check, ..)| check))
    };
    let some_standby_sorts_correctly = || {
        let standbys = view
            .state
            .data_members()
            .filter(|(node, _)| view.state.holder != Some(*node));
        let mut reported = standbys.filter_map(|(node, _)| failures(node));
        reported.any(|mut checks| checks.all(|check| check != Check::Collations))
    };
    let mut own = failures(node).into_iter().flatten();
    own.any(|check| check != Check::Collations || some_standby_sorts_correctly())
}

/// Returns the bytes of WAL that a standby has received but not replayed.
pub(super) fn replay_backlog(view: &CoordinatorView<'_>, node: NodeId) -> Option<u64> {
    match &view.fresh_report(node)?.pg.as_ref()?.server {
        Server::Standby(standby) => Some(standby.position.lsn.bytes_since(standby.replay)),
        _ => None,
    }
}

/// Returns a node that would be a better primary than `chosen`, but has not pledged a position yet: one that has the
/// slots which `chosen` lacks, or any healthy standby if `chosen` has just given up its lease because its server failed.
pub(super) fn awaited_candidate(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    chosen: NodeId,
) -> Option<NodeId> {
    let has_failed = view.state.holder == Some(chosen)
        && view.state.switchover.is_none()
        && returning_primary(view).is_none()
        && view
            .memory
            .receipt
            .is_some_and(|receipt| receipt.clean_end.is_none());
    let loses_slots = lacks_slots(view, chosen);
    let is_better = |node: NodeId| {
        let pg = view.fresh_report(node).and_then(|report| report.pg.as_ref());
        let can_serve = pg.is_some_and(|pg| pg.position().is_some()) && is_healthy(view, node);
        let has_slots = view.data_id_of(node).is_some() && !lacks_slots(view, node);
        (has_failed && can_serve) || (loses_slots && has_slots)
    };
    let others = view.state.data_members().map(|(node, _)| node);
    others
        .filter(|node| view.state.manual_failover.is_none() && view.state.holder != Some(*node))
        .find(|node| round.position_of(*node).is_none() && is_eligible(view, *node) && is_better(*node))
}

/// Returns whether unarchived WAL is filling the node's disk.
fn is_disk_filling(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    view.fresh_report(node).is_some_and(is_filling_up)
}

/// Returns whether the node's WAL volume is full.
fn is_full(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let reserve = view.state.settings.disk_reserve_bytes;
    let pg = view.fresh_report(node).and_then(|report| report.pg.as_ref());
    pg.and_then(|pg| pg.probes.wal_disk())
        .is_some_and(|disk| disk.is_full(reserve))
}

/// Builds the grant for the best of the nodes whose positions are in `released`.
fn grant_among(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    released: &BTreeMap<NodeId, Release>,
    why: &str,
) -> Option<EpochChange> {
    let manual_failover = view
        .state
        .manual_failover
        .as_ref()
        .filter(|manual_failover| manual_failover.epoch == view.state.epoch);
    let switchover = view
        .state
        .switchover
        .as_ref()
        .filter(|s| s.epoch == view.state.epoch);
    // A manual failover dictates the node. A switchover's target only wins ties, so the switchover becomes a failover
    // if another node is further ahead.
    let (to, cause) = match (manual_failover, switchover) {
        (Some(manual_failover), _) => (manual_failover.to, Cause::ManualFailover),
        (None, Some(switchover)) => {
            let keeper = returning_primary(view).filter(|_| round.position_of(switchover.to).is_none());
            let to = best_candidate(view, released, keeper.or(Some(switchover.to)))?;
            (
                to,
                if to == switchover.to {
                    Cause::Switchover
                } else {
                    Cause::Failover
                },
            )
        }
        (None, None) => (
            best_candidate(view, released, returning_primary(view))?,
            Cause::Failover,
        ),
    };
    let mut change = EpochChange {
        from: view.state.epoch,
        to,
        cause,
        why: why.to_owned(),
        released: released.clone(),
        receipt: current_receipt(view),
        sync: initial_sync_rule(view, to, released),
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
    let loss_accepted = manual_failover.is_some_and(|manual_failover| manual_failover.accept_data_loss);
    let is_async_failover = manual_failover.is_none() && view.state.settings.sync_mode == SyncMode::Async;
    // Record a data loss only if the promotion gate cannot pass without it, because it exempts later grants from
    // proving that no commit is lost.
    if (loss_accepted || is_async_failover) && !passes_gate(view, &change) {
        change.may_lose_bytes = bytes_behind(view, round, to).or(loss_accepted.then_some(UNKNOWN_LOSS));
    }
    Some(change)
}

/// Returns the pledged node with the most advanced position. Ties are broken by these criteria, in order:
///
/// * it is the `preferred` node
/// * it may be promoted automatically
/// * its probes are healthy
/// * it is not the lease holder that has just failed
/// * it has not failed to become primary, or did so longest ago
/// * its disk is not filling with unarchived WAL
/// * it fails no takeover check
/// * it has copies of all logical slots
/// * highest priority
/// * its pledged position, if `released` assumes that nodes have caught up
/// * smallest replay backlog, then lowest node ID
fn best_candidate(
    view: &CoordinatorView<'_>,
    released: &BTreeMap<NodeId, Release>,
    preferred: Option<NodeId>,
) -> Option<NodeId> {
    let position = |node: &NodeId| released.get(node).and_then(Release::effective_position);
    released
        .keys()
        .copied()
        .filter(|node| position(node).is_some())
        .max_by_key(|node| {
            (
                position(node),
                preferred == Some(*node),
                is_eligible(view, *node),
                is_healthy(view, *node),
                (
                    view.state.holder != Some(*node),
                    std::cmp::Reverse(failed_attempt(view, *node)),
                ),
                !is_disk_filling(view, *node),
                !fails_readiness(view, *node),
                !lacks_slots(view, *node),
                view.state.priority(*node),
                view.memory
                    .round
                    .as_ref()
                    .and_then(|round| round.position_of(*node)),
                std::cmp::Reverse(replay_backlog(view, *node).unwrap_or(u64::MAX)),
                std::cmp::Reverse(*node),
            )
        })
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
    // Raise `end` to the highest other known position: the pledges, the highest reported end of WAL, and the primary's
    // position when it was chosen (`granted_at`). These can exceed `end` only if it is from an epoch that had not
    // started to write.
    let valid = round
        .released
        .iter()
        .filter(|(node, release)| position_is_valid(view, **node, release));
    let others = valid.filter_map(|(_, release)| release.position);
    let reported_ends = view
        .memory
        .primary_wal
        .end
        .into_iter()
        .chain(view.state.granted_at);
    let highest_end = others.chain(reported_ends).fold(end, Position::max);
    view.state.missing_bytes(candidate_position, highest_end)
}
