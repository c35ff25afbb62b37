//! *Adopts* a running postmaster: finds the process, and monitors it like one that this agent has started. The server
//! outlives the agent, so a restarted agent needs this.
//!
//! The *identity* of each started or adopted server is recorded in the agent's state directory, so that later agents
//! can find and kill its processes.

use crate::Lifecycle;
use crate::processes::proc_table::{Process, find_postmaster, is_postmaster};
use pg_formats::lock_file::{LOCK_FILE, LockFile};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for an adopted server's identity to be recorded before continuing in the background.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// What is known about the servers that ran on this node before the current one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EarlierServers {
    Stopped,
    MayRun,
}

impl Lifecycle<'_> {
    /// Finds and monitors the running postmaster of this data directory, started by an earlier agent or an operator.
    /// Returns its process ID.
    ///
    /// Zombies, servers of other data directories, and processes that reuse the ID in a stale `postmaster.pid` are
    /// ignored.
    pub async fn adopt(self) -> Option<i32> {
        if let Some(pid) = self.instance.process().pid() {
            return Some(pid);
        }
        // Processes are matched to the data directory by its current identity (device and inode), not by its path.
        let dir_id = self.instance.target().refresh_dir_id()?;
        // A server that was started with an external configuration reads nothing that the agent writes, so it cannot be
        // managed.
        if self.instance.config_files().foreign_server_reason().is_some() {
            return None;
        }
        let from_pid_file = recorded_postmaster(&self.config.data_dir)
            .and_then(Process::read)
            .filter(|process| is_postmaster(process, dir_id));
        let process = from_pid_file.or_else(|| find_postmaster(dir_id))?;
        // The start time is `None`, because this agent did not start the server.
        let monitoring = self.instance.process().monitor(process.pid, None, || {
            process.still_alive() && process.serves(dir_id)
        });
        match monitoring {
            Ok(true) => {
                if let Err(error) = self.prepare_socket_dir() {
                    tracing::warn!(%error, "the running server will not be able to remove its socket files at exit");
                }
                self.record_identity_with_retries(process.pid).await;
                Some(process.pid)
            }
            Ok(false) => None,
            Err(error) => {
                tracing::error!(pid = process.pid, %error, "could not monitor the running server; its exit will not be detected");
                None
            }
        }
    }

    /// Records the server's identity durably, so that later agents can find and kill its processes. Fails
    /// if this takes longer than `within`.
    pub(crate) async fn record_identity(
        self,
        pid: i32,
        earlier: EarlierServers,
        within: Duration,
    ) -> std::io::Result<()> {
        let target = Arc::clone(self.instance.target());
        let is_only_server = earlier == EarlierServers::Stopped;
        let task = tokio::task::spawn_blocking(move || match Process::read(pid) {
            Some(process) => target.record_server(&process, is_only_server),
            // The process has already exited.
            None => Ok(()),
        });
        match tokio::time::timeout(within, task).await {
            Ok(result) => result.map_err(std::io::Error::other)?,
            Err(_) => Err(std::io::ErrorKind::TimedOut.into()),
        }
    }

    /// Records an adopted server's identity, and retries in the background on failure. A full disk is no reason to kill
    /// that server.
    async fn record_identity_with_retries(self, pid: i32) {
        // Adopting a server does not prove that earlier ones have stopped.
        let earlier = EarlierServers::MayRun;
        let Err(error) = self.record_identity(pid, earlier, RECORD_TIMEOUT).await else {
            return;
        };
        tracing::error!(
            pid, %error,
            "could not record the running server in the agent's state_dir, retrying; free disk space there"
        );
        let instance = self.instance.clone();
        tokio::spawn(async move {
            while instance.process().pid() == Some(pid)
                && instance
                    .lifecycle()
                    .record_identity(pid, earlier, RECORD_TIMEOUT)
                    .await
                    .is_err()
            {
                tokio::time::sleep(RECORD_TIMEOUT).await;
            }
        });
    }
}

/// Returns the process ID in `postmaster.pid`, unless it is that of a backend in single-user mode.
pub(crate) fn recorded_postmaster(data_dir: &Path) -> Option<i32> {
    let content = os_account::managed::read_to_string(data_dir.join(LOCK_FILE)).ok()?;
    LockFile::parse(&content)
        .filter(|file| !file.single_user)
        .map(|file| file.pid)
}
