//! Reads and changes a replication slot's state file, `pg_replslot/NAME/state`.
//!
//! The file holds PostgreSQL's `ReplicationSlotOnDisk` in native byte order. Constants such as `CATALOG_XMIN` and
//! `SYNCED` are the byte ranges or offsets of its fields.

use crate::PgError;
use agent_core::view::SLOT_PREFIX;
use pg_formats::Lsn;
use pg_formats::layout::slot::{
    CATALOG_XMIN, CHECKSUM, DATABASE, FAILOVER, FAILOVER_FORMAT_VERSION, INVALIDATED, PERSISTENCY,
    RESTART_LSN, SYNCED, VERSION,
};
use std::path::Path;

pub fn slots_dir(data_dir: &Path) -> std::path::PathBuf {
    data_dir.join("pg_replslot")
}

/// The names of all slots in a data directory; `None` if they cannot be listed.
pub fn slot_names(data_dir: &Path) -> Option<Vec<String>> {
    let entries = std::fs::read_dir(slots_dir(data_dir)).ok()?;
    entries
        .map(|entry| entry.ok()?.file_name().into_string().ok())
        .collect()
}

/// Returns the `catalog_xmin` of each usable logical slot in a data directory.
pub fn catalog_xmins(data_dir: &Path) -> Vec<u32> {
    let read = |name: &String| {
        let state = os_account::read(slots_dir(data_dir).join(name).join("state")).ok()?;
        usable_flags(&state)?;
        Some(u32::from_ne_bytes(state.get(CATALOG_XMIN)?.try_into().ok()?)).filter(|xid| *xid != 0)
    };
    slot_names(data_dir).iter().flatten().filter_map(read).collect()
}

/// The flags of a logical slot, as in `pg_replication_slots`.
pub struct Flags {
    pub failover: bool,
    pub synced: bool,
}

/// Returns a slot's flags, or `None` unless it is logical, persistent and valid.
pub fn flags(data_dir: &Path, name: &str) -> Option<Flags> {
    usable_flags(&os_account::read(slots_dir(data_dir).join(name).join("state")).ok()?)
}

/// Returns whether `name` belongs to a table's initial copy, and is invalidated or would end with a promotion.
pub fn is_unusable_table_slot(data_dir: &Path, name: &str) -> bool {
    agent_core::view::is_table_sync_slot(name) && flags(data_dir, name).is_none()
}

/// Returns the slots that PostgreSQL has synchronized, including the invalidated ones.
pub fn synced_slots(data_dir: &Path) -> Vec<String> {
    let is_synced = |name: &String| {
        let state = os_account::read(slots_dir(data_dir).join(name).join("state"));
        state.is_ok_and(|state| has_flag(&state, SYNCED))
    };
    slot_names(data_dir)
        .into_iter()
        .flatten()
        .filter(is_synced)
        .collect()
}

/// Returns whether the flag at offset `at` is set. Only the format version that introduced failover slots has the
/// flags.
fn has_flag(state: &[u8], at: usize) -> bool {
    state.get(VERSION) == Some(&FAILOVER_FORMAT_VERSION.to_ne_bytes()) && state.get(at) == Some(&1)
}

fn usable_flags(state: &[u8]) -> Option<Flags> {
    let is_zero = |range: std::ops::Range<usize>| Some(state.get(range)? == [0; 4]);
    let is_logical = !is_zero(DATABASE)?;
    let is_persistent = is_zero(PERSISTENCY)?;
    let is_valid = is_zero(INVALIDATED)?;
    (is_logical && is_persistent && is_valid).then(|| Flags {
        failover: has_flag(state, FAILOVER),
        synced: has_flag(state, SYNCED),
    })
}

/// Removes the agent's own slots whose state file is damaged, because the server would not start. The agent creates
/// them again. Call it only while no server runs.
pub fn remove_damaged_own_slots(data_dir: &Path) -> Result<(), PgError> {
    let names = slot_names(data_dir).unwrap_or_default();
    for name in names.iter().filter(|name| name.starts_with(SLOT_PREFIX)) {
        let dir = slots_dir(data_dir).join(name);
        let is_damaged = match os_account::read(dir.join("state")) {
            Ok(state) => !is_intact(&state),
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        };
        if is_damaged {
            tracing::warn!(
                slot = name,
                "removing a replication slot whose state file is damaged"
            );
            os_account::remove_dir_all(&dir).map_err(PgError::file("remove", &dir))?;
        }
    }
    Ok(())
}

