//! Records on which machine, file system and address a state directory was last used, so that the clone check can
//! detect a move or a copy.

use crate::store::{self, OpenError};
use agent_ports::checksummed::{self, Checksummed};
use agent_ports::durable;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

const FILE: &str = "location.json";

/// The machine, directory and address of one start of an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Location {
    /// The kernel's random ID of the current boot.
    boot_id: String,
    /// A digest of the identifiers that usually change when a virtual machine is cloned.
    machine: String,
    /// The device number of the state directory.
    device: u64,
    /// The inode number of the state directory.
    inode: u64,
    /// The advertised peer address.
    pub peer: String,
}

/// How this start relates to the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// The same directory during the same boot. The directory's lock excludes a second agent.
    Restart,
    /// The previous agent was too old to record its location.
    Unrecorded,
    /// A later boot of what appears to be the same machine.
    Reboot,
    /// The directory was copied or moved, or the machine or its address has changed.
    Move,
}

impl Location {
    pub fn current(state_dir: &Path, peer: &str) -> io::Result<Location> {
        let directory = fs::metadata(state_dir)?;
        Ok(Location {
            boot_id: fs::read_to_string("/proc/sys/kernel/random/boot_id")?
                .trim()
                .to_owned(),
            machine: machine_digest(),
            device: directory.dev(),
            inode: directory.ino(),
            peer: peer.to_owned(),
        })
    }

    pub fn load(state_dir: &Path) -> Result<Option<Location>, OpenError> {
        let path = || state_dir.join(FILE).display().to_string();
        let bytes = store::read_file(state_dir, FILE).map_err(|source| OpenError::Io {
            what: "could not read",
            path: path(),
            source,
        })?;
        let Some(bytes) = bytes else { return Ok(None) };
        let damaged = |why: String| OpenError::Damaged {
            path: path(),
            offset: 0,
            why,
        };
        let Checksummed::Valid(text) = checksummed::decode(&bytes) else {
            return Err(damaged("checksum mismatch".to_owned()));
        };
        serde_json::from_str(text)
            .map(Some)
            .map_err(|error| damaged(error.to_string()))
    }

    pub fn store(&self, state_dir: &Path) -> io::Result<()> {
        let text = checksummed::encode(&serde_json::to_string(self)?);
        durable::replace(&state_dir.join(FILE), text.as_bytes())
    }

    /// Classifies this start by comparing its location with that of the previous start.
    pub fn start_after(&self, previous: Option<&Location>) -> Start {
        let Some(previous) = previous else {
            return Start::Unrecorded;
        };
        if self.inode != previous.inode {
            Start::Move
        } else if self.boot_id == previous.boot_id {
            // Device numbers are stable only within one boot.
            if self.device == previous.device {
                Start::Restart
            } else {
                Start::Move
            }
        } else if (&self.machine, &self.peer) == (&previous.machine, &previous.peer) {
            Start::Reboot
        } else {
            Start::Move
        }
    }
}

/// Combines the firmware UUID, the machine ID and the hardware addresses, as far as they exist and are readable.
fn machine_digest() -> String {
    let interfaces = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let mut files: Vec<_> = interfaces
        .map(|entry| entry.path())
        .filter(|interface| interface.join("device").exists())
        .map(|interface| interface.join("address"))
        .collect();
    files.sort();
    files.extend(["/sys/class/dmi/id/product_uuid", "/etc/machine-id"].map(Into::into));
    let mut digest = Sha256::new();
    for contents in files.iter().filter_map(|file| fs::read(file).ok()) {
        digest.update(contents);
    }
    hex::encode(digest.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_each_kind_of_start() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        assert_eq!(Location::load(dir.path()).expect("readable"), None);
        let first = Location::current(dir.path(), "n1:7432").expect("readable");
        assert_eq!(first.start_after(None), Start::Unrecorded);
        first.store(dir.path()).expect("writable");
        let stored = Location::load(dir.path()).expect("readable");

        // Classifies a start at a modified location, during the same boot or a later one.
        let start = |is_same_boot: bool, change: fn(&mut Location)| {
            let mut now = first.clone();
            if !is_same_boot {
                now.boot_id.push('x');
            }
            change(&mut now);
            now.start_after(stored.as_ref())
        };
        assert_eq!(start(true, |_| ()), Start::Restart);
        assert_eq!(start(true, |now| now.peer.push('0')), Start::Restart);
        assert_eq!(start(true, |now| now.inode += 1), Start::Move);
        assert_eq!(start(true, |now| now.device += 1), Start::Move);
        assert_eq!(start(false, |now| now.device += 1), Start::Reboot);
        assert_eq!(start(false, |now| now.peer.push('0')), Start::Move);
        assert_eq!(start(false, |now| now.machine.push('0')), Start::Move);
    }
}
