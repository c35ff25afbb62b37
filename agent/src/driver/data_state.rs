//! Facts about the data directory that must survive an agent restart: its timeline history, and whether a rewind was
//! interrupted.
//!
//! They are stored in `data-marks.json` in the agent's state directory, so copies of the data directory do not inherit
//! them.

use agent_decide::node::DataState;
use agent_ports::checksummed::{self, Checksummed};
use agent_ports::durable;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The location of `data-marks.json`.
#[derive(Debug, Clone)]
pub(super) struct DataStateFile {
    path: PathBuf,
}

impl DataStateFile {
    pub(super) fn new(state_dir: &Path) -> DataStateFile {
        DataStateFile {
            path: state_dir.join("data-marks.json"),
        }
    }

    /// Reads the file, or returns the default if it is missing. A damaged file counts as an interrupted rewind, because
    /// it may have recorded one.
    pub(super) fn load(&self) -> DataState {
        match fs::read(&self.path) {
            Ok(bytes) => parse(&bytes).unwrap_or(DAMAGED),
            Err(error) if error.kind() == io::ErrorKind::NotFound => DataState::default(),
            Err(_) => DAMAGED,
        }
    }

    pub(super) fn store(&self, data_state: DataState) -> io::Result<()> {
        durable::replace(
            &self.path,
            checksummed::encode(&serde_json::to_string(&data_state)?).as_bytes(),
        )
    }
}

/// The state that is assumed if the file cannot be trusted.
const DAMAGED: DataState = DataState {
    lineage: None,
    broken: true,
    rewound: false,
};

fn parse(bytes: &[u8]) -> Option<DataState> {
    match checksummed::decode(bytes) {
        Checksummed::Valid(text) => serde_json::from_str(text).ok(),
        // An older agent wrote this without a checksum. Dropping the lineage only costs a comparison with the primary.
        Checksummed::Plain(bytes) => {
            serde_json::from_slice(bytes)
                .ok()
                .map(|data_state: DataState| DataState {
                    lineage: None,
                    ..data_state
                })
        }
        Checksummed::Damaged => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::ids::Epoch;
    use proptest::prelude::*;

    fn data_state() -> impl Strategy<Value = DataState> {
        (proptest::option::of(any::<u64>()), any::<bool>(), any::<bool>()).prop_map(
            |(lineage, broken, rewound)| DataState {
                lineage: lineage.map(Epoch),
                broken,
                rewound,
            },
        )
    }

    #[test]
    fn round_trips_and_defaults_without_a_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = DataStateFile::new(dir.path());
        assert_eq!(file.load(), DataState::default());
        let data_state = DataState {
            lineage: Some(Epoch(7)),
            broken: false,
            rewound: true,
        };
        file.store(data_state).expect("written");
        assert_eq!(file.load(), data_state);
    }

    #[test]
    fn flipped_bit_never_clears_broken_flag() {
        let written = DataState {
            lineage: Some(Epoch(7)),
            broken: true,
            rewound: false,
        };
        let plain = serde_json::to_vec(&written).expect("plain data");
        let with_checksum = checksummed::encode(std::str::from_utf8(&plain).expect("text")).into_bytes();
        for intact in [plain, with_checksum] {
            for at in 0..intact.len() {
                for bit in 0..8 {
                    let mut corrupted = intact.clone();
                    corrupted[at] ^= 1 << bit;
                    let found = parse(&corrupted).unwrap_or(DAMAGED);
                    assert!(found.broken, "bit {bit} of byte {at}");
                }
            }
        }
    }

    #[test]
    fn unreadable_file_counts_as_interrupted_rewind() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = DataStateFile::new(dir.path());
        fs::create_dir(&file.path).expect("a directory instead of the file");
        assert_eq!(file.load(), DAMAGED);
    }

    #[test]
    fn reads_files_without_a_checksum() {
        let found = parse(br#"{"lineage":3,"broken":true}"#).expect("read");
        assert!(found.broken);
        let found = parse(br#"{"lineage":3,"broken":false}"#).expect("read");
        assert_eq!(found, DataState::default());
    }

    proptest! {
        #[test]
        fn damage_is_never_read_as_healthy(
            (written, found) in data_state().prop_flat_map(|data_state| {
                let text = serde_json::to_string(&data_state).expect("plain data");
                (Just(data_state), mangled::bytes(checksummed::encode(&text).as_bytes()))
            }),
        ) {
            let found = parse(&found).unwrap_or(DAMAGED);
            // The only other accepted outcome is the default state, and only if no unfinished rewind was recorded.
            prop_assert!(found.broken || found == written || (found == DataState::default() && !written.broken));
        }

        #[test]
        fn garbage_counts_as_interrupted_rewind(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            prop_assert_eq!(parse(&bytes).unwrap_or(DAMAGED), DAMAGED);
        }
    }
}
