//! The main loop of the guard, a separate process that kills the PostgreSQL server when the primary's lease (its
//! time-limited permission to accept writes) expires.
//!
//! One thread waits for the deadline and for messages (frames) from the agent. Each deadline belongs to an epoch, one
//! primary's numbered tenure. `GuardState` decides what is due, and this module performs it:
//!
//! | State    | Entered when                                          | At the deadline         |
//! |----------|-------------------------------------------------------|-------------------------|
//! | unarmed  | the guard starts, or the server has stopped           | there is none           |
//! | armed    | the agent sends a deadline (`Arm`)                    | kill the server         |
//! | deferred | the agent also sends a later time to kill (`Defer`)   | freeze the server       |
//!
//! A frozen server is thawed if the lease is renewed in time, and killed otherwise. See "The guard" in
//! `docs/safety.md`.

use super::log::Log;
use super::wire::{FRAME_LEN, Frame};
use super::{KILL_RECORD, SocketPath, listen};
use crate::Kill;
use agent_core::ids::Epoch;
use agent_core::lease::GuardState;
use agent_core::time::ClockReading;
use agent_ports::hardening;
use nix::fcntl::{Flock, FlockArg};
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;
use socket2::Socket;
use std::fs::OpenOptions;
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tracing::Level;

/// An unarmed guard exits after this long without a connected agent. The next agent starts another.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait while armed, so that a deadline that passed during a system suspend is noticed soon after it.
const MAX_ARMED_WAIT: Duration = Duration::from_millis(50);
/// The time limit of one attempt to kill the server, after which the sockets are polled again.
const KILL_TIMEOUT: Duration = Duration::from_millis(100);
/// The delay after a failed attempt. It doubles with each further failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The configuration and callbacks that the guard needs.
pub struct GuardHooks {
    /// The directory of the guard's socket and lock.
    pub state_dir: PathBuf,
    /// Reads both lease clocks.
    pub now: fn() -> ClockReading,
    /// Locates the server's processes again, and returns their number. It is called before arming for a new epoch, so
    /// that a kill needs no disk access.
    pub locate_server: Box<dyn Fn() -> usize>,
    /// Kills the server's processes.
    pub kill: Kill,
    pub freezer: Box<dyn Freezer>,
}

/// Suspends the server's processes, without touching a disk.
pub trait Freezer {
    /// Returns whether freezing can be expected to work.
    fn is_available(&self) -> bool;
    /// Freezes the server. After `Ok`, none of its processes runs any user-space code.
    ///
    /// # Errors
    /// Fails if that cannot be guaranteed.
    fn freeze(&self) -> std::io::Result<()>;
    fn thaw(&self);
}

/// The reason why a guard could not start.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    #[error("another guard is already running for \"{}\"", .0.display())]
    AlreadyRunning(PathBuf),
    #[error("could not {action} \"{}\": {source}; check the permissions and free space of node.state_dir", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
}

/// Guards the server until no agent needs it anymore.
///
/// # Errors
/// Fails if another guard is already running, or the socket cannot be created.
pub fn run(hooks: &GuardHooks) -> Result<(), GuardError> {
    // Set the name that `ps` and `top` show, which would otherwise be `exe`. A failure is harmless.
    let _ = nix::sys::prctl::set_name(c"pgctl-guard");
    let _lock = lock(&hooks.state_dir)?;
    let listener = SocketPath::open(&hooks.state_dir)
        .and_then(|path| listen(&path))
        .map_err(|source| GuardError::Io {
            action: "listen on a socket in",
            path: hooks.state_dir.clone(),
            source,
        })?;
    // Leave the working directory, so that the guard neither prevents an unmount nor is mistaken for a server process.
    let _ = std::env::set_current_dir("/");
    hardening::protect_process();
    let log = Log::start(hooks.state_dir.join(KILL_RECORD));
    hardening::set_realtime_priority();
    // A dry run loads the fencing code into memory, where it stays locked.
    let found = (hooks.locate_server)();
    log.write(
        Level::INFO,
        format!("guard is ready; {found} server processes are running"),
    );
    let mut guard = Guard {
        hooks,
        guard_state: GuardState::default(),
        listener,
        agents: Vec::new(),
        idle_since: Some(Instant::now()),
        failed_kill: None,
        log,
    };
    while guard.run_once().is_continue() {}
    guard
        .log
        .write(Level::INFO, "guard is no longer needed and is exiting".to_owned());
    Ok(())
}

