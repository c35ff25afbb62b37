//! Decides what a promotion does with each logical replication slot. See "Logical consumers" in `docs/safety.md`.
//!
//! A standby keeps *copies* of the primary's slots, the *originals*. At the promotion, each local slot has one fate:
//!
//! | Fate | Meaning |
//! |---|---|
//! | dropped | No consumer could safely continue with it. |
//! | kept | Its consumer continues. |
//! | exposed | It is kept, but its consumer may have received WAL that the new primary lacks. |
//!
//! An exposed consumer would skip the commits written in place of that WAL, so the new primary first leaves a *gap*:
//! WAL that contains no commit. `exposure` finds these slots and sizes the gap.
//!
//! The previous primary's slots are known from its last report (its *listing*), and from the *record* in the replicated
//! state. The parameter `previous` is always the last observation of the primary that accepted writes last. A *grant*
//! is the log entry that names the next primary, the *lease holder*.

mod exposure;

use super::ClusterState;
use crate::view::{PgObservation, is_internal_slot, is_table_sync_slot};
use exposure::MIN_GAP_BYTES;
use pg_formats::Lsn;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A logical slot on the node that is being promoted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalSlot {
    pub kind: LocalSlotKind,
    /// PostgreSQL's `failover` property, with which the consumer waits for the synchronous standbys.
    pub failover: bool,
    /// Whether the node has seen the original since the previous primary last listed its slots.
    pub is_newer_than_listing: bool,
    /// Whether the node has not recently brought the copy up to the original's position.
    pub is_outdated: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LocalSlotKind {
    /// A copy with which the original's consumer can continue.
    #[default]
    Copy,
    /// A copy that is incomplete or invalidated, or differs from its original.
    UnusableCopy,
    /// A consumer has created it on this node.
    Own,
}

/// What a promotion does about the logical slots. The node stores it until that is done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotPlan {
    /// The previous primary's slots with which no consumer can continue.
    pub lost: BTreeSet<String>,
    /// The local slots that consumers must not find.
    pub dropped: BTreeSet<String>,
    /// The slots whose consumers may have received WAL that this server lacks.
    pub exposed: BTreeSet<String>,
    /// The outdated copies, each with a position that its consumer has confirmed since.
    #[serde(default)]
    pub advanced: BTreeMap<String, Lsn>,
    /// How much WAL stays unused after the timeline switch, so that such a consumer skips no commit.
    pub gap_bytes: u64,
    /// The granted position, from which the gap counts however often the step is repeated.
    pub gap_start: Option<Lsn>,
    /// Whether `synchronized_standby_slots` applies to any slot.
    pub has_failover_slot: bool,
}

#[derive(Clone, Copy)]
enum SlotFate {
    Dropped,
    Kept,
    Exposed { gap_bytes: u64 },
}

impl SlotPlan {
    /// Returns the end of the gap on a server that was promoted at `fork` or earlier.
    #[must_use]
    pub fn gap_end(&self, fork: Lsn) -> Lsn {
        Lsn(self.gap_start.unwrap_or(fork).0 + self.gap_bytes)
    }

    /// Returns whether clients must stay out until the plan has been carried out.
    #[must_use]
    pub fn excludes_clients(&self) -> bool {
        !self.dropped.is_empty() || !self.exposed.is_empty() || !self.advanced.is_empty()
    }
}

impl ClusterState {
    /// Plans the promotion of the lease holder, which has the logical slots `local`. `previous` is the last observation
    /// of the data directory that served clients last, and `own_names` lists all of this node's slots.
    #[must_use]
    pub fn plan_slots(
        &self,
        local: &BTreeMap<String, LocalSlot>,
        own_names: Option<&[String]>,
        previous: Option<&PgObservation>,
        segment_size: u64,
    ) -> SlotPlan {
        let expected = self.expected_slots(previous);
        let mut plan = SlotPlan {
            gap_start: self.granted_at.map(|position| position.lsn),
            ..SlotPlan::default()
        };
        let mut kept = BTreeSet::new();
        for (name, slot) in local {
            let fate = self.slot_fate(name, slot, expected.contains(name), previous, segment_size);
            let gap_bytes = match fate {
                SlotFate::Dropped => {
                    plan.dropped.insert(name.clone());
                    continue;
                }
                SlotFate::Kept => MIN_GAP_BYTES,
                SlotFate::Exposed { gap_bytes } => {
                    if slot.kind == LocalSlotKind::Copy && !is_internal_slot(name) {
                        plan.exposed.insert(name.clone());
                    }
                    gap_bytes
                }
            };
            kept.insert(name);
            plan.has_failover_slot |= slot.failover;
            plan.gap_bytes = plan.gap_bytes.max(gap_bytes);
        }

        plan.lost = self.lost_slots(&expected, &kept, previous, own_names);
        plan
    }

