//! The promotion gate's checks that the new primary has every acknowledged commit. See `docs/safety.md`, section 3.
//!
//! The proof has two parts: the pledged nodes together have every such commit (`acknowledged_commits_are_kept`), and
//! none of them has more WAL than the new primary (`target_is_furthest`).
//!
//! | Term | Meaning |
//! |---|---|
//! | epoch | A numbered period with one primary, its *lease holder* (`state.holder`). |
//! | grant | The log entry (`EpochChange`) that names the next epoch's primary, `change.to`. |
//! | pledged | A node that has stopped receiving WAL, and has reported its position in `change.released`. |
//! | rule | A recorded setting under which commits waited for `k` standbys out of a set. |
//! | quorum | The nodes that may have acknowledged a commit under the rules of one epoch. |
//! | covered | The pledged nodes must include one that has each commit of the quorum. |
//!
//! `state.level` is the feature level, the protocol version of all agents. At level 0, every node repeats these checks
//! when it applies the grant, so their results must equal those of the version that supports only level 0.

use super::messages::{lacks_wal, uncovered};
use super::{is_first_grant, keeps_same_holder, node_names};
use crate::catalog::check;
use crate::cluster::{
    Cause, ClusterState, EpochChange, Pledged, Quorum, Release, SyncMode, SyncRule, UNKNOWN_LOSS,
};
use crate::ids::NodeId;
use crate::reason::Reason;
use crate::sabotage::Rule;
use pg_formats::Position;
use std::collections::BTreeSet;
use units::Size;

/// The feature level from which a grant's proof states an accepted loss as a lower bound.
const LOWER_BOUND_LEVEL: u64 = 4;

/// Checks that the pledged nodes must have every commit that was acknowledged to a client, unless the loss was
/// accepted.
pub(super) fn acknowledged_commits_are_kept(state: &ClusterState, change: &EpochChange) -> Reason {
    if let Some(why) = exemption_from_commit_proof(state, change) {
        return check::ACKNOWLEDGED_COMMITS_ARE_KEPT.passed(why);
    }
    let rules = rules_with_possible_commits(state, change);
    for quorum in Quorum::possible(rules) {
        if is_proved_by_later_grant(state, change, rules, &quorum) {
            continue;
        }
        if let Some(granted_position) = position_that_replaces_names(state, &quorum) {
            return lacks_wal(state, granted_position, change.to);
        }
        let intact = intact_nodes(state, change, &quorum);
        if !quorum.covered_by(&intact) {
            // Some commits may be missing. `uncovered` builds the failed check, with a message about this quorum.
            return uncovered(state, &quorum, &intact, change.to);
        }
    }
    if let Some(granted_position) = unreached_grant_position(state, change, rules) {
        return lacks_wal(state, granted_position, change.to);
    }
    check::ACKNOWLEDGED_COMMITS_ARE_KEPT.passed(format!(
        "the pledged nodes ({}) overlap every quorum that may have acknowledged a commit",
        node_names(state, pledged(change).into_keys())
    ))
}

/// Returns the latest grant's position, if the quorum identifies nodes only by name and its primary has had a successor.
/// The agents may since have replaced the data of these nodes with a backup, so their names prove nothing.
fn position_that_replaces_names(state: &ClusterState, quorum: &Quorum) -> Option<Position> {
    let primary = quorum.primary.filter(|it| it.data.is_none() && state.level > 0)?;
    let latest = state.history.iter().rev().find_map(|record| record.position);
    latest.filter(|_| state.had_successor(quorum.epoch, primary.node))
}

/// Returns the position of the grant with which the `rules` begin, if no pledged node has reached it. No rule covers the
/// commits before it, such as those that a promoted standby cluster has received.
fn unreached_grant_position(
    state: &ClusterState,
    change: &EpochChange,
    rules: &[SyncRule],
) -> Option<Position> {
    if state.level == 0 {
        return None;
    }
    let first_epoch = rules.first().map_or(state.epoch, |rule| rule.epoch);
    // If the commits that this grant gave up have returned, a later grant has the position that counts.
    let mut grants = state
        .history
        .iter()
        .skip_while(|record| record.epoch != first_epoch);
    let granted_position = match rules.is_empty() {
        true => state.granted_at?,
        false => {
            grants
                .find(|record| !state.discarded_commits_returned(record))?
                .position?
        }
    };
    let is_reached = |best| best >= granted_position || state.has_all_commits_of(first_epoch, best);
    (!best_position(change).is_some_and(is_reached)).then_some(granted_position)
}

/// Returns whether a grant after the quorum's epoch proves that a pledged node has its commits.
///
/// That grant passed this gate, and no commit was acknowledged under an earlier rule since. At feature level 0, its
/// lease holder itself must have pledged. From level 1, any node that has reached that grant's position will do.
fn is_proved_by_later_grant(
    state: &ClusterState,
    change: &EpochChange,
    rules: &[SyncRule],
    quorum: &Quorum,
) -> bool {
    if state.level > 0 {
        return best_position(change).is_some_and(|best| state.has_all_commits_of(quorum.epoch, best));
    }
    let pledged_nodes = pledged(change);
    rules
        .iter()
        .any(|later| later.epoch > quorum.epoch && pledged_nodes.contains_key(&later.primary))
}

fn best_position(change: &EpochChange) -> Option<Position> {
    most_advanced(change).map(|(position, _)| position)
}

