//! A voter's durable state: its pledge and its longest possible promise. The file is checksummed and replaced
//! atomically.
//!
//! An *epoch* is a numbered period with at most one primary, whose *lease* (permission to accept writes) the voters
//! keep renewing. A *promise* is a voter's commitment, given with each renewal, to support no new primary for a fixed
//! time. A *pledge* is its permanent commitment never to support an earlier epoch again. See "The lease" in
//! `docs/safety.md`.

use agent_core::ids::Epoch;
use agent_ports::durable;
use crc32c::crc32c;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

const MAGIC: [u8; 8] = *b"pgPledg1";
/// The file size in bytes: magic number, epoch, promise limit in milliseconds, and CRC-32C.
const LENGTH: usize = 8 + 8 + 8 + 4;

/// The contents of the pledge file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pledge {
    /// The voter supports no epoch below this one.
    pub epoch: Epoch,
    /// The longest promise that the voter may give. After a restart, it waits this long before it supports a new
    /// primary.
    pub promise_limit: Duration,
}

/// An error from reading or writing the pledge file.
#[derive(Debug, thiserror::Error)]
pub enum PledgeError {
    /// An I/O operation failed.
    #[error(
        "could not {doing} pledge file \"{path}\": {source}; check the disk, its free space and the \
         permissions"
    )]
    File {
        doing: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The length, magic number or checksum is wrong.
    #[error(
        "pledge file \"{path}\" is damaged, so the pledges of this node are unknown; stop the agent, move \
         node.state_dir aside, and restart the agent to rejoin with a new identity"
    )]
    Damaged { path: PathBuf },
}

/// The location of the pledge file.
#[derive(Debug, Clone)]
pub struct PledgeFile {
    path: PathBuf,
}

impl PledgeFile {
    #[must_use]
    pub fn new(state_dir: &Path) -> PledgeFile {
        PledgeFile {
            path: state_dir.join("pledge"),
        }
    }

    /// Reads the pledge, or returns the default if the file does not exist.
    pub fn load(&self) -> Result<Pledge, PledgeError> {
        let mut bytes = Vec::new();
        match File::open(&self.path) {
            Ok(mut file) => file
                .read_to_end(&mut bytes)
                .map_err(|source| self.io_error("read", source))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Pledge::default()),
            Err(source) => return Err(self.io_error("open", source)),
        };
        let damaged = || PledgeError::Damaged {
            path: self.path.clone(),
        };
        if bytes.len() != LENGTH || bytes[..8] != MAGIC {
            return Err(damaged());
        }
        let word = |at: usize| {
            let mut word = [0; 8];
            word.copy_from_slice(&bytes[at..at + 8]);
            u64::from_be_bytes(word)
        };
        let mut checksum = [0; 4];
        checksum.copy_from_slice(&bytes[LENGTH - 4..]);
        if u32::from_be_bytes(checksum) != crc32c(&bytes[..LENGTH - 4]) {
            return Err(damaged());
        }
        Ok(Pledge {
            epoch: Epoch(word(8)),
            promise_limit: Duration::from_millis(word(16)),
        })
    }

    /// Replaces the file durably. After an error, the file has either the old or the new contents.
    pub fn store(&self, pledge: Pledge) -> Result<(), PledgeError> {
        let mut bytes = Vec::with_capacity(LENGTH);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&pledge.epoch.0.to_be_bytes());
        let limit = u64::try_from(pledge.promise_limit.as_millis()).unwrap_or(u64::MAX);
        bytes.extend_from_slice(&limit.to_be_bytes());
        bytes.extend_from_slice(&crc32c(&bytes).to_be_bytes());
        durable::replace(&self.path, &bytes).map_err(|source| self.io_error("write", source))
    }

    fn io_error(&self, action: &'static str, source: io::Error) -> PledgeError {
        PledgeError::File {
            doing: action,
            path: self.path.clone(),
            source,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::fs;

    #[test]
    fn round_trips_and_defaults_without_a_file() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = PledgeFile::new(dir.path());
        assert_eq!(file.load().expect("absent"), Pledge::default());
        let pledge = Pledge {
            epoch: Epoch(9),
            promise_limit: Duration::from_millis(2_300),
        };
        file.store(pledge).expect("written");
        assert_eq!(file.load().expect("present"), pledge);
    }

    #[test]
    fn a_stored_pledge_survives_a_power_loss() {
        let pledge = |epoch| Pledge {
            epoch: Epoch(epoch),
            promise_limit: Duration::from_secs(2),
        };
        test_support::across_power_loss(
            |dir| {
                for epoch in [8, 9] {
                    PledgeFile::new(dir).store(pledge(epoch)).expect("written");
                }
            },
            |dir| assert_eq!(PledgeFile::new(dir).load().expect("intact"), pledge(9)),
        );
    }

    #[test]
    fn detects_flipped_and_missing_bytes() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = PledgeFile::new(dir.path());
        file.store(Pledge {
            epoch: Epoch(9),
            promise_limit: Duration::from_secs(1),
        })
        .expect("written");
        let good = fs::read(&file.path).expect("readable");
        for at in 0..good.len() {
            let mut corrupted = good.clone();
            corrupted[at] ^= 0x10;
            fs::write(&file.path, &corrupted).expect("writable");
            assert!(
                matches!(file.load(), Err(PledgeError::Damaged { .. })),
                "byte {at}"
            );
            fs::write(&file.path, &good[..at]).expect("writable");
            assert!(
                matches!(file.load(), Err(PledgeError::Damaged { .. })),
                "cut at {at}"
            );
        }
    }

    proptest! {
        #![proptest_config(mangled::cases(64))]

        #[test]
        fn damage_error_names_the_file_and_a_remedy(
            (pledge, mangled_bytes) in (any::<u64>(), 0..u64::MAX / 2).prop_flat_map(|(epoch, limit)| {
                let pledge = Pledge {
                    epoch: Epoch(epoch),
                    promise_limit: Duration::from_millis(limit),
                };
                let dir = tempfile::tempdir().expect("a temporary directory");
                let file = PledgeFile::new(dir.path());
                file.store(pledge).expect("written");
                (Just(pledge), mangled::bytes(&fs::read(&file.path).expect("readable")))
            }),
        ) {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let file = PledgeFile::new(dir.path());
            fs::write(&file.path, &mangled_bytes).expect("writable");
            match file.load() {
                Ok(found) => prop_assert_eq!(found, pledge),
                Err(error) => {
                    let message = error.to_string();
                    prop_assert!(message.contains("pledge") && message.contains("state_dir"), "{}", message);
                }
            }
        }
    }
}
