//! The init process of a container. Like systemd, it restarts the agent, reaps orphans, and notifies the agent of a
//! host shutdown.

use crate::config::ConfigError;
use agent_consensus::{CloneError, TooOld};
use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

/// The environment variable that `supervise` sets for the agent that it starts.
pub const SUPERVISED: &str = "PGCTL_SUPERVISED";
/// Asks the agent to switch over and to stop the server before it exits.
pub const SHUTDOWN: Signal = Signal::SIGUSR2;
const RESTART_AFTER: Duration = Duration::from_millis(100);

/// Returns whether a supervisor restarts this process when it exits.
#[must_use]
pub fn is_supervised() -> bool {
    std::env::var_os(SUPERVISED).is_some() || std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Runs the agent until the container stops or a restart cannot help. Returns the agent's exit code.
pub fn supervise() -> io::Result<u8> {
    nix::sys::prctl::set_child_subreaper(true)?;
    let signals = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    signals.thread_block()?;
    let mut agent = start()?;
    let mut is_stopping = false;
    loop {
        match signals.wait()? {
            Signal::SIGCHLD => {}
            // Ignore a failure, because the agent may have just exited.
            Signal::SIGHUP => drop(kill(agent, Signal::SIGHUP)),
            _ => {
                is_stopping = true;
                let _ = kill(agent, SHUTDOWN);
            }
        }
        loop {
            // Reap every child that has exited. Only the agent's own exit matters.
            let code = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) if pid == agent => u8::try_from(code).unwrap_or(1),
                Ok(WaitStatus::Signaled(pid, ..)) if pid == agent => 1,
                Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => break,
                other => {
                    other?;
                    continue;
                }
            };
            // These exit codes mean an invalid configuration, an agent that is too old for its cluster, or a second
            // agent with this node's identity. A restart cannot fix them.
            if is_stopping
                || [ConfigError::EXIT_CODE, TooOld::EXIT_CODE, CloneError::EXIT_CODE].contains(&code)
            {
                return Ok(code);
            }
            std::thread::sleep(RESTART_AFTER);
            agent = start()?;
        }
    }
}

/// Starts this executable again as the agent, with the same arguments and no blocked signals.
#[allow(unsafe_code)]
fn start() -> io::Result<Pid> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).env(SUPERVISED, "1");
    // SAFETY: between fork and exec this makes one system call, and allocates nothing.
    unsafe { command.pre_exec(|| Ok(SigSet::empty().thread_set_mask()?)) };
    let child = command.spawn()?;
    Ok(Pid::from_raw(child.id().cast_signed()))
}
