//! The agent's side of the guard, the separate process that kills the PostgreSQL server when the primary's lease (its
//! time-limited permission to accept writes) expires. A supervisor thread keeps a responsive guard running.

use super::wire::{FRAME_LEN, Frame};
use super::{SocketPath, connect};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use socket2::Socket;
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use units::HumanDuration;

/// How long a guard may take to answer a ping.
const PING_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a new guard may take to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after a guard could not be started.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often a persistent failure to start a guard is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The parameters for starting a guard process.
#[derive(Debug, Clone)]
pub struct GuardProgram {
    /// The directory of the guard's socket.
    pub state_dir: PathBuf,
    /// The arguments after the program's name.
    pub arguments: Vec<OsString>,
}

/// The agent's handle to its guard. It is cheap to clone.
#[derive(Clone)]
pub struct Guard {
    shared: Arc<Shared>,
}

struct Shared {
    connection: Mutex<Connection>,
    changed: Condvar,
}

#[derive(Default)]
struct Connection {
    socket: Option<Arc<Socket>>,
    /// The reason why there is no connection.
    last_error: Option<String>,
}

impl Guard {
    /// Starts the supervisor thread. The guard becomes available shortly afterward.
    pub fn start(program: GuardProgram) -> io::Result<Guard> {
        let guard = Guard {
            shared: Arc::new(Shared {
                connection: Mutex::default(),
                changed: Condvar::new(),
            }),
        };
        let supervisor = GuardSupervisor {
            program,
            shared: guard.shared.clone(),
            child: None,
        };
        std::thread::Builder::new()
            .name("guard keeper".to_owned())
            .spawn(move || supervisor.run())?;
        Ok(guard)
    }

    /// Returns the connection to the guard, if there is one.
    #[must_use]
    pub fn connection(&self) -> Option<Arc<Socket>> {
        self.shared.lock().socket.clone()
    }

