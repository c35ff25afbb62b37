//! Ending every process of a server, and only of that server.
//!
//! Ending the postmaster alone is no fence: a backend that runs a procedure with COMMIT in it goes on committing
//! after its postmaster is gone, for as long as the procedure lasts.
//!
//! One strike, then sleep: a process that was killed needs a processor to end, and whoever looks for it again and again takes
//! that away from it.

use crate::processes::cgroup::Cgroup;
use crate::processes::pidfd;
use crate::processes::proc_table::Process;
use crate::processes::target::KillTarget;
use agent_core::sabotage::Rule;
use agent_ports::hardening;
use nix::sys::signal::Signal;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How many processes are waited for at a time: each takes a descriptor.
const HELD: usize = 256;
/// The pause before another look where there is nothing to wait for.
const PAUSE: Duration = Duration::from_millis(5);

/// Ends every process of an instance. Synchronous, without tokio and without the disk, for the lease thread.
#[derive(Clone, Debug)]
pub struct TreeKiller {
    pub(super) target: Arc<KillTarget>,
}

/// What [`TreeKiller::kill`] has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KillReport {
    /// The processes that were there, by id.
    pub killed: Vec<i32>,
    /// When the last of them had been sent SIGKILL. None runs code of its own after that, though without a free processor it may
    /// take its time to end.
    pub struck: Duration,
    /// How long it took until the last one was gone.
    pub took: Duration,
}

/// Why there is no proof that the server has ended.
#[derive(Debug, thiserror::Error)]
pub enum KillFailed {
    /// Some processes outlived the deadline, as one in uninterruptible sleep does.
    #[error(
        "processes {} did not exit in time; assume that the server can write until they exit, and check \
         what they are waiting for with \"ps -o pid,stat,wchan -p PID\"", pid_list(.0)
    )]
    Survivors(Vec<i32>),
    /// The kernel did not tell which processes there are.
    #[error(
        "could not read the process table: {0}; check that /proc is mounted and that file descriptors \
         are available"
    )]
    Unseen(std::io::Error),
    /// None was found, and nobody knows what to look for.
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

    /// For the server that the agent of `state_dir` has on `data_dir`.
    #[must_use]
    pub fn of(cluster: &str, node: &str, data_dir: &Path, state_dir: &Path) -> TreeKiller {
        let cgroup = Cgroup::prepare(cluster, node, data_dir);
        TreeKiller::new(Arc::new(KillTarget::new(data_dir, cgroup, state_dir)))
    }

    /// [`TreeKiller::kill`] with a proof: what was ended is a server that is known.
    ///
    /// # Errors
    /// If it is not certain that no server of this node can write.
    pub fn fence(&self, deadline: Duration) -> Result<KillReport, KillFailed> {
        if Rule::WholeTreeIsEnded.is_off() {
            let first = self.target.processes().unwrap_or_default().into_iter().take(1);
            let struck = first.filter(|process| strike(process).is_some());
            return Ok(KillReport {
                killed: struck.map(|process| process.pid).collect(),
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

    /// Whether nothing is left of the server but what never answers a client: so it is when it has noted in its control file
    /// that it is shut down, and its archiver, its walsenders and the postmaster still finish.
    #[must_use]
    pub fn only_finishes(&self) -> bool {
        let left = self.target.processes();
        self.target.is_identified() && left.is_ok_and(|left| !left.iter().any(Process::answers_clients))
    }

    /// Looks up afresh what is to be looked for, and says how many processes a kill would end.
    #[must_use]
    pub fn look_up(&self) -> usize {
        self.target.refresh();
        self.target.processes().map_or(0, |found| found.len())
    }

    /// Sends SIGKILL to every process of the instance, orphans without a postmaster included, until none is left.
    ///
    /// # Errors
    /// [`KillFailed`] says what was still alive after `deadline`.
    pub fn kill(&self, deadline: Duration) -> Result<KillReport, KillFailed> {
        let begun = Instant::now();
        self.target.note_strike();
        let mut killed = self.strike_at_once();
        let mut struck = begun.elapsed();
        let mut in_turn = None;
        loop {
            let found = self.target.processes();
            if found.as_ref().is_ok_and(Vec::is_empty) {
                self.target.groups().iter().for_each(Cgroup::dissolve);
                let took = begun.elapsed();
                return Ok(KillReport { killed, struck, took });
            }
            // The postmaster comes first, so that nothing new is forked from it; what its children forked meanwhile
            // is found by the next look.
            let mut held: Vec<OwnedFd> = Vec::new();
            let before = killed.len();
            for process in found.iter().flatten() {
                held.extend(strike(process).filter(|_| held.len() < HELD));
                if !killed.contains(&process.pid) {
                    killed.push(process.pid);
                }
            }
            if killed.len() > before {
                struck = begun.elapsed();
            }
            in_turn.get_or_insert_with(hardening::take_turns);
            let left = || deadline.saturating_sub(begun.elapsed());
            if held.is_empty() {
                std::thread::sleep(PAUSE.min(left()));
            }
            // One after the other: when the first is gone, most of the others are.
            let _all_gone = held.iter().all(|process| pidfd::wait(process, left()));
            if left().is_zero() {
                let survivors = found.map_err(KillFailed::Unseen)?;
                let survivors: Vec<i32> = survivors
                    .iter()
                    .filter(|process| process.still_alive())
                    .map(|process| process.pid)
                    .collect();
                return Err(KillFailed::Survivors(survivors));
            }
        }
    }

    /// What can be struck without a look at the table: whole control groups, and postmasters.
    fn strike_at_once(&self) -> Vec<i32> {
        let mut struck = Vec::new();
        for group in self.target.groups() {
            let members = group.members();
            if members.as_ref().is_ok_and(Vec::is_empty) {
                continue;
            }
            // Whatever this cannot reach, the look at the table does.
            if group.kill().is_ok() {
                struck.extend(members.unwrap_or_default());
            }
        }
        for postmaster in self.target.postmasters() {
            strike(&postmaster);
            if !struck.contains(&postmaster.pid) {
                struck.push(postmaster.pid);
            }
        }
        struck
    }
}

/// SIGKILL to exactly this process: the descriptor is opened first and the identity checked after, so that a
/// successor under the same id is never hit. The descriptor tells when it has ended.
fn strike(process: &Process) -> Option<OwnedFd> {
    let fd = pidfd::open(process.pid).ok()?;
    if !process.still_alive() {
        return None;
    }
    // A process that may not be signalled shows as a survivor.
    let _ = pidfd::signal(&fd, Signal::SIGKILL);
    Some(fd)
}

/// Formats process IDs for a message.
pub(crate) fn pid_list(pids: &[i32]) -> String {
    pids.iter().map(i32::to_string).collect::<Vec<_>>().join(", ")
}
