//! Kills every process of a server, and no other process. This is how the agent *fences* a server, that is, makes sure
//! that it acknowledges no more writes.
//!
//! Killing only the postmaster is not enough: a backend that runs a procedure with `COMMIT` keeps committing until the
//! procedure ends.
//!
//! The killer sends its signals and then sleeps. A killed process needs CPU time to exit, and busy polling would starve
//! it.

use crate::processes::cgroup::Cgroup;
use crate::processes::kill_target::KillTarget;
use crate::processes::pidfd;
use crate::processes::proc_table::Process;
use agent_core::sabotage::Rule;
use agent_ports::hardening;
use nix::sys::signal::Signal;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most processes that are waited for at once. Each needs a file descriptor.
const MAX_PIDFDS: usize = 256;
/// The pause before another scan if there is no process to wait for.
const RESCAN_DELAY: Duration = Duration::from_millis(5);

/// Kills every process of an instance. It is synchronous and uses neither tokio nor a disk, so that it also works on
/// the thread that stops a primary when its lease (its time-limited permission to accept writes) expires.
#[derive(Clone, Debug)]
pub struct TreeKiller {
    /// Finds the server's processes: its control groups (`groups`), its known postmasters, and all processes by a scan
    /// of the process table (`processes`). The server is *identified* if there is a record of which servers were
    /// started or adopted. Only then does an empty scan prove that none is running.
    pub(super) target: Arc<KillTarget>,
}

/// The result of [`TreeKiller::kill`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KillReport {
    /// The IDs of the killed processes.
    pub killed: Vec<i32>,
    /// How long it took until the last process was sent SIGKILL. No process runs user code after that, although exiting
    /// may take longer without a free CPU.
    pub signaled_after: Duration,
    /// How long it took until the last process had exited.
    pub took: Duration,
}

/// Why there is no proof that the server has stopped.
#[derive(Debug, thiserror::Error)]
pub enum KillFailed {
    /// Some processes outlived the deadline, for example in uninterruptible sleep.
    #[error(
        "processes {} did not exit in time; assume that the server can write until they exit, and check \
         what they are waiting for with \"ps -o pid,stat,wchan -p PID\"", pid_list(.0)
    )]
    Survivors(Vec<i32>),
    /// The process table could not be read.
    #[error(
        "could not read the process table: {0}; check that /proc is mounted and that file descriptors \
         are available"
    )]
    ProcessTableUnreadable(std::io::Error),
    /// No process was found, but the server's identity is unknown, so that proves nothing.
    #[error(
        "cannot confirm that the server is stopped: no server process was found, but this agent has not \
         started or adopted a server since boot; the lease must expire instead, and the next server \
         start clears this condition"
    )]
    Unidentified,
}

impl TreeKiller {
    pub(crate) fn new(target: Arc<KillTarget>) -> TreeKiller {
        TreeKiller { target }
    }

    /// Creates a killer for the server on `data_dir` whose agent uses `state_dir`.
    #[must_use]
    pub fn for_server(cluster: &str, node: &str, data_dir: &Path, state_dir: &Path) -> TreeKiller {
        let cgroup = Cgroup::prepare(cluster, node, data_dir);
        TreeKiller::new(Arc::new(KillTarget::new(data_dir, cgroup, state_dir)))
    }

    /// Like [`TreeKiller::kill`], but also requires that the server's identity is known.
    ///
    /// # Errors
    ///
    /// Fails unless it is certain that no server of this node can write.
    pub fn fence(&self, deadline: Duration) -> Result<KillReport, KillFailed> {
        // Tests can switch off a safety rule, to prove that they notice its absence. Here, that kills only one process.
        if Rule::KillAllProcesses.is_off() {
            let first = self.target.processes().unwrap_or_default().into_iter().take(1);
            let signaled = first.filter(|process| send_sigkill(process).is_some());
            return Ok(KillReport {
                killed: signaled.map(|process| process.pid).collect(),
                ..KillReport::default()
            });
        }
        let report = self.kill(deadline)?;
        if self.target.is_identified() {
            Ok(report)
        } else {
            Err(KillFailed::Unidentified)
        }
    }

    /// Returns whether no remaining process of the server can reply to a client. That is the case after a shutdown
    /// checkpoint, while the archiver, the WAL senders and the postmaster finish.
    #[must_use]
    pub fn is_only_finishing(&self) -> bool {
        let remaining = self.target.processes();
        self.target.is_identified()
            && remaining.is_ok_and(|remaining| !remaining.iter().any(Process::answers_clients))
    }

