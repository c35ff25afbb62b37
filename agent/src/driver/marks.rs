//! Facts about the data directory that must survive an agent restart: its timeline history, and whether a rewind was
//! interrupted.
//!
//! The file is in the agent's state directory, so copies of the data directory do not inherit it.

use agent_core::ids::Epoch;
use agent_ports::durable;
use agent_ports::sealed::{self, Sealed};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The contents of `data-marks.json`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Marks {
    /// The data is in the timeline history of this epoch's lease holder.
    pub lineage: Option<Epoch>,
    /// A rewind or copy was started and has not finished.
    pub broken: bool,
    /// The data was rewound or restored, and needs more WAL to become consistent. Omitted when false, because older
    /// agents reject the field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rewound: bool,
}

/// The location of `data-marks.json`.
#[derive(Debug, Clone)]
pub(super) struct MarksFile {
    path: PathBuf,
}

impl MarksFile {
    pub(super) fn new(state_dir: &Path) -> MarksFile {
        MarksFile {
            path: state_dir.join("data-marks.json"),
        }
    }

    /// Reads the file, or returns the default if it is missing. A damaged file counts as an interrupted rewind, because
    /// it may have recorded one.
    pub(super) fn load(&self) -> Marks {
        match fs::read(&self.path) {
            Ok(bytes) => read(&bytes).unwrap_or(DAMAGED),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Marks::default(),
            Err(_) => DAMAGED,
        }
    }

    pub(super) fn store(&self, marks: Marks) -> io::Result<()> {
        durable::replace(
            &self.path,
            sealed::seal(&serde_json::to_string(&marks)?).as_bytes(),
        )
    }
}

const DAMAGED: Marks = Marks {
    lineage: None,
    broken: true,
    rewound: false,
};

fn read(bytes: &[u8]) -> Option<Marks> {
    match sealed::open(bytes) {
        Sealed::Whole(text) => serde_json::from_str(text).ok(),
        // An older agent wrote this without a checksum. Dropping the lineage only costs a comparison with the primary.
        Sealed::Plain(bytes) => serde_json::from_slice(bytes).ok().map(|marks: Marks| Marks {
            lineage: None,
            ..marks
        }),
        Sealed::Damaged => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn marks() -> impl Strategy<Value = Marks> {
        (proptest::option::of(any::<u64>()), any::<bool>(), any::<bool>()).prop_map(
            |(lineage, broken, rewound)| Marks {
                lineage: lineage.map(Epoch),
                broken,
                rewound,
            },
        )
    }

    #[test]
    fn marks_are_read_as_they_were_written_and_without_a_file_there_are_none() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = MarksFile::new(dir.path());
        assert_eq!(file.load(), Marks::default());
        let marks = Marks {
            lineage: Some(Epoch(7)),
            broken: false,
            rewound: true,
        };
        file.store(marks).expect("written");
        assert_eq!(file.load(), marks);
    }

    #[test]
    fn a_flipped_bit_in_the_name_of_a_mark_does_not_take_the_mark_away() {
        let written = Marks {
            lineage: Some(Epoch(7)),
            broken: true,
            rewound: false,
        };
        let plain = serde_json::to_vec(&written).expect("plain data");
        let sealed = sealed::seal(std::str::from_utf8(&plain).expect("text")).into_bytes();
        for good in [plain, sealed] {
            for at in 0..good.len() {
                for bit in 0..8 {
                    let mut bad = good.clone();
                    bad[at] ^= 1 << bit;
                    let found = read(&bad).unwrap_or(DAMAGED);
                    assert!(found.broken, "bit {bit} of byte {at}");
                }
            }
        }
    }

    #[test]
    fn a_file_that_cannot_be_read_counts_as_a_rewind_under_way() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = MarksFile::new(dir.path());
        fs::create_dir(&file.path).expect("a directory instead of the file");
        assert_eq!(file.load(), DAMAGED);
    }

    #[test]
    fn marks_of_an_agent_that_knew_no_seal_are_read() {
        let found = read(br#"{"lineage":3,"broken":true}"#).expect("read");
        assert!(found.broken);
        let found = read(br#"{"lineage":3,"broken":false}"#).expect("read");
        assert_eq!(found, Marks::default());
    }

    proptest! {
        #[test]
        fn damage_is_never_read_as_all_is_well(
            (written, found) in marks().prop_flat_map(|marks| {
                let text = serde_json::to_string(&marks).expect("plain data");
                (Just(marks), mangled::bytes(sealed::seal(&text).as_bytes()))
            }),
        ) {
            let found = read(&found).unwrap_or(DAMAGED);
            prop_assert!(found.broken || found == written || (found == Marks::default() && !written.broken));
        }

        #[test]
        fn rubbish_counts_as_a_rewind_under_way(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            prop_assert_eq!(read(&bytes).unwrap_or(DAMAGED), DAMAGED);
        }
    }
}