    /// Decides about one local slot. `is_expected` is whether the next primary should have a slot of this name.
    fn slot_fate(
        &self,
        name: &str,
        slot: &LocalSlot,
        is_expected: bool,
        previous: Option<&PgObservation>,
        segment_size: u64,
    ) -> SlotFate {
        let must_drop = match slot.kind {
            LocalSlotKind::UnusableCopy => true,
            // The consumer of the previous primary's slot would continue at another consumer's position.
            LocalSlotKind::Own => is_expected,
            LocalSlotKind::Copy => self.original_is_gone(name, slot, previous, is_expected),
        };
        if must_drop {
            return SlotFate::Dropped;
        }
        if !self.is_exposed(slot, previous) {
            return SlotFate::Kept;
        }
        match self.required_gap(previous, segment_size) {
            Some(gap_bytes) => SlotFate::Exposed { gap_bytes },
            // No gap is known to protect the consumer, so a copy is dropped.
            None if slot.kind == LocalSlotKind::Copy => SlotFate::Dropped,
            None => SlotFate::Kept,
        }
    }

    /// Returns the previous primary's slots that are not `kept`: the `expected` logical slots, and any other that
    /// counts.
    fn lost_slots(
        &self,
        expected: &BTreeSet<&String>,
        kept: &BTreeSet<&String>,
        previous: Option<&PgObservation>,
        own_names: Option<&[String]>,
    ) -> BTreeSet<String> {
        let listing = previous
            .and_then(|pg| pg.slot_names.as_deref())
            .unwrap_or_default();
        let others = listing
            .iter()
            .filter(|name| self.is_missed_after_promotion(name, own_names));
        let mut lost: BTreeSet<String> = others.cloned().collect();
        lost.extend(expected.iter().copied().cloned());
        for name in kept {
            lost.remove(name.as_str());
        }
        lost
    }

    /// Returns whether the original of the copy `slot` was dropped, or its consumer has moved on. `is_expected` is
    /// whether the next primary should have a slot of this name.
    fn original_is_gone(
        &self,
        name: &str,
        slot: &LocalSlot,
        previous: Option<&PgObservation>,
        is_expected: bool,
    ) -> bool {
        let Some(last_writable) = self.last_writable_grant() else {
            return false;
        };
        // `granted_before` is the last epoch before this cluster became a standby cluster.
        let was_standby_cluster = last_writable.epoch <= self.granted_before;
        if was_standby_cluster {
            // The consumers have continued on another cluster meanwhile.
            let other_cluster_has_written = self
                .granted_at
                .is_some_and(|at| at.timeline > last_writable.timeline);
            return is_expected && other_cluster_has_written;
        }
        let is_unrecorded = self.record_omits_slot(name);
        match previous.and_then(|pg| pg.slot_names.as_ref()) {
            // Either the listing or the record can be the newer one.
            Some(listing) => {
                let is_listed = listing.iter().any(|listed| listed == name);
                (!is_listed || is_unrecorded) && !slot.is_newer_than_listing
            }
            None => is_unrecorded,
        }
    }

    /// Returns whether the previous primary's slot `name`, of any kind, counts as lost unless the plan keeps it.
    fn is_missed_after_promotion(&self, name: &str, own_names: Option<&[String]>) -> bool {
        if is_table_sync_slot(name) {
            // A major upgrade copies its tables again.
            return self.upgrade.is_none();
        }
        !is_internal_slot(name) && own_names.is_some_and(|own| !own.iter().any(|own_name| own_name == name))
    }

    /// Adds the outdated copies to `plan`, with the latest positions that `standbys` saw on the previous primary. Such
    /// a copy may belong to an earlier slot of its name.
    pub fn plan_advances(
        &self,
        plan: &mut SlotPlan,
        local: &BTreeMap<String, LocalSlot>,
        standbys: &[&PgObservation],
    ) {
        let timeline = self.last_writable_grant().map(|it| it.timeline);
        for (name, slot) in local {
            let seen = standbys
                .iter()
                .filter_map(|pg| pg.missing_slots.confirmed.get(name));
            let latest = seen.filter(|it| Some(it.timeline) == timeline).max();
            if slot.is_outdated && slot.kind == LocalSlotKind::Copy && !plan.dropped.contains(name) {
                plan.advanced.extend(latest.map(|it| (name.clone(), it.lsn)));
            }
        }
    }

    /// Returns whether `pg` is an observation of the data directory that served clients last, from after its promotion.
    /// Only that one shows which slots they have dropped, and how far they have written.
    #[must_use]
    pub fn served_last(&self, pg: &PgObservation) -> bool {
        let in_control_file = pg.control.map(|it| it.newest_timeline());
        let timeline = in_control_file.max(pg.position().map(|it| it.timeline));
        self.last_writable_grant().is_some_and(|grant| {
            // The epoch's synchronous rule has the ID of its primary's data directory.
            let rule = self.sync.iter().find(|rule| rule.epoch == grant.epoch);
            let data = rule.and_then(|rule| rule.data.get(&grant.holder));
            data.is_some_and(|data| pg.data == Some(*data)) && timeline >= Some(grant.timeline)
        })
    }

    /// Returns the logical slots that this cluster had before it became a standby cluster, once `pg` shows that the
    /// source cluster has taken over. They would retain WAL, and their feedback would hold back vacuum there.
    pub fn stranded_slots(&self, pg: &PgObservation) -> impl Iterator<Item = &String> {
        let history = pg.timeline_marks.iter().flat_map(|marks| marks.keys().copied());
        let newest = history.chain(pg.control.map(|it| it.newest_timeline())).max();
        let is_superseded =
            self.is_standby_cluster() && newest > self.last_writable_grant().map(|it| it.timeline);
        self.logical_slots.keys().filter(move |_| is_superseded)
    }
}
