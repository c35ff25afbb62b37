//! Distinguishes pgctl's copies of the primary's replication slots from the slots that a consumer has created on a
//! standby. pgctl advances and drops only its copies.
//!
//! A copy has a marker in its slot's directory, which the server removes with the slot. A slot that is created by SQL
//! cannot get that marker atomically, so its name is first written to `pgctl.slots`, the list of incomplete copies.
//!
//! A *comparison* is the standby's periodic check of its slots against the primary's, the *originals*. From version 17
//! on, PostgreSQL's slot synchronization worker makes copies too, which have the flag `synced`.

use super::plan::{LogicalSlot, Method, Origin, has_consumer};
use super::state_file::{self, Flags, slots_dir};
use crate::data_directory::control_file::ControlData;
use crate::data_directory::durable_file;
use crate::replication::external_slots::is_external_name;
use crate::{LogicalSlots, PgError, ServerConf};
use pg_formats::ControlState;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const COPY_MARKER: &str = "pgctl-copy";
/// The names of the incomplete copies, one per line. Without this file, not every copy has its marker yet.
const INCOMPLETE_FILE: &str = "pgctl.slots";

/// A valid, persistent logical slot in a data directory.
pub(super) struct StoredSlot {
    pub name: String,
    pub origin: Origin,
    pub failover: bool,
    pub synced: bool,
}

/// Marks a slot as a copy, to be dropped when the primary's slot is.
pub(crate) fn mark_as_copy(data_dir: &Path, name: &str) -> Result<(), PgError> {
    durable_file::replace(&slots_dir(data_dir).join(name).join(COPY_MARKER), "", 0o600).map(drop)
}

/// Returns whether the agent has marked a slot as a copy.
pub(crate) fn is_copy(data_dir: &Path, name: &str) -> bool {
    slots_dir(data_dir).join(name).join(COPY_MARKER).exists()
}

/// Returns the incomplete copies, or `None` if the list has never been written.
pub(super) fn incomplete(data_dir: &Path) -> Result<Option<BTreeSet<String>>, PgError> {
    let path = data_dir.join(INCOMPLETE_FILE);
    match os_account::read(&path) {
        Ok(content) => Ok(Some(
            String::from_utf8_lossy(&content)
                .lines()
                .map(str::to_owned)
                .collect(),
        )),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(PgError::file("read", &path)(error)),
    }
}

pub(super) fn set_incomplete(data_dir: &Path, names: &BTreeSet<String>) -> Result<(), PgError> {
    let lines: String = names.iter().flat_map(|name| [name, "\n"]).collect();
    durable_file::replace(&data_dir.join(INCOMPLETE_FILE), lines, 0o600).map(drop)
}

/// Classifies a slot of a standby. A consumer cannot create one there before version 16, and never with `failover`.
fn origin(
    data_dir: &Path,
    method: Method,
    name: &str,
    failover: bool,
    incomplete: &BTreeSet<String>,
) -> Origin {
    if incomplete.contains(name) {
        Origin::Incomplete
    } else if method == Method::Files || failover || is_copy(data_dir, name) {
        Origin::Copy
    } else {
        Origin::Own
    }
}

/// Lists the usable logical slots in a data directory. If the incomplete copies are unknown, any slot may be one.
pub(super) fn on_disk(data_dir: &Path, method: Method) -> Vec<StoredSlot> {
    let names = state_file::slot_names(data_dir).unwrap_or_default();
    let read = |name: String| {
        let Flags { failover, synced } = state_file::flags(data_dir, &name)?;
        let origin = match incomplete(data_dir) {
            Ok(listed) => origin(data_dir, method, &name, failover, &listed.unwrap_or_default()),
            Err(_) => Origin::Incomplete,
        };
        Some(StoredSlot {
            name,
            origin,
            failover,
            synced,
        })
    };
    names.into_iter().filter_map(read).collect()
}

fn is_primary(control: &ControlData) -> bool {
    !matches!(
        control.file.state,
        ControlState::InArchiveRecovery | ControlState::ShutDownInRecovery
    )
}

/// Returns the slots with which the primary's consumers could continue here, and whether each has `failover` set.
pub(crate) fn consumer_slots(
    data_dir: &Path,
    major: u32,
    control: Option<&ControlData>,
) -> BTreeMap<String, bool> {
    // On a primary every slot counts, and on a standby only the complete copies.
    let counts = |slot: &StoredSlot| slot.origin == Origin::Copy || control.is_some_and(is_primary);
    let slots = on_disk(data_dir, Method::of(major)).into_iter();
    slots
        .filter(|slot| has_consumer(&slot.name) && counts(slot))
        .map(|slot| (slot.name, slot.failover))
        .collect()
}

