//! Copies the physical slots of external WAL receivers, such as `pg_receivewal`, Barman or a standby cluster, to the
//! standbys. Those receivers then keep their position after a failover.

use crate::replication::logical_slots::{is_copy, mark_as_copy};
use crate::replication::slots::{SLOT_PREFIX, call};
use crate::sql::session::Session;
use crate::{Instance, PgError, SlotView};
use agent_core::pg::Lsn;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

/// The state of external slots that is kept between observations.
#[derive(Debug, Default)]
pub(crate) struct OutsideSlots {
    /// Each slot's `restart_lsn`. `None` on a standby, and before the first observation.
    here: Mutex<Option<BTreeMap<String, Lsn>>>,
    /// The slots whose copy failed, so that each failure is logged once.
    refused: Mutex<BTreeSet<String>>,
}

fn is_outside(slot: &SlotView) -> bool {
    !slot.name.starts_with(SLOT_PREFIX)
}

impl Instance {
    /// Returns the external slots to report to this primary's standbys.
    pub(crate) fn outside_slots(&self) -> Option<BTreeMap<String, Lsn>> {
        let here = self.memory().outside_slots.here.lock();
        here.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records the external slots. `present` lists this server's slots if it is the primary.
    pub(crate) fn note_outside_slots(&self, present: Option<&[SlotView]>) -> Result<(), PgError> {
        // Mark them now: once this server is a standby, they are copies of the next primary's slots, and are dropped
        // with those.
        for slot in present.unwrap_or_default().iter().filter(|slot| is_outside(slot)) {
            self.mark(&slot.name)?;
        }
        let begins = |slot: &SlotView| Some((slot.name.clone(), slot.restart_lsn?));
        let found = present.map(|present| {
            let of_others = present.iter().filter(|slot| is_outside(slot) && !slot.lost);
            of_others.filter_map(begins).collect()
        });
        let here = self.memory().outside_slots.here.lock();
        *here.unwrap_or_else(PoisonError::into_inner) = found;
        Ok(())
    }

    fn mark(&self, slot: &str) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        match is_copy(data_dir, slot) {
            true => Ok(()),
            false => mark_as_copy(data_dir, slot),
        }
    }

    /// On a standby, creates and advances a copy of each of `theirs`, never beyond the original, and drops copies of
    /// slots that no longer exist. Active slots are left alone.
    pub(crate) async fn copy_outside_slots(
        &self,
        session: &Session,
        present: &[SlotView],
        theirs: &BTreeMap<String, Lsn>,
        replayed: Lsn,
    ) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        for (name, begins) in theirs {
            let own = present.iter().find(|slot| slot.name == *name);
            let Some(own) = own else {
                self.copy_outside_slot(session, name).await;
                continue;
            };
            if own.active {
                continue;
            }
            self.mark(name)?;
            let target = replayed.min(*begins);
            if own.restart_lsn.is_some_and(|at| at < target) {
                let to = target.to_string();
                call(session, "pg_replication_slot_advance", &[name, &to], "").await?;
            }
            if own.holds_rows {
                self.release_rows(name, replayed).await?;
            }
        }
        let gone = present.iter().filter(|slot| is_outside(slot) && !slot.active);
        for slot in gone.filter(|slot| !theirs.contains_key(&slot.name) && is_copy(data_dir, &slot.name)) {
            tracing::info!(
                slot = slot.name,
                "the replication slot no longer exists on the primary"
            );
            call(session, "pg_drop_replication_slot", &[&slot.name], "").await?;
        }
        Ok(())
    }

    async fn copy_outside_slot(&self, session: &Session, name: &str) {
        let made = call(session, "pg_create_physical_replication_slot", &[name], ", true").await;
        let made = made.and_then(|()| self.mark(name));
        let mut refused = self
            .memory()
            .outside_slots
            .refused
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        match made {
            Ok(()) => drop(refused.remove(name)),
            Err(error) if refused.insert(name.to_owned()) => tracing::warn!(
                slot = name, %error,
                "could not copy the primary's replication slot to this standby; a failover would lose \
                 the slot position"
            ),
            Err(_) => {}
        }
    }
}
