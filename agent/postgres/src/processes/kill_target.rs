//! Determines which processes to kill in order to stop this node's PostgreSQL.
//!
//! More than one server may be concerned, for example if a data directory was renamed while its server was running.
//! Each server is therefore recorded in a file that survives an agent restart. Its processes are found by their
//! postmaster, their Linux control group, and their working directory, which is the data directory.

use crate::processes::cgroup::Cgroup;
use crate::processes::identity::{IdentityFile, ServerId};
use crate::processes::proc_table::{self, DirId, Process};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The identity of an instance's processes, shared with the code that starts and adopts servers.
#[derive(Debug)]
pub(crate) struct KillTarget {
    data_dir: PathBuf,
    cgroup: Option<Cgroup>,
    file: IdentityFile,
    known: Mutex<KnownServers>,
    /// The process ID of the monitored postmaster, or 0 if there is none.
    postmaster: AtomicI32,
    /// The process ID of the last postmaster that the agent killed.
    killed_postmaster: AtomicI32,
}

#[derive(Debug)]
struct KnownServers {
    /// This node's servers that may have processes. `None` if it is unknown what ran here before.
    servers: Option<Vec<ServerId>>,
    /// The data directory's last known identity, cached so that a kill needs no disk access.
    dir_id: Option<DirId>,
}

impl KillTarget {
    pub(crate) fn new(data_dir: &Path, cgroup: Option<Cgroup>, state_dir: &Path) -> KillTarget {
        let file = IdentityFile::new(state_dir);
        KillTarget {
            known: Mutex::new(KnownServers {
                servers: file.load(),
                dir_id: DirId::of(data_dir),
            }),
            data_dir: data_dir.to_owned(),
            cgroup,
            file,
            postmaster: AtomicI32::new(0),
            killed_postmaster: AtomicI32::new(0),
        }
    }

    fn known(&self) -> MutexGuard<'_, KnownServers> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn cgroup(&self) -> Option<&Cgroup> {
        self.cgroup.as_ref()
    }

    /// Reads the data directory's identity again, because the directory may have been replaced.
    pub(crate) fn refresh_dir_id(&self) -> Option<DirId> {
        let dir_id = DirId::of(&self.data_dir);
        if dir_id.is_some() {
            self.known().dir_id = dir_id;
        }
        dir_id
    }

    /// Rereads the identity file that the agent has written. This is for use in another process, such as the guard,
    /// which kills the server if the agent hangs.
    pub(crate) fn refresh(&self) {
        self.refresh_dir_id();
        if let Some(servers) = self.file.load() {
            self.known().servers = Some(servers);
        }
    }

    /// Returns whether an empty process list proves that no server of this node is running.
    pub(crate) fn is_identified(&self) -> bool {
        self.known().servers.is_some()
    }

    /// Records a running server durably, so that this agent and later ones search for it. `is_only_server` means that
    /// all earlier servers have stopped.
    ///
    /// # Errors
    ///
    /// After a write error, a later agent would not know this server, so it must not become writable.
    pub(crate) fn record_server(&self, postmaster: &Process, is_only_server: bool) -> io::Result<()> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, "the data directory does not exist");
        let dir_id = self.refresh_dir_id().ok_or_else(missing)?;
        let server = ServerId {
            pid: postmaster.pid,
            started: postmaster.started,
            folder: dir_id,
            group: self
                .cgroup
                .as_ref()
                .and_then(|group| group.containing(postmaster.pid)),
        };
        let mut known = self.known();
        let before = known.servers.clone().unwrap_or_default();
        let mut servers: Vec<ServerId> = before
            .into_iter()
            .filter(|other| !is_only_server && !other.folder.matches(&dir_id))
            .collect();
        servers.push(server);
        known.servers = Some(servers.clone());
        drop(known);
        if self.file.load().as_ref() == Some(&servers) {
            return Ok(());
        }
        self.file.store(&servers)
    }

    /// Forgets all known servers, which must have stopped. An operator may then safely start a server on a directory
    /// that was set aside.
    pub(crate) fn forget_servers(&self) {
        let mut known = self.known();
        let Some(servers) = known.servers.as_mut().filter(|servers| !servers.is_empty()) else {
            return;
        };
        servers.clear();
        drop(known);
        if let Err(error) = self.file.store(&[]) {
            tracing::warn!(%error, "could not clear the record of a stopped server; the agent will search for that server \
                 after a restart");
        }
    }

    pub(crate) fn set_postmaster(&self, pid: Option<i32>) {
        self.postmaster.store(pid.unwrap_or(0), Ordering::SeqCst);
    }

    /// Returns whether the agent has killed this postmaster, or is about to.
    pub(crate) fn was_killed(&self, pid: i32) -> bool {
        self.killed_postmaster.load(Ordering::SeqCst) == pid
    }

    /// Notes that the monitored postmaster is about to be killed, for `was_killed`.
    pub(crate) fn record_kill(&self) {
        let postmaster = self.postmaster.load(Ordering::SeqCst);
        self.killed_postmaster.store(postmaster, Ordering::SeqCst);
    }

    /// Returns the known postmasters that are alive, without scanning the process table.
    pub(crate) fn postmasters(&self) -> Vec<Process> {
        let servers = self.known().servers.clone().unwrap_or_default();
        let mut found: Vec<Process> = servers.iter().filter_map(ServerId::postmaster).collect();
        let monitored_pid = self.postmaster.load(Ordering::SeqCst);
        if monitored_pid != 0 && !found.iter().any(|process| process.pid == monitored_pid) {
            found.extend(Process::read(monitored_pid).filter(Process::is_alive));
        }
        found
    }

    /// Returns the control groups of all recorded servers, and the one in which this agent starts servers.
    pub(crate) fn groups(&self) -> Vec<Cgroup> {
        let servers = self.known().servers.clone().unwrap_or_default();
        let mut groups: Vec<Cgroup> = servers.into_iter().filter_map(|server| server.group).collect();
        groups.extend(self.cgroup.clone().filter(|group| !groups.contains(group)));
        groups
    }

    /// Returns the live server processes and all their descendants, postmasters first.
    ///
    /// # Errors
    ///
    /// Fails if the list could be incomplete.
    pub(crate) fn processes(&self) -> io::Result<Vec<Process>> {
        let mut dir_ids: Vec<DirId> = {
            let known = self.known();
            let servers = known.servers.iter().flatten().map(|server| server.folder);
            servers.chain(known.dir_id).collect()
        };
        dir_ids.dedup();
        let mut found = self.postmasters();
        for group in self.groups() {
            let members = group.members()?;
            if members.contains(&0) {
                // ID 0 is a process in another PID namespace. It can be killed with its group, but not waited for.
                return Err(io::Error::other(
                    "a process of the server runs in another PID namespace",
                ));
            }
            found.extend(members.into_iter().filter_map(Process::read));
        }
        found.extend(proc_table::server_processes_in(&dir_ids)?);
        let mut seen = BTreeSet::new();
        found.retain(|process| process.is_alive() && seen.insert(process.pid));
        // Add descendants, because programs that the server runs may have another working directory.
        let mut next = 0;
        while next < found.len() {
            let children = found[next].children();
            found.extend(children.into_iter().filter(|child| seen.insert(child.pid)));
            next += 1;
        }
        Ok(found)
    }
}