    /// Reloads the server's identity, and returns how many processes a kill would affect.
    #[must_use]
    pub fn refresh_and_count(&self) -> usize {
        self.target.refresh();
        self.target.processes().map_or(0, |found| found.len())
    }

    /// Sends SIGKILL to every process of the instance, including orphans of a dead postmaster, until none is left.
    ///
    /// # Errors
    ///
    /// [`KillFailed`] lists the processes that were still alive after `deadline`.
    pub fn kill(&self, deadline: Duration) -> Result<KillReport, KillFailed> {
        let begun = Instant::now();
        // Note that the agent is killing the postmaster, so that its exit can be told from a crash.
        self.target.record_kill();
        let mut killed = self.kill_without_scan();
        let mut signaled_after = begun.elapsed();
        // Holds a guard that restores the thread's scheduling priority when this function returns.
        let mut normal_priority = None;
        // Scan, signal and wait, until a scan finds no process or the deadline has passed.
        loop {
            let scan = self.target.processes();
            if scan.as_ref().is_ok_and(Vec::is_empty) {
                self.target.groups().iter().for_each(Cgroup::remove_if_empty);
                let took = begun.elapsed();
                return Ok(KillReport {
                    killed,
                    signaled_after,
                    took,
                });
            }
            let killed_before_scan = killed.len();
            let pidfds = kill_each(scan.as_deref().unwrap_or_default(), &mut killed);
            if killed.len() > killed_before_scan {
                signaled_after = begun.elapsed();
            }
            // The signals are sent, so run at normal scheduling priority from here on and leave the CPU to the exiting
            // processes.
            normal_priority.get_or_insert_with(hardening::use_normal_priority);
            let remaining = || deadline.saturating_sub(begun.elapsed());
            wait_for_exits(&pidfds, remaining);
            if remaining().is_zero() {
                let survivors = scan.map_err(KillFailed::ProcessTableUnreadable)?;
                let survivors: Vec<i32> = survivors
                    .iter()
                    .filter(|process| process.still_alive())
                    .map(|process| process.pid)
                    .collect();
                return Err(KillFailed::Survivors(survivors));
            }
        }
    }

    /// Kills what can be reached without scanning the process table: control groups and postmasters. Returns their
    /// process IDs.
    fn kill_without_scan(&self) -> Vec<i32> {
        let mut signaled = Vec::new();
        for group in self.target.groups() {
            let members = group.members();
            if members.as_ref().is_ok_and(Vec::is_empty) {
                continue;
            }
            // If this fails, the scan of the process table finds the processes.
            if group.kill().is_ok() {
                signaled.extend(members.unwrap_or_default());
            }
        }
        for postmaster in self.target.postmasters() {
            send_sigkill(&postmaster);
            if !signaled.contains(&postmaster.pid) {
                signaled.push(postmaster.pid);
            }
        }
        signaled
    }
}

/// Sends SIGKILL to each of `processes`, and adds the new IDs to `killed`. Returns pidfds for up to [`MAX_PIDFDS`] of
/// them.
///
/// A scan lists the postmaster first, so that it forks nothing more. The next scan finds anything that its children
/// forked meanwhile.
fn kill_each(processes: &[Process], killed: &mut Vec<i32>) -> Vec<OwnedFd> {
    let mut pidfds = Vec::new();
    for process in processes {
        if let Some(fd) = send_sigkill(process)
            && pidfds.len() < MAX_PIDFDS
        {
            pidfds.push(fd);
        }
        if !killed.contains(&process.pid) {
            killed.push(process.pid);
        }
    }
    pidfds
}

/// Waits until the processes have exited, or no time is `remaining`. Without any, pauses before the next scan.
fn wait_for_exits(pidfds: &[OwnedFd], remaining: impl Fn() -> Duration) {
    if pidfds.is_empty() {
        std::thread::sleep(RESCAN_DELAY.min(remaining()));
    }
    // Waiting sequentially is enough: when the first has exited, so have most others.
    for process in pidfds {
        if !pidfd::wait(process, remaining()) {
            return;
        }
    }
}

/// Sends SIGKILL to exactly this process, and returns a pidfd that signals its exit. The identity is checked after the
/// pidfd is opened, so a process that reuses the ID is never hit.
fn send_sigkill(process: &Process) -> Option<OwnedFd> {
    let fd = pidfd::open(process.pid).ok()?;
    if !process.still_alive() {
        return None;
    }
    // A process that cannot be signaled is reported as a survivor.
    let _ = pidfd::signal(&fd, Signal::SIGKILL);
    Some(fd)
}

/// Formats process IDs for a message.
pub(crate) fn pid_list(pids: &[i32]) -> String {
    pids.iter().map(i32::to_string).collect::<Vec<_>>().join(", ")
}
