//! Builds the message for a promotion that is blocked because it could lose acknowledged commits.

use super::node_names;
use crate::cluster::{ClusterState, Pledged, Quorum, Replica};
use crate::reason::Reason;

/// Explains that the nodes in `released`, which have reported their final WAL positions, may lack a commit that was
/// acknowledged under `rule`. `id` is the ID of the failed check.
pub(super) fn uncovered(state: &ClusterState, rule: &Quorum, released: &Pledged, id: &str) -> Reason {
    let replica_names =
        |replicas: Vec<Replica>| node_names(state, replicas.into_iter().map(|replica| replica.node));
    let primary = rule.primary.map_or_else(
        || "the old primary".to_owned(),
        |primary| state.name_of(primary.node),
    );
    let absent = rule
        .members
        .iter()
        .copied()
        .filter(|member| !member.is_in(released));
    let missing = replica_names(absent.collect());
    let is_replaced = rule
        .primary
        .is_some_and(|it| released.contains_key(&it.node) && !it.is_in(released));
    match rule.shortfall(released) {
        None if is_replaced => Reason::blocked(
            id,
            format!(
                "in epoch {}, only {primary} had every acknowledged commit, and its data directory has since been \
                 copied or replaced",
                rule.epoch
            ),
            format!(
                "Put the original data directory back. If this copy is the latest data, run \"pgctl failover --to \
                 {primary} --accept-data-loss\"."
            ),
        ),
        None => Reason::blocked(
            id,
            format!(
                "in epoch {}, only {primary} had every acknowledged commit: no standby was in sync",
                rule.epoch
            ),
            format!(
                "Bring {primary} back, or accept the loss with \"pgctl failover --to NODE \
                 --accept-data-loss\"."
            ),
        ),
        Some(short) => Reason::blocked(
            id,
            format!(
                "commits in epoch {} were confirmed by ANY {} ({}); pledged nodes: {}; {short} more needed",
                rule.epoch,
                rule.k,
                replica_names(rule.members.iter().copied().collect()),
                node_names(state, released.keys().copied()),
            ),
            format!(
                "Bring back {primary} or {missing}, or accept the loss with \"pgctl failover --to NODE \
                 --accept-data-loss\"."
            ),
        ),
    }
}
