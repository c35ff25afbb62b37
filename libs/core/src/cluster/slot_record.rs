//! Records which logical replication slots exist, so that a promotion knows them without a report from the
//! previous primary. See "Logical consumers" in `docs/safety.md`.

use super::{Applied, CHANGE_LEVEL, ClusterState, Command};
use crate::ids::Epoch;
use crate::view::{PgObservation, SlotObstacle, is_internal_slot};
use std::collections::{BTreeMap, BTreeSet};

/// The feature level from which slots are recorded.
const SLOT_RECORD_LEVEL: u64 = 5;

impl ClusterState {
    /// Notes that the record starts empty, if the feature level is about to be raised to `level` and there was none.
    pub(super) fn begin_slot_record(&mut self, level: u64) {
        self.awaits_slot_record |= self.level < SLOT_RECORD_LEVEL && level >= CHANGE_LEVEL;
    }

    /// Returns whether a primary has recorded its slots, and `name` is not among them. A promotion takes such a slot
    /// for one that was dropped.
    pub(super) fn record_omits_slot(&self, name: &str) -> bool {
        let has_record = self.level >= SLOT_RECORD_LEVEL && !self.awaits_slot_record;
        has_record && !is_internal_slot(name) && !self.logical_slots.contains_key(name)
    }

    /// Returns the logical slots of `primary` that a promotion of `standby` could lose, each with the reason.
    #[must_use]
    pub fn slots_at_risk<'a>(
        &self,
        standby: &'a PgObservation,
        primary: Option<&'a PgObservation>,
    ) -> BTreeMap<&'a str, SlotObstacle> {
        let mut at_risk = standby.slots_missing_from(primary);
        // A standby cluster records no slots.
        let recording = primary.filter(|_| !self.is_standby_cluster());
        let originals = recording.into_iter().flat_map(|pg| pg.consumer_slots.keys());
        for name in originals.filter(|name| self.record_omits_slot(name)) {
            at_risk.entry(name).or_insert(SlotObstacle::NotRecorded);
        }
        at_risk
    }

    /// Returns the command with which the primary records its slots `present`, unless that would change nothing.
    /// Every other slot counts as dropped, so that no copy of a lost slot retains WAL or comes back.
    #[must_use]
    pub fn record_slots_command(&self, present: BTreeSet<String>) -> Option<Command> {
        let absent = self.logical_slots.keys().filter(|name| !present.contains(*name));
        let dropped: BTreeSet<String> = absent.cloned().collect();
        let recorded = self
            .logical_slots
            .iter()
            .filter(|(_, epoch)| **epoch == self.epoch);
        let is_current =
            !self.awaits_slot_record && dropped.is_empty() && recorded.map(|(name, _)| name).eq(&present);
        (self.level >= SLOT_RECORD_LEVEL && !is_current).then_some(Command::RecordSlots {
            epoch: self.epoch,
            present,
            dropped,
        })
    }

    /// Returns the command that a new primary with the slots `present` must commit before `OpenClientGate`, if it lacks a
    /// recorded one. The next promotion takes the record for that of the last primary that accepted writes.
    #[must_use]
    pub fn record_lost_slots_command(&self, present: BTreeSet<String>) -> Option<Command> {
        let lacks_slot = self.logical_slots.keys().any(|name| !present.contains(name));
        self.record_slots_command(present).filter(|_| lacks_slot)
    }

    /// Applies `Command::RecordSlots`.
    pub(super) fn record_slots(
        &mut self,
        epoch: Epoch,
        present: &BTreeSet<String>,
        dropped: &BTreeSet<String>,
    ) -> Applied {
        if epoch != self.epoch || self.level < SLOT_RECORD_LEVEL {
            return Applied::Unchanged;
        }
        self.awaits_slot_record = false;
        self.logical_slots
            .retain(|name, seen_in| *seen_in != epoch && !dropped.contains(name));
        self.logical_slots
            .extend(present.iter().map(|name| (name.clone(), epoch)));
        Applied::Done
    }

    /// Returns the logical slots that the next primary should have. `last_primary` is the latest observation of the
    /// data directory that served clients last, which can be newer than the record.
    #[must_use]
    pub fn expected_slots<'a>(&'a self, last_primary: Option<&'a PgObservation>) -> BTreeSet<&'a String> {
        if let Some((pg, names)) = last_primary.and_then(|pg| Some((pg, pg.slot_names.as_ref()?))) {
            let is_logical = |name: &&String| {
                pg.consumer_slots.contains_key(*name) || self.logical_slots.contains_key(*name)
            };
            return names.iter().filter(is_logical).collect();
        }
        self.logical_slots.keys().collect()
    }
}