/// Takes the file lock that allows only one guard per state directory.
fn lock(state_dir: &Path) -> Result<Flock<std::fs::File>, GuardError> {
    let path = state_dir.join("guard.lock");
    let io = |action| {
        let path = path.clone();
        move |source| GuardError::Io { action, path, source }
    };
    let file = OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(false)
        .open(&path)
        .map_err(io("open"))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(lock),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Err(GuardError::AlreadyRunning(state_dir.to_owned())),
        Err((_, errno)) => Err(io("lock")(errno.into())),
    }
}

struct Guard<'a> {
    hooks: &'a GuardHooks,
    /// The deadlines, and the decisions that follow from them.
    guard_state: GuardState,
    listener: Socket,
    agents: Vec<Socket>,
    /// Since when no agent has been connected and the guard has been unarmed.
    idle_since: Option<Instant>,
    failed_kill: Option<FailedKill>,
    log: Log,
}

/// The last attempt to kill the server, if it has failed.
#[derive(Clone, Copy)]
struct FailedKill {
    at: Instant,
    /// The delay before the next attempt.
    retry_delay: Duration,
}

impl FailedKill {
    fn time_until_retry(self) -> Duration {
        self.retry_delay.saturating_sub(self.at.elapsed())
    }
}

impl Guard<'_> {
    /// Runs one iteration. Breaks if the guard should exit.
    fn run_once(&mut self) -> ControlFlow<()> {
        self.freeze_if_due();
        self.kill_if_due();
        let is_idle = self.agents.is_empty() && self.guard_state.armed().is_none();
        if !is_idle {
            self.idle_since = None;
        } else if self.idle_since.get_or_insert_with(Instant::now).elapsed() >= IDLE_TIMEOUT {
            return ControlFlow::Break(());
        }
        self.serve_agents(self.time_until_work())
    }

    /// Kills the server if its time has come, unless a failed attempt is still waiting for its retry.
    fn kill_if_due(&mut self) {
        let epoch_to_kill = self.guard_state.kill_due((self.hooks.now)());
        let is_waiting_to_retry = self
            .failed_kill
            .is_some_and(|failed| !failed.time_until_retry().is_zero());
        if let Some(epoch) = epoch_to_kill
            && !is_waiting_to_retry
        {
            self.kill_server(epoch);
        }
    }

    /// Returns the time until the next deadline, or the next retry of a failed kill.
    fn time_until_work(&self) -> Duration {
        let Some(remaining) = self.guard_state.time_until_action((self.hooks.now)()) else {
            return IDLE_TIMEOUT;
        };
        match self.failed_kill {
            Some(failed) => failed.time_until_retry(),
            None => remaining.min(MAX_ARMED_WAIT),
        }
    }

    /// Waits for at most `wait` for connections and frames, and handles them. Breaks if an agent has asked the guard to
    /// exit.
    fn serve_agents(&mut self, wait: Duration) -> ControlFlow<()> {
        let readable = wait_until_readable(&self.listener, &self.agents, wait);
        if readable.listener
            && let Ok((agent, _)) = self.listener.accept()
            && agent.set_nonblocking(true).is_ok()
        {
            self.agents.push(agent);
        }
        let mut flow = ControlFlow::Continue(());
        let mut connected = Vec::new();
        for (index, agent) in std::mem::take(&mut self.agents).into_iter().enumerate() {
            if !readable.agents.contains(&index) {
                connected.push(agent);
                continue;
            }
            match self.handle_frames(&agent) {
                ReadOutcome::Drained => connected.push(agent),
                ReadOutcome::Retire => flow = ControlFlow::Break(()),
                ReadOutcome::Closed => {}
            }
        }
        self.agents = connected;
        flow
    }

    /// Reads and answers all pending frames of one agent.
    fn handle_frames(&mut self, agent: &Socket) -> ReadOutcome {
        loop {
            let mut bytes = [0; FRAME_LEN];
            let length = match receive(agent, &mut bytes) {
                Ok(0) => return ReadOutcome::Closed,
                Ok(length) => length,
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return ReadOutcome::Drained,
                Err(_) => return ReadOutcome::Closed,
            };
            let Some(frame) = Frame::decode(&bytes[..length]) else {
                // An agent of another version gets no reply, and then starts its own guard.
                return ReadOutcome::Closed;
            };
            // The agent asks this guard to exit.
            if frame == Frame::Retire {
                return ReadOutcome::Retire;
            }
            let reply = self.handle_frame(frame);
            // An agent that is not reading notices the missing reply by its own timeout.
            let _ = agent.send(&reply.encode());
        }
    }

    /// Acts on one frame, and returns the reply.
    fn handle_frame(&mut self, frame: Frame) -> Frame {
        // Before arming for a new epoch, locate the server's processes again.
        if let Frame::Arm { epoch, .. } = frame
            && self
                .guard_state
                .armed()
                .is_none_or(|(armed_epoch, _)| armed_epoch != epoch)
        {
            (self.hooks.locate_server)();
        }
        let now = (self.hooks.now)();
        match frame {
            Frame::Arm { epoch, until } => self.arm(epoch, until, now),
            Frame::Defer { epoch, kill_at } => self.defer(epoch, kill_at, now),
            Frame::Disarm { epoch } => self.disarm(epoch),
            // A ping and any other frame change nothing, and only get a reply.
            _ => {}
        }
        self.freeze_if_due();
        // Confirm a deferral that is in effect. Answer everything else with the current status.
        match (frame, self.guard_state.armed()) {
            (Frame::Defer { .. }, Some((epoch, _))) if self.guard_state.is_deferred(now) => Frame::Deferred {
                epoch,
                is_frozen: self.guard_state.is_frozen(),
            },
            _ => self.status_frame(),
        }
    }

    /// Sets the deadline, and thaws the server if that allows it to run.
    fn arm(&mut self, epoch: Epoch, until: ClockReading, now: ClockReading) {
        let was_frozen = self.guard_state.is_frozen();
        let may_thaw = self.guard_state.arm(epoch, until, now);
        if may_thaw {
            self.hooks.freezer.thaw();
            if was_frozen {
                self.log.write(
                    Level::INFO,
                    format!("lease of epoch {epoch} was renewed: resumed the server"),
                );
            }
        }
    }

    /// Defers the kill until `kill_at`, which requires a working freezer. A `kill_at` that either lease clock has
    /// reached only cancels a deferral, and needs no freezer.
    fn defer(&mut self, epoch: Epoch, kill_at: ClockReading, now: ClockReading) {
        if now.any_reached(kill_at) || self.hooks.freezer.is_available() {
            self.guard_state.defer(epoch, kill_at, now);
        }
    }

    /// Records the agent's report that the server of `epoch` has stopped.
    fn disarm(&mut self, epoch: Epoch) {
        self.failed_kill = None;
        let was_frozen = self.guard_state.is_frozen();
        self.guard_state.record_stop(epoch);
        // The remaining processes of a server that was shut down serve no clients, and may finish.
        if was_frozen && !self.guard_state.is_frozen() {
            self.hooks.freezer.thaw();
        }
    }

    /// Freezes the server if its lease has expired and the kill is deferred, and notifies the agents.
    fn freeze_if_due(&mut self) {
        if !self.guard_state.must_freeze((self.hooks.now)()) {
            return;
        }
        let freeze_result = self.hooks.freezer.freeze();
        self.guard_state.record_freeze(freeze_result.is_ok());
        let line = match freeze_result {
            Ok(()) => {
                if let Some((epoch, _)) = self.guard_state.armed() {
                    self.notify_agents(Frame::Deferred {
                        epoch,
                        is_frozen: true,
                    });
                }
                "lease expired: suspended the server".to_owned()
            }
            Err(why) => format!("lease expired, and the server could not be suspended: {why}"),
        };
        self.log.write(Level::WARN, line);
    }

    /// Sends `frame` to every connected agent that can receive it now.
    fn notify_agents(&self, frame: Frame) {
        for agent in &self.agents {
            let _ = agent.send(&frame.encode());
        }
    }

    /// Returns the guard's status: the epoch and deadline while it is armed, and otherwise the last epoch whose server
    /// is known to have stopped (`fenced`).
    fn status_frame(&self) -> Frame {
        match self.guard_state.armed() {
            Some((epoch, until)) => Frame::Armed { epoch, until },
            None => Frame::Idle {
                fenced: self.guard_state.fenced(),
            },
        }
    }

    /// Kills the server. If a process survives, a later iteration retries.
    fn kill_server(&mut self, epoch: Epoch) {
        let begun = Instant::now();
        match (self.hooks.kill)(KILL_TIMEOUT) {
            Ok(outcome) => {
                self.failed_kill = None;
                self.guard_state.record_stop(epoch);
                self.notify_agents(self.status_frame());
                let took = begun.elapsed();
                let level = if outcome.processes == 0 {
                    Level::INFO
                } else {
                    Level::WARN
                };
                self.log.write(
                    level,
                    format!(
                        "lease of epoch {epoch} expired: killed {} processes of the server in {took:.1?}",
                        outcome.processes
                    ),
                );
                if outcome.processes > 0 {
                    self.log.record_kill(epoch);
                }
            }
            Err(why) => {
                let delay = self
                    .failed_kill
                    .map_or(MIN_RETRY_DELAY, |failed| failed.retry_delay * 2);
                self.failed_kill = Some(FailedKill {
                    at: Instant::now(),
                    retry_delay: delay.min(MAX_RETRY_DELAY),
                });
                self.log.write(
                    Level::WARN,
                    format!("could not fence the server after the lease of epoch {epoch} expired: {why}"),
                );
            }
        }
    }
}