impl LogicalSlots<'_> {
    /// Prepares the slots of a stopped server for its start as a standby.
    pub(crate) fn prepare_slots(self, conf: &ServerConf, control: &ControlData) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        remove_downloaded_wal(data_dir)?;
        let slots = on_disk(data_dir, self.method());
        let was_primary = is_primary(control);
        // Writing the list of incomplete copies declares that every copy has its marker. That holds for a new standby,
        // whose first comparison must not mistake a consumer's slot for an unmarked copy.
        let has_no_slots = state_file::slot_names(data_dir).is_some_and(|names| names.is_empty());
        let is_new = has_no_slots && incomplete(data_dir)?.is_none();
        // A primary's slots become copies of its successor's.
        let has_primary_slots = was_primary && !slots.is_empty();
        if is_new || has_primary_slots {
            for slot in &slots {
                mark_as_copy(data_dir, &slot.name)?;
            }
            set_incomplete(data_dir, &BTreeSet::new())?;
        }
        if !was_primary {
            return self.remove_obsolete_synced_slots(conf, &slots);
        }
        mark_external_slots(data_dir)?;
        if control.file.state != ControlState::ShutDown {
            block_consumers_after_crash(data_dir, &slots)?;
        }
        Ok(())
    }

    /// Removes PostgreSQL's own copies if this standby gets no more, and otherwise those that are not `usable`. SQL
    /// cannot drop them on a standby, and the worker that would does not always run.
    fn remove_obsolete_synced_slots(self, conf: &ServerConf, usable: &[StoredSlot]) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let gets_no_copies = conf.upstream.is_some() && (super::is_delayed(conf) || self.state().is_excluded);
        for name in state_file::synced_slots(data_dir) {
            if gets_no_copies || !usable.iter().any(|slot| slot.name == name) {
                state_file::remove_slot(data_dir, &name)?;
            }
        }
        Ok(())
    }

    /// Removes the copies of the logical slots `names` from the data directory of a stopped server.
    ///
    /// # Errors
    /// Fails if a server is running, or a slot cannot be removed.
    pub async fn remove_copies(self, names: Vec<String>) -> Result<(), PgError> {
        let method = self.method();
        let _claim = self
            .instance
            .data_directory()
            .claim("remove replication slots", "slot removal")?;
        let remove = self.instance.run_blocking(move |instance| {
            let was_primary = is_primary(&instance.data_directory().existing_control()?);
            let mut slots = on_disk(instance.data_dir(), method);
            slots.retain(|slot| names.contains(&slot.name) && (was_primary || slot.origin != Origin::Own));
            slots
                .iter()
                .try_for_each(|slot| state_file::remove_slot(instance.data_dir(), &slot.name))
        });
        remove.await
    }

    /// Sets the origin of each of the standby's `slots`.
    ///
    /// Earlier releases and other tools did not mark every copy. So the first call on a data directory marks the idle
    /// slots that match one of `originals`.
    pub(super) async fn with_origins(
        self,
        mut slots: Vec<LogicalSlot>,
        originals: Vec<LogicalSlot>,
    ) -> Result<Vec<LogicalSlot>, PgError> {
        let method = self.method();
        let classify = self.instance.run_blocking(move |instance| {
            let data_dir = instance.data_dir();
            let listed = incomplete(data_dir)?;
            if listed.is_none() {
                mark_existing_copies(data_dir, &slots, &originals)?;
            }
            let listed = listed.unwrap_or_default();
            for slot in &mut slots {
                slot.origin = origin(
                    data_dir,
                    method,
                    &slot.name,
                    slot.failover || slot.synced,
                    &listed,
                );
            }
            Ok(slots)
        });
        classify.await
    }
}

/// Marks all of a former primary's slots as copies, except those of cluster members and of PostgreSQL itself. This
/// covers physical slots that were created just before the server stopped.
fn mark_external_slots(data_dir: &Path) -> Result<(), PgError> {
    let names = state_file::slot_names(data_dir).unwrap_or_default();
    for name in names
        .iter()
        .filter(|name| is_external_name(name) && slots_dir(data_dir).join(name).is_dir())
    {
        mark_as_copy(data_dir, name)?;
    }
    Ok(())
}

/// Removes the WAL that pgctl 0.4.0 downloaded for slots.
fn remove_downloaded_wal(data_dir: &Path) -> Result<(), PgError> {
    let dir = data_dir.join("pg_wal/pgctl_slot_wal");
    if dir.exists() {
        os_account::remove_dir_all(&dir).map_err(PgError::file("remove", &dir))?;
    }
    Ok(())
}

/// Makes the failover slots of a crashed primary unusable until it is promoted again. It may have commits that its
/// successor lacks, and `pg_hba.conf` cannot reject the agent's roles.
fn block_consumers_after_crash(data_dir: &Path, slots: &[StoredSlot]) -> Result<(), PgError> {
    for slot in slots {
        if slot.failover && has_consumer(&slot.name) {
            state_file::mark_as_synced(data_dir, &slot.name)?;
        }
    }
    Ok(())
}

/// Marks the idle `slots` that match one of the primary's `originals`, and records that every copy now has its marker.
fn mark_existing_copies(
    data_dir: &Path,
    slots: &[LogicalSlot],
    originals: &[LogicalSlot],
) -> Result<(), PgError> {
    for slot in slots.iter().filter(|slot| !slot.active) {
        let has_original = originals.iter().any(|original| {
            original.name == slot.name && original.database == slot.database && original.plugin == slot.plugin
        });
        if has_original {
            mark_as_copy(data_dir, &slot.name)?;
        }
    }
    set_incomplete(data_dir, &BTreeSet::new())
}
