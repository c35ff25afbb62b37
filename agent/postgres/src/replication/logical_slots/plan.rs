//! Decides how a standby must update its copies of the primary's logical replication slots. The copies let consumers
//! keep their position after a failover. The decision is a pure function of both servers' slots.

use crate::replication::slots::{SLOT_PREFIX, UPGRADE_SLOT_PREFIX, UPGRADE_STREAM_SLOT_PREFIX};
use pg_formats::Lsn;
use std::collections::BTreeSet;

/// A logical slot, as listed in `pg_replication_slots`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogicalSlot {
    pub name: String,
    pub database: String,
    /// The oldest WAL that it needs.
    pub restart_lsn: Lsn,
    /// The position that the consumer has confirmed.
    pub confirmed_lsn: Lsn,
    pub active: bool,
    pub temporary: bool,
    /// Whether the slot was invalidated.
    pub lost: bool,
    /// Whether PostgreSQL should synchronize the slot to standbys.
    pub failover: bool,
    /// Whether this is a copy that PostgreSQL synchronizes.
    pub synced: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct SlotSyncPlan {
    /// The standby's slots that are obsolete, or block a new copy.
    pub remove: Vec<String>,
    /// The primary's slots whose copies are behind.
    pub advance: Vec<LogicalSlot>,
    /// Slots of the primary that the standby would not have after its promotion.
    pub missing: Vec<LogicalSlot>,
}

/// Compares the standby's slots, `local`, with the primary's, `primary`.
///
/// `syncs_natively` means that the standby synchronizes `failover` slots itself. `known` lists every slot that this
/// primary was seen to have.
pub fn plan(
    local: &[LogicalSlot],
    primary: &[LogicalSlot],
    syncs_natively: bool,
    known: &BTreeSet<String>,
) -> SlotSyncPlan {
    let mut plan = SlotSyncPlan::default();
    for slot in primary.iter().filter(|slot| needs_copy(slot)) {
        let natively = syncs_natively && slot.failover;
        match local.iter().find(|local| local.name == slot.name) {
            None => plan.missing.push(slot.clone()),
            Some(copy) if copy.active => {}
            // Replace a copy that was invalidated, or that blocks PostgreSQL's own synchronization by using the name.
            Some(copy) if copy.lost || (natively && !copy.synced) => {
                plan.remove.push(slot.name.clone());
                plan.missing.push(slot.clone());
            }
            // PostgreSQL has not persisted its own copy yet, so a promotion would lose it.
            Some(copy) if natively && copy.temporary => plan.missing.push(slot.clone()),
            Some(copy) if copy.synced => {}
            Some(copy) if copy.confirmed_lsn < slot.confirmed_lsn => plan.advance.push(slot.clone()),
            Some(_) => {}
        }
    }
    // Keep a slot that this primary never had, because it may be the only copy.
    let dropped = local.iter().filter(|local| {
        !local.active
            && !local.synced
            && known.contains(&local.name)
            && !primary.iter().any(|slot| slot.name == local.name)
    });
    plan.remove.extend(dropped.map(|slot| slot.name.clone()));
    // A former primary still has its upgrade slots.
    let obsolete = local.iter().filter(|local| {
        is_tied_to_primary(local) && !local.active && !local.synced && !plan.remove.contains(&local.name)
    });
    let obsolete: Vec<String> = obsolete.map(|slot| slot.name.clone()).collect();
    plan.remove.extend(obsolete);
    plan
}

/// Returns whether this is a major upgrade's slot that must not survive a change of primary.
///
/// The subscriber may be ahead of the next primary, and would miss the changes that the next primary writes at those
/// positions. The upgrade therefore restarts its data copy. A failover slot is exempt, because PostgreSQL keeps its
/// subscriber behind the synchronous standbys. A stream slot is never needed, because the upgrade recreates it.
fn is_tied_to_primary(slot: &LogicalSlot) -> bool {
    slot.name.starts_with(UPGRADE_STREAM_SLOT_PREFIX)
        || (slot.name.starts_with(UPGRADE_SLOT_PREFIX) && !slot.failover)
}