enum ReadOutcome {
    /// All pending frames were handled, and the connection stays open.
    Drained,
    /// The agent asked the guard to exit.
    Retire,
    /// The connection was closed or failed, or a frame could not be decoded.
    Closed,
}

fn receive(agent: &Socket, bytes: &mut [u8; FRAME_LEN]) -> std::io::Result<usize> {
    let mut reader = agent;
    std::io::Read::read(&mut reader, bytes)
}

/// The sockets that have input or were closed.
#[derive(Default)]
struct Readable {
    listener: bool,
    /// Positions in the list of agents.
    agents: Vec<usize>,
}

/// Waits for at most `wait` until a socket is readable.
fn wait_until_readable(listener: &Socket, agents: &[Socket], wait: Duration) -> Readable {
    let mut polled: Vec<PollFd<'_>> = std::iter::once(listener)
        .chain(agents)
        .map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN))
        .collect();
    if ppoll(&mut polled, Some(TimeSpec::from_duration(wait)), None).is_err() {
        return Readable::default();
    }
    let has_event = |position: usize| {
        polled[position]
            .revents()
            .is_some_and(|events| !events.is_empty())
    };
    // The listener comes first in `polled`.
    Readable {
        listener: has_event(0),
        agents: (0..agents.len()).filter(|index| has_event(index + 1)).collect(),
    }
}
