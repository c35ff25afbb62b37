//! Which servers a fence has to look for: kept in the agent's state directory, so that its next life looks for the same.
//!
//! The place of the data directory is no identity: it can be renamed under a running server, and another one can take
//! its place. The folder itself is one. PostgreSQL's processes never leave it, so its number is not given to another
//! one before the last of them has ended. After that, the birth time tells the two apart.

use crate::processes::cgroup::Cgroup;
use crate::processes::proc_table::{FolderId, Process};
use agent_ports::durable;
use agent_ports::sealed::{self, Sealed};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// What tells the processes of one server from all others, for as long as the machine is up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerId {
    /// Its postmaster, and when that was started, in clock ticks since the machine was.
    pub pid: i32,
    pub started: u64,
    /// The data directory that it works in, wherever that is now.
    pub folder: FolderId,
    /// The control group that holds all of its processes, if it was started in one.
    pub group: Option<Cgroup>,
}

impl ServerId {
    /// The postmaster, while it lives.
    pub fn postmaster(&self) -> Option<Process> {
        Process::read(self.pid).filter(|process| process.started == self.started && process.is_alive())
    }
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// The start of the machine that all of it is about.
    boot: String,
    servers: Vec<ServerId>,
}

/// The file.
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

    /// The servers that may have processes now. None has where the machine was started anew since; `None` where it is
    /// not known: there is no file, or it is damaged.
    pub fn load(&self) -> Option<Vec<ServerId>> {
        read(&std::fs::read(&self.path).ok()?, &boot_id().ok()?)
    }

    /// Keeps them; on return they are on the disk.
    pub fn store(&self, servers: &[ServerId]) -> io::Result<()> {
        let record = Record {
            boot: boot_id()?,
            servers: servers.to_vec(),
        };
        durable::replace(
            &self.path,
            sealed::seal(&serde_json::to_string(&record)?).as_bytes(),
        )
    }
}

fn read(bytes: &[u8], boot: &str) -> Option<Vec<ServerId>> {
    let Sealed::Whole(text) = sealed::open(bytes) else {
        return None;
    };
    let record: Record = serde_json::from_str(text).ok()?;
    Some(if record.boot == boot {
        record.servers
    } else {
        Vec::new()
    })
}

/// The name that the kernel gives to this start of the machine.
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
            folder: FolderId::of(Path::new("/")).expect("a folder"),
            group: None,
        }
    }

    fn written(boot: &str) -> String {
        let record = Record {
            boot: boot.to_owned(),
            servers: vec![server()],
        };
        sealed::seal(&serde_json::to_string(&record).expect("plain data"))
    }

    #[test]
    fn the_next_agent_looks_for_the_same_servers() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = IdentityFile::new(dir.path());
        assert_eq!(file.load(), None, "without a file nothing is known");
        file.store(&[server()]).expect("written");
        assert_eq!(file.load(), Some(vec![server()]));
    }

    #[test]
    fn no_server_outlives_the_machine() {
        let bytes = written("before");
        assert_eq!(read(bytes.as_bytes(), "before"), Some(vec![server()]));
        assert_eq!(read(bytes.as_bytes(), "after"), Some(Vec::new()));
    }

    proptest! {
        #[test]
        fn damage_is_not_read_as_nothing_to_look_for(found in mangled::bytes(written("now").as_bytes())) {
            let found = read(&found, "now");
            prop_assert!(found.is_none() || found == Some(vec![server()]));
        }
    }
}