/// Returns whether a slot is worth copying. Short-lived slots, such as those of table synchronization, are not.
fn needs_copy(slot: &LogicalSlot) -> bool {
    let is_internal = slot.name.starts_with(SLOT_PREFIX) || is_tied_to_primary(slot);
    !slot.temporary && !slot.lost && !is_table_sync(&slot.name) && !is_internal
}

fn is_table_sync(name: &str) -> bool {
    name.starts_with("pg_") && name.contains("_sync_")
}

/// Returns whether a slot belongs neither to pgctl nor to the initial copy of a table.
pub fn has_consumer(name: &str) -> bool {
    !is_table_sync(name) && !name.starts_with(SLOT_PREFIX) && !name.starts_with(UPGRADE_SLOT_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(name: &str, confirmed_lsn: u64) -> LogicalSlot {
        LogicalSlot {
            name: name.to_owned(),
            confirmed_lsn: Lsn(confirmed_lsn),
            ..LogicalSlot::default()
        }
    }

    fn names(slots: &[LogicalSlot]) -> Vec<&str> {
        slots.iter().map(|slot| slot.name.as_str()).collect()
    }

    #[test]
    fn copies_advance_but_never_move_back() {
        let primary = [slot("new", 5), slot("behind", 5), slot("ahead", 5)];
        let local = [slot("behind", 4), slot("ahead", 6)];
        let found = plan(&local, &primary, false, &BTreeSet::new());
        assert_eq!(names(&found.missing), ["new"]);
        assert_eq!(names(&found.advance), ["behind"]);
        assert!(found.remove.is_empty());
    }

    #[test]
    fn drops_a_copy_only_if_the_primary_had_the_slot() {
        let local = [slot("dropped", 4), slot("last", 4)];
        let known = BTreeSet::from(["dropped".to_owned()]);
        assert_eq!(plan(&local, &[], false, &known).remove, ["dropped"]);
        let active_copy = [LogicalSlot {
            active: true,
            ..slot("dropped", 4)
        }];
        assert_eq!(plan(&active_copy, &[], false, &known), SlotSyncPlan::default());
    }

    #[test]
    fn leaves_synced_slots_to_postgres_and_removes_blockers() {
        let primary = [LogicalSlot {
            failover: true,
            ..slot("reader", 5)
        }];
        let synced_copy = LogicalSlot {
            synced: true,
            ..slot("reader", 3)
        };
        assert_eq!(
            plan(
                std::slice::from_ref(&synced_copy),
                &primary,
                true,
                &BTreeSet::new()
            ),
            SlotSyncPlan::default()
        );
        // A temporary copy would be lost in a promotion.
        let temporary_copy = LogicalSlot {
            temporary: true,
            ..synced_copy
        };
        assert_eq!(
            names(&plan(&[temporary_copy], &primary, true, &BTreeSet::new()).missing),
            ["reader"]
        );
        let former = plan(&[slot("reader", 3)], &primary, true, &BTreeSet::new());
        assert_eq!(former.remove, ["reader"]);
    }

    #[test]
    fn ignores_short_lived_and_upgrade_slots() {
        let primary = [
            slot("pg_16394_sync_16385_7301", 5),
            slot("upgrade_5", 5),
            LogicalSlot {
                failover: true,
                ..slot("upgrade_stream_5_1f", 5)
            },
            LogicalSlot {
                temporary: true,
                ..slot("t", 5)
            },
        ];
        assert_eq!(
            plan(&[], &primary, false, &BTreeSet::new()),
            SlotSyncPlan::default()
        );
        let former = plan(&[slot("upgrade_5", 3)], &primary, false, &BTreeSet::new());
        assert_eq!(
            former.remove,
            ["upgrade_5"],
            "a former primary's upgrade slot must be removed, or it retains WAL forever"
        );
    }
}
