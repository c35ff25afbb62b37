//! Records which logical replication slots exist, so that a promotion knows them without a report from the
//! previous primary. See "Logical consumers" in `docs/safety.md`.

use super::{Applied, ClusterState, Command};
use crate::ids::Epoch;
use crate::view::PgObservation;
use std::collections::BTreeSet;

/// The feature level from which slots are recorded.
pub(super) const SLOT_RECORD_LEVEL: u64 = 5;

impl ClusterState {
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
        let is_current = dropped.is_empty() && recorded.map(|(name, _)| name).eq(&present);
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