/// Returns why this grant need not prove that the pledged nodes have every acknowledged commit, if it need not.
fn exemption_from_commit_proof(state: &ClusterState, change: &EpochChange) -> Option<String> {
    let why = if is_first_grant(state) {
        "no commit has been acknowledged yet"
    } else if Rule::AcknowledgedCommitsAreKept.is_off() {
        // Tests can turn a safety rule off ("sabotage"), to show that they detect its absence.
        "sabotaged"
    } else if keeps_same_holder(state, change) {
        "the primary is unchanged and has all its commits"
    } else if change.cause == Cause::Restore {
        "the operator accepted the data loss by committing the restore"
    } else {
        return accepted_loss(state, change);
    };
    Some(why.to_owned())
}

/// Returns the pledged nodes, without those that have lost WAL since they were granted an epoch after the quorum's.
/// Their positions prove nothing.
fn intact_nodes(state: &ClusterState, change: &EpochChange, quorum: &Quorum) -> Pledged {
    let mut intact = pledged(change);
    intact.retain(|node, _| {
        let position = change.released.get(node).and_then(Release::effective_position);
        state.level == 0 || position.is_some_and(|at| !state.is_behind_its_grant(*node, at, quorum.epoch))
    });
    intact
}

/// Returns why this grant may lose acknowledged commits, or `None` if it must not.
pub(super) fn accepted_loss(state: &ClusterState, change: &EpochChange) -> Option<String> {
    let bytes = change.may_lose_bytes?;
    if change.cause == Cause::ManualFailover {
        return Some(match bytes {
            // This text is stored with the grant, so at level 0 it must match the older release's.
            UNKNOWN_LOSS if state.level > 0 => "the operator accepted a loss of unknown size".to_owned(),
            _ if state.level >= LOWER_BOUND_LEVEL => {
                format!("the operator accepted the loss of {} of WAL or more", Size(bytes))
            }
            _ => format!("the operator accepted the loss of up to {} of WAL", Size(bytes)),
        });
    }
    let max_lag = state.settings.max_lag_bytes;
    (state.settings.sync_mode == SyncMode::Async && bytes <= max_lag).then(|| {
        format!(
            "the asynchronous standby is {} behind (limit: {})",
            Size(bytes),
            Size(max_lag)
        )
    })
}

/// Returns the recorded rules under which a commit may have been acknowledged.
///
/// An epoch's commits are on the timeline reserved for it. If its lease holder has pledged to the next epoch with a
/// position on an earlier timeline, it was never promoted and never will be, so that epoch's rules are dropped.
/// If they stayed, a node that cannot keep a lease would be the only one eligible for the next grant.
#[must_use]
pub fn rules_with_possible_commits<'a>(state: &'a ClusterState, change: &EpochChange) -> &'a [SyncRule] {
    // `state.promotion` is set once a write of the current epoch has been acknowledged.
    let never_promoted = state.promotion.is_none()
        && holder_position(state, change).is_some_and(|position| position.timeline < state.timeline);
    let older_rule_count = || {
        state
            .sync
            .iter()
            .take_while(|rule| rule.epoch < state.epoch)
            .count()
    };
    match never_promoted {
        true => &state.sync[..older_rule_count()],
        false => &state.sync,
    }
}

/// Returns the current lease holder's pledged position, if it is from the data directory with which the epoch was
/// granted.
fn holder_position(state: &ClusterState, change: &EpochChange) -> Option<Position> {
    let holder = state.holder?;
    let release = change.released.get(&holder)?;
    release.position.filter(|_| state.was_granted_with(release.data))
}

/// Returns the pledged nodes that reported a usable WAL position, each with the ID of its data directory.
/// `docs/safety.md` calls this set `R`.
#[must_use]
pub fn pledged(change: &EpochChange) -> Pledged {
    change
        .released
        .iter()
        .filter(|(_, release)| release.effective_position().is_some())
        .map(|(node, release)| (*node, release.data))
        .collect()
}

/// Returns the most advanced position among the pledged nodes, and the nodes at that position.
#[must_use]
pub fn most_advanced(change: &EpochChange) -> Option<(Position, BTreeSet<NodeId>)> {
    let best = change
        .released
        .values()
        .filter_map(Release::effective_position)
        .max()?;
    let nodes_at_best = change
        .released
        .iter()
        .filter(|(_, release)| release.effective_position() == Some(best));
    Some((best, nodes_at_best.map(|(node, _)| *node).collect()))
}

/// Checks that no pledged node has more WAL than the target, unless the loss was accepted.
pub(super) fn target_is_furthest(state: &ClusterState, change: &EpochChange) -> Reason {
    if is_first_grant(state) || keeps_same_holder(state, change) {
        return check::TARGET_IS_FURTHEST.passed(format!(
            "node \"{}\" is the first primary or remains the primary",
            state.name_of(change.to)
        ));
    }
    let name = state.name_of(change.to);
    let Some(target) = change
        .released
        .get(&change.to)
        .and_then(Release::effective_position)
    else {
        return check::TARGET_IS_FURTHEST.blocked(
            format!("node \"{name}\" has not pledged, or its server is not running"),
            format!("Start the agent and PostgreSQL on node \"{name}\"."),
        );
    };
    match most_advanced(change) {
        Some((best, nodes_at_best)) if target < best && accepted_loss(state, change).is_none() => {
            check::TARGET_IS_FURTHEST.waiting(
                format!(
                    "node \"{name}\" is at {target}, behind {} at {best}",
                    node_names(state, nodes_at_best)
                ),
                "No action is needed. The coordinator chooses the most advanced node.",
            )
        }
        _ => check::TARGET_IS_FURTHEST.passed(format!(
            "node \"{name}\" is at {target}, and no pledged node is ahead"
        )),
    }
}
