//! Monitors the running postmaster, and records how it exits.
//!
//! `spawn` starts a postmaster, and `adopt` finds one that is already running. Both pass it to
//! `ServerProcess::monitor`. Processes are tracked through pidfds, which cannot be confused with a later process that
//! reuses the ID.
//!
//! An exit is *unexpected* unless the agent has requested a shutdown. It is also a *crash* if it comes soon after this
//! agent started the server, and the agent did not kill it.

mod adopt;
mod spawn;

pub(crate) use adopt::{EarlierServers, recorded_postmaster};
pub(crate) use spawn::set_oom_score;

use crate::PgError;
use crate::processes::cgroup::Cgroup;
use crate::processes::kill_target::KillTarget;
use crate::processes::pidfd;
use crate::processes::proc_table::Process;
use nix::sys::signal::Signal;
use nix::sys::wait::WaitStatus;
use parking_lot::Mutex;
use pg_formats::PostmasterExit;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// An unexpected exit before this uptime counts as a crash.
const MIN_UPTIME: Duration = Duration::from_secs(30);

/// Tracks the running postmaster, if any.
pub struct ServerProcess {
    /// What the agent needs to find and kill this server's processes: its postmaster and its control groups.
    target: Arc<KillTarget>,
    /// Publishes the postmaster's process ID, or `None` while no server runs.
    sender: watch::Sender<Option<i32>>,
    current: Mutex<Option<Arc<Postmaster>>>,
    last_unexpected_exit: Mutex<Option<String>>,
    last_exit: Mutex<PostmasterExit>,
    /// How often a server exited unexpectedly soon after its start.
    crashes: AtomicU64,
}

/// A handle to a postmaster that cannot be confused with another process.
pub struct Postmaster {
    pub pid: i32,
    fd: OwnedFd,
    /// Whether a shutdown was requested.
    stopping: AtomicBool,
    /// When the agent started it. `None` if it was adopted.
    started: Option<Instant>,
}

impl Postmaster {
    pub fn signal(&self, signal: Signal) -> Result<(), PgError> {
        pidfd::signal(&self.fd, signal).map_err(|source| PgError::Process {
            action: format!("send {signal} to the server"),
            source,
        })
    }

    /// Returns whether this agent started the server, and therefore as a standby.
    pub fn is_own_child(&self) -> bool {
        self.started.is_some()
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::SeqCst);
    }
}

impl ServerProcess {
    pub(crate) fn new(target: Arc<KillTarget>) -> ServerProcess {
        let (sender, _) = watch::channel(None);
        ServerProcess {
            target,
            sender,
            current: Mutex::default(),
            last_unexpected_exit: Mutex::default(),
            last_exit: Mutex::new(PostmasterExit::Unknown),
            crashes: AtomicU64::new(0),
        }
    }

    pub fn subscribe(&self) -> watch::Receiver<Option<i32>> {
        self.sender.subscribe()
    }

    pub fn current(&self) -> Option<Arc<Postmaster>> {
        self.current.lock().clone()
    }

    pub fn pid(&self) -> Option<i32> {
        self.current().map(|postmaster| postmaster.pid)
    }

    pub(crate) fn postmaster_process(&self) -> Option<Process> {
        self.pid().and_then(Process::read)
    }

    /// The postmaster's children.
    pub(crate) fn children(&self) -> Vec<Process> {
        self.postmaster_process()
            .map(|process| process.children())
            .unwrap_or_default()
    }

    /// Signals those of `pids` that are children of the postmaster.
    pub(crate) fn signal_children(&self, pids: &[i32], signal: Signal) {
        let processes = pids.iter().filter_map(|pid| Process::read(*pid));
        for child in processes.filter(|process| Some(process.parent) == self.pid()) {
            child.signal(signal);
        }
    }

    /// Describes how the last server exited, if that was unexpected.
    pub fn last_unexpected_exit(&self) -> Option<String> {
        self.last_unexpected_exit.lock().clone()
    }

    /// Returns how the last postmaster ended. One that is still running counts as stopped by the agent.
    pub(crate) fn last_exit(&self) -> PostmasterExit {
        *self.last_exit.lock()
    }

    /// Returns how often a server exited unexpectedly soon after its start.
    pub fn crashes(&self) -> u64 {
        self.crashes.load(Ordering::SeqCst)
    }

    /// Starts monitoring `pid`, if `is_same_process` confirms that it is still the expected process. Returns false
    /// otherwise. `started` is when this agent started the server, or `None` if it is adopted.
    fn monitor(
        self: &Arc<Self>,
        pid: i32,
        started: Option<Instant>,
        is_same_process: impl FnOnce() -> bool,
    ) -> std::io::Result<bool> {
        let fd = match pidfd::open(pid) {
            Ok(fd) => fd,
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Ok(false),
            Err(error) => return Err(error),
        };
        // Check only after opening the pidfd, which pins the process's identity.
        if !is_same_process() {
            return Ok(false);
        }
        let exit_watch = pidfd::watch(fd.try_clone()?)?;
        let postmaster = Arc::new(Postmaster {
            pid,
            fd,
            stopping: AtomicBool::new(false),
            started,
        });
        *self.current.lock() = Some(Arc::clone(&postmaster));
        *self.last_unexpected_exit.lock() = None;
        *self.last_exit.lock() = PostmasterExit::StoppedByAgent;
        self.target.set_postmaster(Some(pid));
        self.sender.send_replace(Some(pid));
        let process = Arc::clone(self);
        tokio::spawn(async move {
            if exit_watch.readable().await.is_ok() {
                process.on_exit(&postmaster);
            }
        });
        Ok(true)
    }

    /// Records an unexpected exit, and notifies the subscribers that no server is running.
    fn on_exit(&self, postmaster: &Postmaster) {
        let status = pidfd::reap(&postmaster.fd);
        if !postmaster.is_stopping() {
            self.record_unexpected_exit(postmaster, status);
        }
        self.target.set_postmaster(None);
        self.target.groups().iter().for_each(Cgroup::remove_if_empty);
        *self.current.lock() = None;
        self.sender.send_replace(None);
    }

    /// Records the exit of a postmaster whose shutdown the agent has not requested. The agent may still have killed it.
    fn record_unexpected_exit(&self, postmaster: &Postmaster, status: Option<WaitStatus>) {
        if !self.target.was_killed(postmaster.pid) {
            *self.last_exit.lock() = match status {
                Some(WaitStatus::Exited(_, code)) => PostmasterExit::Exited(code),
                Some(WaitStatus::Signaled(_, signal, _)) => PostmasterExit::Signaled(signal as i32),
                _ => PostmasterExit::Unknown,
            };
        }
        *self.last_unexpected_exit.lock() = Some(describe_exit(status));
        // The exit counts as a crash only if it came soon after this agent started the server, and the agent did not
        // kill it.
        let ran_long_enough = postmaster
            .started
            .is_none_or(|started| started.elapsed() > MIN_UPTIME);
        if !ran_long_enough && !self.target.was_killed(postmaster.pid) {
            self.crashes.fetch_add(1, Ordering::SeqCst);
        }
    }
}

fn describe_exit(status: Option<WaitStatus>) -> String {
    match status {
        Some(WaitStatus::Exited(_, 0)) => "another program has shut the server down".to_owned(),
        Some(WaitStatus::Exited(_, code)) => {
            format!("the server exited unexpectedly with exit status {code}")
        }
        Some(WaitStatus::Signaled(_, signal, _)) => format!("the server was terminated by {signal}"),
        _ => "the server has stopped, but not at the agent's request".to_owned(),
    }
}
