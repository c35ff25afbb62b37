//! Whose processes a kill is about: every server that may have some, by what does not change while they live.

use crate::processes::cgroup::Cgroup;
use crate::processes::identity::{IdentityFile, ServerId};
use crate::processes::proc_table::{self, FolderId, Process};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// What identifies the processes of an instance; shared with the parts that start and adopt servers.
#[derive(Debug)]
pub(crate) struct KillTarget {
    data_dir: PathBuf,
    cgroup: Option<Cgroup>,
    file: IdentityFile,
    known: Mutex<Known>,
    postmaster: AtomicI32,
    /// The postmaster that we have ended ourselves.
    struck: AtomicI32,
}

#[derive(Debug)]
struct Known {
    /// The servers of this node that may have processes. `None`: what ran here before is not known.
    servers: Option<Vec<ServerId>>,
    /// The data directory as it was last looked up, so that a kill needs no disk.
    folder: Option<FolderId>,
}

impl KillTarget {
    pub(crate) fn new(data_dir: &Path, cgroup: Option<Cgroup>, state_dir: &Path) -> KillTarget {
        let file = IdentityFile::new(state_dir);
        KillTarget {
            known: Mutex::new(Known {
                servers: file.load(),
                folder: FolderId::of(data_dir),
            }),
            data_dir: data_dir.to_owned(),
            cgroup,
            file,
            postmaster: AtomicI32::new(0),
            struck: AtomicI32::new(0),
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn cgroup(&self) -> Option<&Cgroup> {
        self.cgroup.as_ref()
    }

    /// Looks up the data directory anew: another one may have taken its place.
    pub(crate) fn refresh_folder(&self) -> Option<FolderId> {
        let folder = FolderId::of(&self.data_dir);
        if folder.is_some() {
            self.known().folder = folder;
        }
        folder
    }

    /// Reads again what the agent has written: for a process beside it.
    pub(crate) fn refresh(&self) {
        self.refresh_folder();
        if let Some(servers) = self.file.load() {
            self.known().servers = Some(servers);
        }
    }

    /// Whether an empty list of processes shows that no server of this node lives.
    pub(crate) fn is_identified(&self) -> bool {
        self.known().servers.is_some()
    }

    /// A server runs, and is looked for from now on, also by later agents. `alone`: those before it have ended.
    ///
    /// # Errors
    /// If that cannot be kept on the disk. A later agent would not know this server: it must not become writable.
    pub(crate) fn note_server(&self, postmaster: &Process, alone: bool) -> io::Result<()> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, "the data directory does not exist");
        let folder = self.refresh_folder().ok_or_else(missing)?;
        let server = ServerId {
            pid: postmaster.pid,
            started: postmaster.started,
            folder,
            group: self
                .cgroup
                .as_ref()
                .and_then(|group| group.around(postmaster.pid)),
        };
        let mut known = self.known();
        let before = known.servers.clone().unwrap_or_default();
        let mut servers: Vec<ServerId> = before
            .into_iter()
            .filter(|other| !alone && !other.folder.matches(&folder))
            .collect();
        servers.push(server);
        known.servers = Some(servers.clone());
        drop(known);
        if self.file.load().as_ref() == Some(&servers) {
            return Ok(());
        }
        self.file.store(&servers)
    }

    /// Every server that was known has ended, and its data may be anybody's now: a person may start a server on what was
    /// set aside.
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

    /// Whether this postmaster was ended by a kill of ours, or is about to be.
    pub(crate) fn has_struck(&self, pid: i32) -> bool {
        self.struck.load(Ordering::SeqCst) == pid
    }

    pub(crate) fn note_strike(&self) {
        let postmaster = self.postmaster.load(Ordering::SeqCst);
        self.struck.store(postmaster, Ordering::SeqCst);
    }

    /// The living postmasters, found without a look at anything else.
    pub(crate) fn postmasters(&self) -> Vec<Process> {
        let known = self.known().servers.clone().unwrap_or_default();
        let mut found: Vec<Process> = known.iter().filter_map(ServerId::postmaster).collect();
        let watched = self.postmaster.load(Ordering::SeqCst);
        if watched != 0 && !found.iter().any(|process| process.pid == watched) {
            found.extend(Process::read(watched).filter(Process::is_alive));
        }
        found
    }

    pub(crate) fn groups(&self) -> Vec<Cgroup> {
        let known = self.known().servers.clone().unwrap_or_default();
        let mut groups: Vec<Cgroup> = known.into_iter().filter_map(|server| server.group).collect();
        groups.extend(self.cgroup.clone().filter(|group| !groups.contains(group)));
        groups
    }

    /// The living server processes with all their descendants, the postmaster first.
    ///
    /// # Errors
    /// If the kernel does not tell them all.
    pub(crate) fn processes(&self) -> io::Result<Vec<Process>> {
        let mut folders: Vec<FolderId> = {
            let known = self.known();
            let servers = known.servers.iter().flatten().map(|server| server.folder);
            servers.chain(known.folder).collect()
        };
        folders.dedup();
        let mut found = self.postmasters();
        for group in self.groups() {
            let members = group.members()?;
            if members.contains(&0) {
                // So the kernel shows a process that only others see: it can be struck with its group, not waited for.
                return Err(io::Error::other(
                    "a process of the server runs in another PID namespace",
                ));
            }
            found.extend(members.into_iter().filter_map(Process::read));
        }
        found.extend(proc_table::at_work_in(&folders)?);
        let mut seen = BTreeSet::new();
        found.retain(|process| process.is_alive() && seen.insert(process.pid));
        // Programs that the server runs may be at work elsewhere.
        let mut next = 0;
        while next < found.len() {
            let children = found[next].children();
            found.extend(children.into_iter().filter(|child| seen.insert(child.pid)));
            next += 1;
        }
        Ok(found)
    }
}
