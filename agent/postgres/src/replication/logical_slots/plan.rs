//! Decides how a standby must update its copies of the primary's logical slots. This is a pure function of both
//! servers' slots.

use crate::replication::slots::{SLOT_PREFIX, UPGRADE_SLOTS};
use agent_core::pg::Lsn;
use std::collections::BTreeSet;

/// A logical slot, as listed in `pg_replication_slots`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Slot {
    pub name: String,
    pub database: String,
    /// The oldest WAL that it needs.
    pub restart: Lsn,
    /// The position that the consumer has confirmed.
    pub confirmed: Lsn,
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
pub struct Plan {
    /// The standby's slots that are obsolete, or block a new copy.
    pub remove: Vec<String>,
    /// The primary's slots whose copies are behind.
    pub advance: Vec<Slot>,
    /// Slots of the primary that the standby would not have after its promotion.
    pub missing: Vec<Slot>,
}

/// Compares the standby's slots, `own`, with the primary's, `theirs`.
///
/// `by_server` means that the standby synchronizes `failover` slots itself. `known` lists every slot that this primary
/// was seen to have.
pub fn plan(own: &[Slot], theirs: &[Slot], by_server: bool, known: &BTreeSet<String>) -> Plan {
    let mut plan = Plan::default();
    for slot in theirs.iter().filter(|slot| is_kept(slot)) {
        let natively = by_server && slot.failover;
        match own.iter().find(|own| own.name == slot.name) {
            None => plan.missing.push(slot.clone()),
            Some(copy) if copy.active => {}
            Some(copy) if copy.lost || (natively && !copy.synced) => {
                plan.remove.push(slot.name.clone());
                plan.missing.push(slot.clone());
            }
            Some(copy) if natively && copy.temporary => plan.missing.push(slot.clone()),
            Some(copy) if copy.synced => {}
            Some(copy) if copy.confirmed < slot.confirmed => plan.advance.push(slot.clone()),
            Some(_) => {}
        }
    }
    // Keep a slot that this primary never had, because it may be the only copy.
    let gone = own.iter().filter(|own| {
        !own.active
            && !own.synced
            && known.contains(&own.name)
            && !theirs.iter().any(|slot| slot.name == own.name)
    });
    plan.remove.extend(gone.map(|slot| slot.name.clone()));
    // A former primary still has its upgrade slots.
    let ended = own.iter().filter(|own| {
        ends_with_its_primary(own) && !own.active && !own.synced && !plan.remove.contains(&own.name)
    });
    let ended: Vec<String> = ended.map(|slot| slot.name.clone()).collect();
    plan.remove.extend(ended);
    plan
}

/// Returns whether an upgrade's slot must not survive a change of primary.
///
/// The subscriber may be ahead of the next primary, and would miss what that one writes instead, so its copy restarts.
/// A failover slot is exempt, because PostgreSQL keeps the subscriber behind the synchronous standbys.
fn ends_with_its_primary(slot: &Slot) -> bool {
    slot.name.starts_with(UPGRADE_SLOTS) && !slot.failover
}

/// Returns whether a slot is worth copying. Short-lived slots, such as those of table synchronization, are not.
fn is_kept(slot: &Slot) -> bool {
    let for_a_table = slot.name.starts_with("pg_") && slot.name.contains("_sync_");
    let ours = slot.name.starts_with(SLOT_PREFIX) || ends_with_its_primary(slot);
    !slot.temporary && !slot.lost && !for_a_table && !ours
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(name: &str, confirmed: u64) -> Slot {
        Slot {
            name: name.to_owned(),
            confirmed: Lsn(confirmed),
            ..Slot::default()
        }
    }

    fn names(slots: &[Slot]) -> Vec<&str> {
        slots.iter().map(|slot| slot.name.as_str()).collect()
    }

    #[test]
    fn copies_follow_their_readers_and_never_go_back() {
        let theirs = [slot("new", 5), slot("behind", 5), slot("ahead", 5)];
        let own = [slot("behind", 4), slot("ahead", 6)];
        let found = plan(&own, &theirs, false, &BTreeSet::new());
        assert_eq!(names(&found.missing), ["new"]);
        assert_eq!(names(&found.advance), ["behind"]);
        assert!(found.remove.is_empty());
    }

    #[test]
    fn a_copy_goes_with_its_slot_unless_it_may_be_the_last() {
        let own = [slot("dropped", 4), slot("last", 4)];
        let known = BTreeSet::from(["dropped".to_owned()]);
        assert_eq!(plan(&own, &[], false, &known).remove, ["dropped"]);
        let read = [Slot {
            active: true,
            ..slot("dropped", 4)
        }];
        assert_eq!(plan(&read, &[], false, &known), Plan::default());
    }

    #[test]
    fn what_the_server_keeps_by_itself_is_left_to_it_and_its_place_is_made_free() {
        let theirs = [Slot {
            failover: true,
            ..slot("reader", 5)
        }];
        let kept = Slot {
            synced: true,
            ..slot("reader", 3)
        };
        assert_eq!(
            plan(std::slice::from_ref(&kept), &theirs, true, &BTreeSet::new()),
            Plan::default()
        );
        // A temporary copy would be lost in a promotion.
        let tried = Slot {
            temporary: true,
            ..kept
        };
        assert_eq!(
            names(&plan(&[tried], &theirs, true, &BTreeSet::new()).missing),
            ["reader"]
        );
        let former = plan(&[slot("reader", 3)], &theirs, true, &BTreeSet::new());
        assert_eq!(former.remove, ["reader"]);
    }

    #[test]
    fn slots_of_a_moment_are_nobodys_loss() {
        let theirs = [
            slot("pg_16394_sync_16385_7301", 5),
            slot("upgrade_5", 5),
            Slot {
                temporary: true,
                ..slot("t", 5)
            },
        ];
        assert_eq!(plan(&[], &theirs, false, &BTreeSet::new()), Plan::default());
        let former = plan(&[slot("upgrade_5", 3)], &theirs, false, &BTreeSet::new());
        assert_eq!(former.remove, ["upgrade_5"], "it would retain WAL forever");
    }
}
