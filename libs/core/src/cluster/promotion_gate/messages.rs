//! Builds the message for a promotion that is blocked because it could lose acknowledged commits.
//!
//! A node has *pledged* once it has durably stopped accepting WAL from the old primary and reported its final position.
//! A `Quorum` describes who may have acknowledged a commit in one *epoch* (a numbered period with at most one primary):
//! the primary and any `k` of `members`.

use super::node_names;
use crate::catalog::check;
use crate::cluster::{ClusterState, Pledged, Quorum, Replica, SyncMode};
use crate::ids::NodeId;
use crate::reason::Reason;
use pg_formats::Position;
use units::Size;

/// Returns the advice to promote `to` although commits may be lost.
fn accept_loss(state: &ClusterState, to: NodeId) -> String {
    format!(
        "accept the loss with \"pgctl failover --to {} --accept-data-loss\"",
        state.name_of(to)
    )
}

/// Explains that no pledged node has reached `position`.
pub(super) fn lacks_wal(state: &ClusterState, position: Position, to: NodeId) -> Reason {
    let accept = accept_loss(state, to);
    if state.is_recovering() {
        return check::ACKNOWLEDGED_COMMITS_ARE_KEPT.waiting(
            format!("the recovery needs the WAL up to {position}, and no pledged node has replayed it yet"),
            format!("Wait for replay. If the server log shows that it cannot continue, {accept}."),
        );
    }
    check::ACKNOWLEDGED_COMMITS_ARE_KEPT.blocked(
        format!("the cluster had received WAL up to {position}, but no pledged node has it now"),
        format!("Start a node that has this WAL, or {accept}."),
    )
}

/// Explains that `to`, at `position`, is on the timeline of an accepted loss that has since been undone.
pub(super) fn lacks_returned_commits(state: &ClusterState, position: Position, to: NodeId) -> Reason {
    check::ACKNOWLEDGED_COMMITS_ARE_KEPT.blocked(
        format!(
            "node \"{}\" is at {position}, and that timeline lacks commits that have returned since their loss was \
             accepted",
            state.name_of(to)
        ),
        format!("Start a node that has these commits, or {}.", accept_loss(state, to)),
    )
}

/// Explains that the `pledged` nodes may lack a commit that was acknowledged by `quorum`. `id` is the ID of the failed
/// check.
pub(super) fn uncovered(state: &ClusterState, quorum: &Quorum, pledged: &Pledged, to: NodeId) -> Reason {
    let accept = accept_loss(state, to);
    if let Some(position) = state.granted_at.filter(|_| state.is_recovering()) {
        return lacks_wal(state, position, to);
    }
    let replica_names =
        |replicas: Vec<Replica>| node_names(state, replicas.into_iter().map(|replica| replica.node));
    let primary = quorum.primary.map_or_else(
        || "the old primary".to_owned(),
        |primary| state.name_of(primary.node),
    );
    let absent = quorum
        .members
        .iter()
        .copied()
        .filter(|member| !member.is_in(pledged));
    let missing = replica_names(absent.collect());
    // The old primary's node has pledged, but with a different data directory.
    let is_replaced = quorum
        .primary
        .is_some_and(|it| pledged.contains_key(&it.node) && !it.is_in(pledged));
    // The shortfall is the number of further standbys that must pledge, or `None` if no number of them is enough.
    match quorum.shortfall(pledged) {
        None if is_replaced => check::ACKNOWLEDGED_COMMITS_ARE_KEPT.blocked(format!(
                "in epoch {}, only {primary} had every acknowledged commit, and its data directory has since been \
                 copied or replaced",
                quorum.epoch
            ), format!(
                "Put the original data directory back. If this copy is the latest data, run \"pgctl failover --to \
                 {primary} --accept-data-loss\"."
            )),
        None => check::ACKNOWLEDGED_COMMITS_ARE_KEPT.blocked(format!(
                "in epoch {}, only {primary} had every acknowledged commit: no standby was in sync{}",
                quorum.epoch,
                match state.settings.sync_mode {
                    SyncMode::Async => format!(", or known to be within max_lag_bytes ({})", Size(state.settings.max_lag_bytes)),
                    _ => String::new(),
                }
            ), format!("Bring {primary} back, or {accept}.")),
        Some(shortfall) => check::ACKNOWLEDGED_COMMITS_ARE_KEPT.blocked(format!(
                "commits in epoch {} were confirmed by ANY {} ({}); pledged nodes: {}; {shortfall} more needed",
                quorum.epoch,
                quorum.k,
                replica_names(quorum.members.iter().copied().collect()),
                node_names(state, pledged.keys().copied()),
            ), format!("Bring back {primary} or {missing}, or {accept}.")),
    }
}
