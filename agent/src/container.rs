//! The init process of a container. Like systemd, it restarts the agent, reaps orphans, and notifies the agent of a
//! host shutdown. It also prepares the volume, and copies PostgreSQL's log to the container's output.

mod permissions;
mod server_log;

use agent_config::{ConfigError, NodeConfig};
use agent_consensus::{CloneError, TooOld};
use agent_ports::service_manager::SUPERVISED;
use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

/// Asks the agent to switch over and to stop the server before it exits.
pub const SHUTDOWN: Signal = Signal::SIGUSR2;
const RESTART_AFTER: Duration = Duration::from_millis(100);
/// An agent that exits with an error within this time has failed to start.
const START_PERIOD: Duration = Duration::from_secs(5);
/// After this many failed starts in a row the container exits, so that its engine shows the failure.
const MAX_FAILED_STARTS: u32 = 5;

/// Runs the agent until the container stops or a restart cannot help. Returns the agent's exit code.
///
/// `is_valid` checks the configuration first, and prints any errors.
pub fn supervise(config: &NodeConfig, is_valid: impl FnOnce() -> bool) -> io::Result<u8> {
    nix::sys::prctl::set_child_subreaper(true)?;
    let signals = SigSet::from_iter([
        Signal::SIGCHLD,
        Signal::SIGALRM,
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGHUP,
    ]);
    // Process 1 would discard these signals until they are blocked. Threads inherit the mask.
    signals.thread_block()?;
    let data_dir = config.postgres.as_ref().map(|it| it.data_dir.as_path());
    for directory in permissions::private_directories(&config.node.state_dir, data_dir) {
        let path = directory.display();
        match permissions::restrict(&directory) {
            Ok(true) => tracing::info!("removed group access from directory \"{path}\""),
            Ok(false) => {}
            Err(error) => tracing::warn!("could not remove group access from directory \"{path}\": {error}"),
        }
    }
    if !is_valid() {
        return Ok(ConfigError::EXIT_CODE);
    }
    // The check has registered the server's account. Root must not follow that account's links with its own rights.
    let data_dir = data_dir.filter(|_| os_account::uid() != 0);
    let _server_log = data_dir.map(server_log::Forwarder::start).transpose()?;
    restart_until_stopped(&signals)
}

/// Starts the agent, forwards the blocked `signals` to it, and restarts it when it exits.
fn restart_until_stopped(signals: &SigSet) -> io::Result<u8> {
    let mut agent = start()?;
    let (mut started, mut failed_starts) = (Instant::now(), 0);
    let mut is_stopping = false;
    loop {
        match signals.wait()? {
            Signal::SIGCHLD => {}
            // Ignore a failure, because the agent may have just exited.
            Signal::SIGHUP => drop(kill(agent, Signal::SIGHUP)),
            _ => {
                is_stopping = true;
                let _ = kill(agent, SHUTDOWN);
                // An agent that is restarting misses the request, so it is repeated.
                nix::unistd::alarm::set(1);
            }
        }
        loop {
            // Reap every child that has exited. Only the agent's own exit matters.
            let code = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) if pid == agent => u8::try_from(code).unwrap_or(1),
                // The agent had not installed its handler yet, so its server is still running.
                Ok(WaitStatus::Signaled(pid, SHUTDOWN, _))
                    if pid == agent && failed_starts < MAX_FAILED_STARTS =>
                {
                    (agent, failed_starts) = (start()?, failed_starts + 1);
                    continue;
                }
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
            let has_failed = code != 0 && started.elapsed() < START_PERIOD;
            failed_starts = if has_failed { failed_starts + 1 } else { 0 };
            if failed_starts == MAX_FAILED_STARTS {
                tracing::error!("stopping the container: the agent failed to start {failed_starts} times");
                return Ok(code);
            }
            std::thread::sleep(RESTART_AFTER);
            (agent, started) = (start()?, Instant::now());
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
