//! What a standby has to do for its copies of the primary's logical slots: a pure function of the slots of both.

use crate::replication::slots::{SLOT_PREFIX, UPGRADE_SLOTS};
use agent_core::pg::Lsn;
use std::collections::BTreeSet;

/// A logical slot, as `pg_replication_slots` has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Slot {
    pub name: String,
    pub database: String,
    /// The oldest WAL that it needs.
    pub restart: Lsn,
    /// How far its reader has come.
    pub confirmed: Lsn,
    pub active: bool,
    pub temporary: bool,
    /// It can be read from no more.
    pub lost: bool,
    /// The server is to keep copies of it.
    pub failover: bool,
    /// The server keeps it in step with the primary's.
    pub synced: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Slots of the standby that are of no use any more, or in the way.
    pub remove: Vec<String>,
    /// Copies whose readers have come further.
    pub advance: Vec<Slot>,
    /// Slots of the primary that the standby would not have after its promotion.
    pub missing: Vec<Slot>,
}

/// `by_server`: the standby's server keeps copies of slots with `failover`. `known`: what this primary was seen to have.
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
    // What this primary never had may be the last of its kind.
    let gone = own.iter().filter(|own| {
        !own.active
            && !own.synced
            && known.contains(&own.name)
            && !theirs.iter().any(|slot| slot.name == own.name)
    });
    plan.remove.extend(gone.map(|slot| slot.name.clone()));
    // A former primary has it still.
    let ended = own.iter().filter(|own| {
        ends_with_its_primary(own) && !own.active && !own.synced && !plan.remove.contains(&own.name)
    });
    let ended: Vec<String> = ended.map(|slot| slot.name.clone()).collect();
    plan.remove.extend(ended);
    plan
}

/// The other side of a major upgrade may have more than the next primary, and would miss what that one writes instead: it begins anew.
/// Where the server itself sees to it that nobody has more, it goes on.
fn ends_with_its_primary(slot: &Slot) -> bool {
    slot.name.starts_with(UPGRADE_SLOTS) && !slot.failover
}

/// Whether somebody reads from it for longer than a moment: a subscription makes one for the first copy of each table, and removes it.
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
        // It is gone after a promotion.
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
        assert_eq!(former.remove, ["upgrade_5"], "it would keep its WAL for ever");
    }
}