/// Turns a failover slot of a stopped server into a synchronized copy. PostgreSQL lets no consumer use that until the
/// server is promoted, and keeps it up to date if it follows another primary instead.
pub fn mark_as_synced(data_dir: &Path, name: &str) -> Result<(), PgError> {
    let path = slots_dir(data_dir).join(name).join("state");
    let mut state = os_account::read(&path).map_err(PgError::file("read", &path))?;
    // A new checksum must not hide damage.
    if !is_intact(&state) || !has_flag(&state, FAILOVER) {
        return Ok(());
    }
    state[SYNCED] = 1;
    let checksum = crc32c::crc32c(&state[VERSION.start..]);
    state[CHECKSUM].copy_from_slice(&checksum.to_ne_bytes());
    crate::data_directory::durable_file::replace(&path, state, 0o600).map(drop)
}

/// Removes a slot of a stopped server.
pub fn remove_slot(data_dir: &Path, name: &str) -> Result<(), PgError> {
    tracing::info!(slot = name, "removing the copy of a logical replication slot");
    // After a crash, the server removes a directory with this suffix.
    let dir = slots_dir(data_dir).join(name);
    let renamed = dir.with_extension("tmp");
    let remove = || os_account::remove_dir_all(&renamed).map_err(PgError::file("remove", &renamed));
    if renamed.exists() {
        remove()?;
    }
    os_account::rename(&dir, &renamed).map_err(PgError::file("rename", &dir))?;
    remove()
}

/// Verifies the checksum, which covers the file from its version field on.
fn is_intact(state: &[u8]) -> bool {
    let checksum = state.get(VERSION.start..).map(crc32c::crc32c);
    checksum.is_some_and(|checksum| state[CHECKSUM] == checksum.to_ne_bytes())
}

/// Returns the oldest WAL position that the slot needs, or zero if it retains no WAL. Returns `None` if the file is
/// invalid.
pub fn restart_lsn(state: &[u8]) -> Option<Lsn> {
    let lsn = u64::from_ne_bytes(state.get(RESTART_LSN)?.try_into().ok()?);
    let is_invalidated = state.get(INVALIDATED)? != [0; 4];
    is_intact(state).then_some(Lsn(if is_invalidated { 0 } else { lsn }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_damaged_slots_of_the_agent_are_removed() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for (name, state) in [
            ("pgctl_n2_2", vec![0; 200]),
            ("pgctl_n3_3", sample()),
            ("pgctl_n4_4", vec![]),
            ("user", vec![]),
        ] {
            let slot = slots_dir(dir.path()).join(name);
            std::fs::create_dir_all(&slot).expect("create the slot");
            std::fs::write(slot.join("state"), state).expect("write its state");
        }
        remove_damaged_own_slots(dir.path()).expect("remove the slots");
        let mut names = slot_names(dir.path()).expect("list the slots");
        names.sort();
        assert_eq!(names, ["pgctl_n3_3", "user"]);
    }

    /// The file that PostgreSQL 18 writes for `pg_create_logical_replication_slot('sub', 'test_decoding', false, false,
    /// true)`.
    fn sample() -> Vec<u8> {
        let mut state = vec![0; 200];
        state[..16].copy_from_slice(&[
            0xa1, 0x1c, 0x05, 0x01, 0x6a, 0xbd, 0x55, 0xa1, 0x05, 0, 0, 0, 0xb8, 0, 0, 0,
        ]);
        state[16..19].copy_from_slice(b"sub");
        state[80] = 5;
        state[92..94].copy_from_slice(&[0xf0, 0x02]);
        state[96..100].copy_from_slice(&[0xd8, 0x5d, 0x76, 0x01]);
        state[112..116].copy_from_slice(&[0x10, 0x5e, 0x76, 0x01]);
        state[129..142].copy_from_slice(b"test_decoding");
        state[FAILOVER] = 1;
        state
    }

    #[test]
    fn rejects_damaged_and_truncated_files() {
        assert_eq!(restart_lsn(&sample()), Some(Lsn(0x0176_5dd8)));
        let mut damaged = sample();
        damaged[100] ^= 1;
        assert_eq!(restart_lsn(&damaged), None);
        assert_eq!(restart_lsn(&sample()[..60]), None);
    }
}
