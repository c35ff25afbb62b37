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
use std::ops::ControlFlow;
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
/// The exit codes for an invalid configuration, an agent that is too old for its cluster, and a second agent with this
/// node's identity. A restart cannot fix them.
const PERMANENT_FAILURES: [u8; 3] = [ConfigError::EXIT_CODE, TooOld::EXIT_CODE, CloneError::EXIT_CODE];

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
    let mut supervisor = Supervisor {
        start,
        agent: start()?,
        started: Instant::now(),
        failed_starts: 0,
        is_stopping: false,
    };
    loop {
        supervisor.forward(signals.wait()?);
        while let Some(exit) = reap_children(supervisor.agent)? {
            if let ControlFlow::Break(code) = supervisor.restart_after(exit)? {
                return Ok(code);
            }
        }
    }
}

/// How the agent's process has ended.
enum AgentExit {
    Code(u8),
    /// [`SHUTDOWN`] killed the agent before it had installed its handler, so its server is still running.
    MissedShutdown,
}

impl AgentExit {
    /// Returns `None` unless `status` is an exit of `agent`.
    fn of(agent: Pid, status: WaitStatus) -> Option<AgentExit> {
        match status {
            WaitStatus::Exited(pid, code) if pid == agent => {
                Some(AgentExit::Code(u8::try_from(code).unwrap_or(1)))
            }
            WaitStatus::Signaled(pid, SHUTDOWN, _) if pid == agent => Some(AgentExit::MissedShutdown),
            WaitStatus::Signaled(pid, ..) if pid == agent => Some(AgentExit::Code(1)),
            _ => None,
        }
    }
}

/// Reaps the children that have exited. Returns early with the exit of `agent`, which is the only one that matters.
fn reap_children(agent: Pid) -> io::Result<Option<AgentExit>> {
    loop {
        let status = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return Ok(None),
            Ok(status) => status,
            Err(error) => return Err(error.into()),
        };
        if let Some(exit) = AgentExit::of(agent, status) {
            return Ok(Some(exit));
        }
    }
}

/// The running agent, and what is needed to decide on its next restart.
struct Supervisor {
    /// Starts another agent.
    start: fn() -> io::Result<Pid>,
    agent: Pid,
    started: Instant,
    /// The number of consecutive failed starts.
    failed_starts: u32,
    /// The container has been asked to stop.
    is_stopping: bool,
}

impl Supervisor {
    fn forward(&mut self, signal: Signal) {
        match signal {
            Signal::SIGCHLD => {}
            // Ignore a failure, because the agent may have just exited.
            Signal::SIGHUP => drop(kill(self.agent, Signal::SIGHUP)),
            _ => {
                self.is_stopping = true;
                let _ = kill(self.agent, SHUTDOWN);
                // An agent that is restarting misses the request, so it is repeated.
                nix::unistd::alarm::set(1);
            }
        }
    }

    /// Starts the next agent, or breaks with the container's exit code.
    fn restart_after(&mut self, exit: AgentExit) -> io::Result<ControlFlow<u8>> {
        let code = match exit {
            AgentExit::MissedShutdown if self.failed_starts < MAX_FAILED_STARTS => {
                self.agent = (self.start)()?;
                self.failed_starts += 1;
                return Ok(ControlFlow::Continue(()));
            }
            AgentExit::MissedShutdown => 1,
            AgentExit::Code(code) => code,
        };
        if self.is_stopping || PERMANENT_FAILURES.contains(&code) {
            return Ok(ControlFlow::Break(code));
        }
        let has_failed = code != 0 && self.started.elapsed() < START_PERIOD;
        self.failed_starts = if has_failed { self.failed_starts + 1 } else { 0 };
        if self.failed_starts == MAX_FAILED_STARTS {
            tracing::error!("stopping the container: the agent failed to start {MAX_FAILED_STARTS} times");
            return Ok(ControlFlow::Break(code));
        }
        std::thread::sleep(RESTART_AFTER);
        self.agent = (self.start)()?;
        self.started = Instant::now();
        Ok(ControlFlow::Continue(()))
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

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::signal::unix::{SignalKind, signal};

    /// Starts a process that, like a starting agent, has no handler for [`SHUTDOWN`].
    fn start_without_handler() -> io::Result<Pid> {
        let child = Command::new("sleep").arg("60").spawn()?;
        Ok(Pid::from_raw(child.id().cast_signed()))
    }

    fn wait_for_exit(agent: Pid) -> AgentExit {
        let status = waitpid(agent, None).expect("a child process");
        AgentExit::of(agent, status).expect("an exit")
    }

    #[tokio::test]
    async fn a_stop_request_that_a_starting_agent_misses_is_repeated() -> io::Result<()> {
        let mut alarms = signal(SignalKind::alarm())?;
        let first = start_without_handler()?;
        let mut supervisor = Supervisor {
            start: start_without_handler,
            agent: first,
            started: Instant::now(),
            failed_starts: 0,
            is_stopping: false,
        };
        supervisor.forward(Signal::SIGTERM);
        assert_eq!(
            supervisor.restart_after(wait_for_exit(first))?,
            ControlFlow::Continue(())
        );
        assert_ne!(supervisor.agent, first);

        let alarm = tokio::time::timeout(Duration::from_secs(30), alarms.recv()).await;
        supervisor.forward(Signal::SIGALRM);
        assert!(alarm.is_ok(), "no alarm has repeated the request");
        assert!(matches!(
            wait_for_exit(supervisor.agent),
            AgentExit::MissedShutdown
        ));
        // An agent that has handled the request is not started again.
        assert_eq!(
            supervisor.restart_after(AgentExit::Code(0))?,
            ControlFlow::Break(0)
        );
        Ok(())
    }
}