    /// Returns the reason why there is no guard, or `None` while there is one.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        let connection = self.shared.lock();
        match connection.socket {
            Some(_) => None,
            None => Some(
                connection
                    .last_error
                    .clone()
                    .unwrap_or_else(|| "guard process is starting".to_owned()),
            ),
        }
    }

    /// Reports that the guard on this connection is gone or unresponsive, so that the supervisor replaces it.
    pub fn report_lost(&self, connection: &Arc<Socket>, why: &str) {
        let mut current = self.shared.lock();
        if current
            .socket
            .as_ref()
            .is_some_and(|socket| Arc::ptr_eq(socket, connection))
        {
            current.socket = None;
            current.last_error = Some(why.to_owned());
            self.shared.changed.notify_one();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Connection> {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends a frame without blocking.
///
/// # Errors
/// Fails if the guard is gone, or has stopped reading and the socket buffer is full.
pub fn send(connection: &Socket, frame: Frame) -> io::Result<()> {
    connection.send(&frame.encode()).map(drop)
}

/// Receives a frame without blocking. Returns `None` if none has arrived.
///
/// # Errors
/// Fails if the guard is gone or uses another protocol version.
pub fn receive(connection: &Socket) -> io::Result<Option<Frame>> {
    let mut bytes = [0; FRAME_LEN];
    let mut reader = connection;
    match io::Read::read(&mut reader, &mut bytes) {
        Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
        Ok(length) => Frame::decode(&bytes[..length])
            .map(Some)
            .ok_or_else(|| io::ErrorKind::InvalidData.into()),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}

struct GuardSupervisor {
    program: GuardProgram,
    shared: Arc<Shared>,
    child: Option<Child>,
}

impl GuardSupervisor {
    fn run(mut self) {
        let mut logged_at: Option<Instant> = None;
        loop {
            match self.connect_or_start() {
                Ok(socket) => {
                    logged_at = None;
                    let mut connection = self.shared.lock();
                    connection.socket = Some(Arc::new(socket));
                    connection.last_error = None;
                    let mut connection = self
                        .shared
                        .changed
                        .wait_while(connection, |connection| connection.socket.is_some())
                        .unwrap_or_else(PoisonError::into_inner);
                    let why = connection.last_error.get_or_insert_default().clone();
                    drop(connection);
                    tracing::warn!(why, "lost contact with the guard process; starting a new one");
                }
                Err(error) => {
                    let why = format!(
                        "could not start the guard process: {error}; this node cannot hold a lease \
                         without it; check the process limit and free space in node.state_dir"
                    );
                    if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                        tracing::error!("{why}");
                        logged_at = Some(Instant::now());
                    }
                    self.shared.lock().last_error = Some(why);
                    std::thread::sleep(RETRY_DELAY);
                }
            }
        }
    }

    /// Connects to the running guard if it responds, and otherwise starts a new one.
    fn connect_or_start(&mut self) -> io::Result<Socket> {
        self.reap();
        let path = SocketPath::open(&self.program.state_dir)?;
        if let Ok(socket) = connect(&path) {
            if responds(&socket) {
                return Ok(socket);
            }
            terminate(&socket);
            self.reap();
        }
        self.child = Some(self.spawn()?);
        let begun = Instant::now();
        loop {
            if let Ok(socket) = connect(&path)
                && responds(&socket)
            {
                return Ok(socket);
            }
            let exited = self
                .child
                .as_mut()
                .and_then(|child| child.try_wait().ok().flatten());
            if let Some(status) = exited {
                return Err(io::Error::other(format!("process exited immediately ({status})")));
            }
            if begun.elapsed() >= START_TIMEOUT {
                return Err(io::Error::other(format!(
                    "process did not respond within {}",
                    HumanDuration(START_TIMEOUT)
                )));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Starts a guard from this process's own executable, even if its file has been replaced. The guard gets its own
    /// session, so that signals to the agent's process group do not reach it.
    #[allow(unsafe_code)]
    fn spawn(&self) -> io::Result<Child> {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pgctl-agent").args(&self.program.arguments);
        command.stdin(Stdio::null());
        // SAFETY: Between fork and exec, the closure makes one system call and does not allocate.
        unsafe {
            command.pre_exec(|| nix::unistd::setsid().map(drop).map_err(io::Error::from));
        }
        command.spawn()
    }

    /// Reaps this agent's guard process if it has exited.
    fn reap(&mut self) {
        if let Some(child) = &mut self.child
            && matches!(child.try_wait(), Ok(Some(_)) | Err(_))
        {
            self.child = None;
        }
    }
}

/// Ends the guard of `state_dir`, if there is one, so that it no longer kills the server. No agent may be running there.
///
/// # Errors
/// Fails if the directory cannot be opened, or the guard does not exit.
pub fn retire(state_dir: &std::path::Path) -> io::Result<()> {
    let (path, begun) = (SocketPath::open(state_dir)?, Instant::now());
    while let Ok(socket) = connect(&path) {
        match begun.elapsed() {
            waited if waited > START_TIMEOUT => return Err(io::ErrorKind::TimedOut.into()),
            waited if waited > PING_TIMEOUT => terminate(&socket),
            // The next round shows whether it has arrived.
            _ => drop(send(&socket, Frame::Retire)),
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Returns whether the guard answers a ping in time.
fn responds(socket: &Socket) -> bool {
    if send(socket, Frame::Ping).is_err() {
        return false;
    }
    let begun = Instant::now();
    while let Some(remaining) = PING_TIMEOUT.checked_sub(begun.elapsed()) {
        let mut fds = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
        let millis = PollTimeout::try_from(remaining.as_millis().max(1)).unwrap_or(PollTimeout::ZERO);
        if poll(&mut fds, millis).is_err() {
            continue;
        }
        match receive(socket) {
            Ok(Some(_)) => return true,
            Ok(None) => {}
            Err(_) => return false,
        }
    }
    false
}

/// Kills the guard at the other end, which is stopped, hung, or of an incompatible version.
fn terminate(socket: &Socket) {
    let _ = send(socket, Frame::Retire);
    // The listening process has kept the socket open since it was bound, so its PID has not been reused.
    let Ok(peer) = nix::sys::socket::getsockopt(socket, nix::sys::socket::sockopt::PeerCredentials) else {
        return;
    };
    // A process outside this PID namespace is reported as 0.
    if peer.pid() > 1 {
        tracing::warn!(
            pid = peer.pid(),
            "guard process is not responding; killing and replacing it"
        );
        let _ = kill(Pid::from_raw(peer.pid()), Signal::SIGKILL);
        // The guard's lock is released when it exits. If this wait is too short, the next attempt retries.
        std::thread::sleep(Duration::from_millis(5));
    }
}
