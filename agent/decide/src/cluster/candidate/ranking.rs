//! Orders the candidates for the next primary. `Preference` lists the criteria.
//!
//! The candidates are the nodes that have *pledged*: they have abandoned the old primary (`state.holder`), and reported
//! their WAL positions in a `Release`. A `ReleaseRound` collects those for one failover.

use crate::cluster::{CoordinatorView, ReleaseRound};
use agent_core::cluster::{Rank, Release, SyncMode};
use agent_core::ids::NodeId;
use pg_formats::Position;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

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
    /// An abandoned timeline would bring back the commits that were discarded with it.
    is_in_history: bool,
    is_standby: bool,
}

/// Returns the nodes that have a position in `released`, best first.
pub(super) fn ranked_nodes(
    view: &CoordinatorView<'_>,
    released: &BTreeMap<NodeId, Release>,
    failed: Option<NodeId>,
) -> Vec<NodeId> {
    let candidates = view.candidates();
    let is_async = view.state.settings.sync_mode == SyncMode::Async;
    let round = view.memory.round.as_ref();
    let preferences = released.iter().filter_map(|(&node, release)| {
        let pledged = release.effective_position()?;
        let position = view.state.position_in_history(pledged);
        let fitness = candidates.assess(node);
        Some(Preference {
            is_eligible: fitness.is_eligible(),
            has_not_failed: failed != Some(node),
            async_commits: is_async.then_some(AsyncPreference {
                is_healthy: fitness.is_healthy(),
                position,
                is_in_history: position == pledged,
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

/// Returns the old primary, so that it ranks behind the other nodes. Returns `None` if it is as good a choice as they
/// are: in `async` mode it alone may have the last commits, and its full disk is no worse than their health problems.
pub(super) fn failed_primary(view: &CoordinatorView<'_>, round: &ReleaseRound) -> Option<NodeId> {
    let holder = view.state.holder?;
    let has_only_copy = view.state.settings.sync_mode == SyncMode::Async && view.state.promotion.is_some();
    let mut others = round.released.keys().filter(|node| **node != holder);
    let all_are_unhealthy = is_full(view, holder) && !others.any(|node| view.assess(*node).is_healthy());
    (!has_only_copy && !all_are_unhealthy).then_some(holder)
}

/// Returns whether the node's WAL volume is full.
fn is_full(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let reserve = view.state.settings.disk_reserve_bytes;
    let pg = view.fresh_report(node).and_then(|report| report.pg.as_ref());
    pg.and_then(|pg| pg.probes.wal_disk())
        .is_some_and(|disk| disk.is_full(reserve))
}
