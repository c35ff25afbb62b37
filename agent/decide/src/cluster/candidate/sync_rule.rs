//! Chooses the *synchronous rule* with which a new primary starts: its commits wait for `k` standbys out of `members`.
//!
//! The members come from the nodes that have *pledged*: they have abandoned the old primary (`state.holder`), and
//! reported their WAL positions in a `Release`. An *epoch* is a numbered period with at most one primary.

use super::position_is_valid;
use crate::cluster::CoordinatorView;
use agent_core::cluster::{Release, SyncMode, SyncRule};
use agent_core::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the synchronous rule for the next epoch, whose lease holder is `to`. Its members come from the other pledged
/// nodes.
pub(in crate::cluster) fn initial_sync_rule(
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
