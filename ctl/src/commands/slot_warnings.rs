//! Says which replication slots an operation would lose, or leaves without a copy.

use super::effect::warn;
use proto::control::{Cluster, SlotStatus};

fn slots(cluster: &Cluster) -> impl Iterator<Item = &SlotStatus> {
    if cluster.safety.as_ref().is_some_and(|safety| safety.slots_unknown) {
        warn("the primary is not reporting, so it is unknown which replication slots this affects");
    }
    cluster.safety.iter().flat_map(|safety| &safety.slots)
}

/// Warns about discarding the data of `node`.
pub(super) fn before_discarding(cluster: &Cluster, node: &str) {
    for slot in slots(cluster) {
        let name = &slot.name;
        if slot.node == node && node != cluster.holder {
            warn(&format!(
                "replication slot \"{name}\" of node \"{node}\" will be lost"
            ));
        } else if slot.copies.iter().any(|copy| copy == node) {
            let only = if slot.copies.len() == 1 { "the only" } else { "a" };
            warn(&format!(
                "node \"{node}\" has {only} copy of logical replication slot \"{name}\"; a node with new data gets one \
                 only after the consumer has caught up"
            ));
        }
    }
}

/// Warns about promoting `target`, or any standby, whatever slots it has.
pub(super) fn before_promoting(cluster: &Cluster, target: Option<&str>) {
    for slot in slots(cluster).filter(|slot| slot.node == cluster.holder) {
        let name = &slot.name;
        match target {
            Some(node) if node != cluster.holder && !slot.copies.iter().any(|copy| copy == node) => {
                warn(&format!(
                    "node \"{node}\" has no copy of logical replication slot \"{name}\""
                ));
            }
            None => warn_if_unprotected(slot),
            Some(_) => {}
        }
    }
}

/// Warns about the new primary's slots that a failover could lose.
pub(super) fn after_switchover(cluster: &Cluster) {
    let slots = cluster.safety.iter().flat_map(|safety| &safety.slots);
    slots
        .filter(|slot| slot.node == cluster.holder)
        .for_each(warn_if_unprotected);
}

fn warn_if_unprotected(slot: &SlotStatus) {
    if !slot.protected {
        let SlotStatus { name, risk, .. } = slot;
        warn(&format!(
            "logical replication slot \"{name}\" can be lost: {risk}"
        ));
    }
}

/// Returns the line of a restore plan that names the slots. No backup contains any.
pub(super) fn restore_line(cluster: &Cluster) -> Option<String> {
    let names: Vec<&str> = slots(cluster).map(|slot| slot.name.as_str()).collect();
    (!names.is_empty()).then(|| format!("slots     lost when you run --commit: {}", names.join(", ")))
}
