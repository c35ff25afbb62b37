//! The file in which the server keeps a replication slot, `pg_replslot/NAME/state`, as far as the agent reads it.
//!
//! Its magic number, checksum, version and length come first, then the slot's name and the number of its database.

use std::path::Path;

const CHECKSUM: std::ops::Range<usize> = 4..8;
/// The checksum is of all from here on.
const VERSION: std::ops::Range<usize> = 8..12;
const DATABASE: std::ops::Range<usize> = 80..84;
/// Of the version that PostgreSQL 17 and 18 write: whether the standby's server keeps the slot in step, and whether it is to.
const WITH_FAILOVER: u32 = 5;
const SYNCED: usize = 193;
const FAILOVER: usize = 194;

/// Where the slots of a data directory are.
pub fn folder(data_dir: &Path) -> std::path::PathBuf {
    data_dir.join("pg_replslot")
}

/// The names of all slots in a data directory; `None` if they cannot be listed.
pub fn slot_names(data_dir: &Path) -> Option<Vec<String>> {
    let entries = std::fs::read_dir(folder(data_dir)).ok()?;
    entries
        .map(|entry| entry.ok()?.file_name().into_string().ok())
        .collect()
}

/// Beside the file of a copy. It goes with the slot: the server removes the whole folder.
pub const MARK: &str = "pgctl-copy";

/// Whether a slot was made by putting its file there.
pub fn is_copy(data_dir: &Path, name: &str) -> bool {
    folder(data_dir).join(name).join(MARK).exists()
}

/// Whether a data directory has any logical slot: those belong to a database.
pub fn any_logical(data_dir: &Path) -> bool {
    let slots = std::fs::read_dir(folder(data_dir))
        .into_iter()
        .flatten()
        .flatten();
    slots
        .filter_map(|slot| os_account::read(slot.path().join("state")).ok())
        .any(|state| state.get(DATABASE).is_some_and(|database| database != [0; 4]))
}

/// The file of a primary's slot as that of a standby's copy which the standby's server keeps in step. `None` where the slot is not to be
/// kept so, or the file is not as expected.
pub fn synced(mut state: Vec<u8>) -> Option<Vec<u8>> {
    let number = |range: std::ops::Range<usize>| {
        let bytes = state.get(range)?.try_into().ok()?;
        Some(u32::from_ne_bytes(bytes))
    };
    let whole = number(CHECKSUM)? == crc32c::crc32c(state.get(VERSION.start..)?);
    if !whole || number(VERSION)? != WITH_FAILOVER || *state.get(FAILOVER)? != 1 {
        return None;
    }
    state[SYNCED] = 1;
    let checksum = crc32c::crc32c(&state[VERSION.start..]);
    state[CHECKSUM].copy_from_slice(&checksum.to_ne_bytes());
    Some(state)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As PostgreSQL 18 has written it for `pg_create_logical_replication_slot('sub', 'test_decoding', false, false, true)`.
    fn written() -> Vec<u8> {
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
    fn a_copy_differs_in_one_flag_and_has_its_own_checksum() {
        let copy = synced(written()).expect("it is whole");
        let differing: Vec<usize> = (0..200).filter(|at| copy[*at] != written()[*at]).collect();
        assert!(
            differing.ends_with(&[SYNCED]) && differing.len() <= 5,
            "{differing:?}"
        );
        assert_eq!(synced(copy.clone()), Some(copy));
    }

    #[test]
    fn other_files_are_left_alone() {
        let mut damaged = written();
        damaged[100] ^= 1;
        assert_eq!(synced(damaged), None);
        assert_eq!(synced(written()[..60].to_vec()), None);
        assert_eq!(synced(Vec::new()), None);
    }
}
