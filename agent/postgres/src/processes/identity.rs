//! Records the identity of this node's PostgreSQL servers in the state directory. A fence, which kills all their
//! processes, can then find them even after an agent restart.
//!
//! The data directory's path cannot identify a server: the directory can be renamed while the server runs, and another
//! can take its place. The directory's inode can. It is the working directory of all PostgreSQL processes, so the inode
//! is not reused before the last of them has exited. After that, the birth time distinguishes the two directories.

use crate::processes::cgroup::Cgroup;
use crate::processes::proc_table::{DirId, Process};
use agent_ports::checksummed::{self, Checksummed};
use agent_ports::durable;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// Identifies the processes of one server until the machine reboots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerId {
    /// The postmaster's process ID.
    pub pid: i32,
    /// The postmaster's start time, in clock ticks since boot.
    pub started: u64,
    /// The identity of the server's data directory, wherever it is now. The field name is part of the stored format.
    pub folder: DirId,
    /// The control group that contains all its processes, if it was started in one.
    pub group: Option<Cgroup>,
}

impl ServerId {
    /// Returns the postmaster, if it is still alive.
    pub fn postmaster(&self) -> Option<Process> {
        Process::read(self.pid).filter(|process| process.started == self.started && process.is_alive())
    }
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// The boot ID for which the record is valid.
    boot: String,
    servers: Vec<ServerId>,
}

/// The location of `server-identity.json`.
#[derive(Clone, Debug)]
pub(crate) struct IdentityFile {
    path: PathBuf,
}

impl IdentityFile {
    pub fn new(state_dir: &Path) -> IdentityFile {
        IdentityFile {
            path: state_dir.join("server-identity.json"),
        }
    }

    /// Returns the servers that may have processes; none after a reboot. Returns `None` if that is unknown, because the
    /// file is missing or damaged.
    pub fn load(&self) -> Option<Vec<ServerId>> {
        parse(&std::fs::read(&self.path).ok()?, &boot_id().ok()?)
    }

    /// Stores the list durably.
    pub fn store(&self, servers: &[ServerId]) -> io::Result<()> {
        let record = Record {
            boot: boot_id()?,
            servers: servers.to_vec(),
        };
        durable::replace(
            &self.path,
            checksummed::encode(&serde_json::to_string(&record)?).as_bytes(),
        )
    }
}

/// Decodes the file. Returns `None` if it is damaged, and an empty list if it was written before the current `boot`.
fn parse(bytes: &[u8], boot: &str) -> Option<Vec<ServerId>> {
    let Checksummed::Valid(text) = checksummed::decode(bytes) else {
        return None;
    };
    let record: Record = serde_json::from_str(text).ok()?;
    Some(if record.boot == boot {
        record.servers
    } else {
        Vec::new()
    })
}

/// Returns the kernel's ID of the current boot.
fn boot_id() -> io::Result<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(name.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn server() -> ServerId {
        ServerId {
            pid: 4242,
            started: 98_765,
            folder: DirId::of(Path::new("/")).expect("a directory"),
            group: None,
        }
    }

    fn record_for(boot: &str) -> String {
        let record = Record {
            boot: boot.to_owned(),
            servers: vec![server()],
        };
        checksummed::encode(&serde_json::to_string(&record).expect("plain data"))
    }

    #[test]
    fn identity_round_trips() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = IdentityFile::new(dir.path());
        assert_eq!(file.load(), None, "without a file nothing is known");
        file.store(&[server()]).expect("written");
        assert_eq!(file.load(), Some(vec![server()]));
    }

    #[test]
    fn reboot_empties_the_list() {
        let bytes = record_for("before");
        assert_eq!(parse(bytes.as_bytes(), "before"), Some(vec![server()]));
        assert_eq!(parse(bytes.as_bytes(), "after"), Some(Vec::new()));
    }

    proptest! {
        #[test]
        fn damage_is_never_read_as_an_empty_list(found in mangled::bytes(record_for("now").as_bytes())) {
            let found = parse(&found, "now");
            prop_assert!(found.is_none() || found == Some(vec![server()]));
        }
    }
}
