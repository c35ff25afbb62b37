//! Copies the physical slots of external WAL receivers, such as `pg_receivewal`, Barman or a standby cluster, to the
//! standbys. Those receivers then keep their position after a failover.

use crate::configuration::conf_text::sql_literal;
use crate::replication::logical_slots::{is_copy, mark_as_copy};
use crate::replication::slots::{SLOT_PREFIX, SQL_TIMEOUT, advance_slot, drop_slot};
use crate::sql::session::Session;
use crate::{PgError, SlotView, Slots};
use parking_lot::Mutex;
use pg_formats::Lsn;
use std::collections::{BTreeMap, BTreeSet};

/// The state of external slots that is kept between observations.
#[derive(Debug, Default)]
pub(crate) struct ExternalSlots {
    /// Each slot's `restart_lsn`. `None` on a standby, and before the first observation.
    on_primary: Mutex<Option<BTreeMap<String, Lsn>>>,
    /// The slots whose copy failed, so that each failure is logged once.
    failed_copies: Mutex<BTreeSet<String>>,
    /// On a standby, the positions of each copy.
    copies: Mutex<BTreeMap<String, CopyPositions>>,
}

/// The `restart_lsn` of a standby's copy, and that of its original on the primary.
#[derive(Debug)]
struct CopyPositions {
    /// `None` if the copy has none yet.
    copy: Option<Lsn>,
    original: Lsn,
}

impl CopyPositions {
    /// Returns whether the copy retains every segment that the original does.
    fn is_complete(&self, segment_size: u64) -> bool {
        self.copy
            .is_some_and(|copy| copy.0 / segment_size <= self.original.0 / segment_size)
    }
}

/// Whether the slot serves a receiver outside the cluster. The slots of cluster members begin with `SLOT_PREFIX`.
fn is_external(slot: &SlotView) -> bool {
    is_external_name(&slot.name)
}

pub(crate) fn is_external_name(name: &str) -> bool {
    !name.starts_with(SLOT_PREFIX) && !is_builtin(name)
}

/// Whether PostgreSQL 19 creates this slot for its own use. It has no consumer, and cannot be copied.
pub(crate) fn is_builtin(name: &str) -> bool {
    name == "pg_conflict_detection"
        || name
            .strip_prefix("pg_repack_")
            .is_some_and(|pid| pid.parse::<u32>().is_ok())
}

impl Slots<'_> {
    /// Returns the external slots to report to this primary's standbys.
    pub(crate) fn external_slots(self) -> Option<BTreeMap<String, Lsn>> {
        self.external.on_primary.lock().clone()
    }

    /// Removes the copies from `names` that are not known to retain all the WAL that their receiver needs. A new copy
    /// starts at this standby's last restartpoint, wherever the receiver is. It retains that whole segment.
    pub(crate) fn omit_incomplete_copies(self, names: &mut Vec<String>, segment_size: u64) {
        let copies = self.external.copies.lock();
        names.retain(|name| {
            copies
                .get(name)
                .is_none_or(|positions| positions.is_complete(segment_size))
        });
    }

    /// Records the external slots. `local_slots` lists this server's slots on a primary, and is `None` on a standby.
    pub(crate) fn record_external_slots(self, local_slots: Option<&[SlotView]>) -> Result<(), PgError> {
        let Some(local_slots) = local_slots else {
            *self.external.on_primary.lock() = None;
            return Ok(());
        };
        let mut restart_lsns = BTreeMap::new();
        for slot in local_slots.iter().filter(|slot| is_external(slot)) {
            // Mark the slot as a copy now. Once this server is a standby, it becomes a copy of the next primary's slot,
            // and must be dropped when that is.
            self.ensure_marked_as_copy(&slot.name)?;
            if let Some(restart_lsn) = slot.restart_lsn
                && !slot.lost
            {
                restart_lsns.insert(slot.name.clone(), restart_lsn);
            }
        }
        self.external.copies.lock().clear();
        *self.external.on_primary.lock() = Some(restart_lsns);
        Ok(())
    }

    fn ensure_marked_as_copy(self, slot: &str) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        match is_copy(data_dir, slot) {
            true => Ok(()),
            false => mark_as_copy(data_dir, slot),
        }
    }

    /// On a standby, creates and advances a copy of each of `primary_slots`, never beyond the original, and drops
    /// copies of slots that no longer exist. Active slots are left alone.
    pub(crate) async fn copy_external_slots(
        self,
        session: &Session,
        local_slots: &[SlotView],
        primary_slots: &BTreeMap<String, Lsn>,
        replayed: Lsn,
    ) -> Result<(), PgError> {
        let copy_of = |name: &String| local_slots.iter().find(|slot| slot.name == *name);
        let mut positions = BTreeMap::new();
        for (name, &original) in primary_slots {
            let copy = copy_of(name).and_then(|copy| copy.restart_lsn);
            positions.insert(name.clone(), CopyPositions { copy, original });
        }
        *self.external.copies.lock() = positions;
        for (name, restart_lsn) in primary_slots {
            let Some(local) = copy_of(name) else {
                self.create_external_slot_copy(session, name, replayed.min(*restart_lsn))
                    .await;
                continue;
            };
            if local.active {
                continue;
            }
            self.ensure_marked_as_copy(name)?;
            let target = replayed.min(*restart_lsn);
            if local.restart_lsn.is_some_and(|at| at < target) {
                advance_slot(session, name, target).await?;
            }
        }
        self.drop_orphaned_copies(session, local_slots, primary_slots)
            .await
    }

    /// Drops the inactive copies whose original is not among `primary_slots`.
    async fn drop_orphaned_copies(
        self,
        session: &Session,
        local_slots: &[SlotView],
        primary_slots: &BTreeMap<String, Lsn>,
    ) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let inactive = local_slots
            .iter()
            .filter(|slot| is_external(slot) && !slot.active);
        for slot in
            inactive.filter(|slot| !primary_slots.contains_key(&slot.name) && is_copy(data_dir, &slot.name))
        {
            tracing::info!(
                slot = slot.name,
                "the replication slot no longer exists on the primary"
            );
            drop_slot(session, &slot.name).await?;
        }
        Ok(())
    }

    /// Creates a copy, and advances it to `target`. If this standby were promoted while its copy is behind, no other
    /// copy would count.
    pub(crate) async fn create_external_slot_copy(self, session: &Session, name: &str, target: Lsn) {
        // `true` is `immediately_reserve`, which makes the slot retain WAL from now on.
        let sql = format!(
            "SELECT CASE WHEN lsn < '{target}' THEN (pg_replication_slot_advance(slot_name, '{target}')).end_lsn \
             ELSE lsn END FROM pg_create_physical_replication_slot({}, true)",
            sql_literal(name)
        );
        let start = session
            .optional_value::<Lsn>("copy a replication slot", &sql, SQL_TIMEOUT)
            .await;
        let created = start.and_then(|start| {
            if let Some(positions) = self.external.copies.lock().get_mut(name) {
                positions.copy = start;
            }
            self.ensure_marked_as_copy(name)
        });
        let mut failed_copies = self.external.failed_copies.lock();
        match created {
            Ok(()) => drop(failed_copies.remove(name)),
            Err(error) if failed_copies.insert(name.to_owned()) => tracing::warn!(
                slot = name, %error,
                "could not copy the primary's replication slot to this standby; a failover would lose \
                 the slot position"
            ),
            Err(_) => {}
        }
    }
}
