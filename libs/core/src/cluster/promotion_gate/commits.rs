//! The promotion gate's checks that the new primary has every acknowledged commit. See `docs/safety.md`, section 3.
//!
//! The proof has two parts: the pledged nodes together have every such commit (`acknowledged_commits_are_kept`), and
//! none of them has more WAL than the new primary (`target_is_furthest`). `commit_proof` has the first part's rules.
//!
//! | Term | Meaning |
//! |---|---|
//! | epoch | A numbered period with one primary, its *lease holder* (`state.holder`). |
//! | grant | The log entry (`EpochChange`) that names the next epoch's primary, `change.to`. |
//! | pledged | A node that has stopped receiving WAL, and has reported its position in `change.released`. |
//! | rule | A recorded setting under which commits waited for `k` standbys out of a set. |
//! | quorum | The nodes that may have acknowledged a commit under the rules of one epoch. |
//!
//! `state.level` is the feature level, the protocol version of all agents. At level 0, every node repeats these checks
//! when it applies the grant, so their results must equal those of the version that supports only level 0.

use super::messages::{lacks_returned_commits, lacks_wal, uncovered};
use super::{is_first_grant, keeps_same_holder, node_names};
use crate::catalog::check;
use crate::cluster::commit_proof::{Unproved, WalEnd, WalEnds};
use crate::cluster::{Cause, ClusterState, EpochChange, Pledged, Release, SyncMode, SyncRule, UNKNOWN_LOSS};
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
    let target = change.released.get(&change.to);
    let abandoned = target
        .and_then(Release::effective_position)
        .filter(|position| state.level > 0 && state.lacks_returned_commits(position.timeline));
    if let Some(position) = abandoned {
        return lacks_returned_commits(state, position, change.to);
    }
    match state.prove_commits(rules_with_possible_commits(state, change), &pledged_ends(change)) {
        Err(Unproved::Position(position)) => lacks_wal(state, position, change.to),
        Err(Unproved::Quorum { quorum, intact }) => uncovered(state, &quorum, &intact, change.to),
        Ok(()) => check::ACKNOWLEDGED_COMMITS_ARE_KEPT.passed(format!(
            "the pledged nodes ({}) overlap every quorum that may have acknowledged a commit",
            node_names(state, pledged(change).into_keys())
        )),
    }
}

fn pledged_ends(change: &EpochChange) -> WalEnds {
    let ends = change.released.iter().filter_map(|(node, release)| {
        let (position, data) = (release.effective_position()?, release.data);
        Some((*node, WalEnd { position, data }))
    });
    ends.collect()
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
