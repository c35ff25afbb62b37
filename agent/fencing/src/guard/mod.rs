//! The guard: a separate process that kills the PostgreSQL server when the primary's lease (its time-limited permission
//! to accept writes) expires, whatever the state of the agent.
//!
//! It holds one deadline, which the agent's lease thread extends with each renewal. A node relies on its lease only up
//! to the deadline that the guard has confirmed. The server is therefore killed in time even if the agent is dead,
//! stopped, swapped out or hung. The guard outlives the agent, so that the agent can be upgraded while the lease runs.
//!
//! Invariant: from receiving a deadline until it has killed the server, the guard accesses no disk and waits for no
//! other process.

mod log;
mod process;
mod supervisor;
mod wire;

pub use process::{Freezer, GuardError, GuardHooks, run};
pub use supervisor::{Guard, GuardProgram, receive, retire, send};
pub use wire::{FRAME_LEN, Frame};

use socket2::{Domain, SockAddr, Socket, Type};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The file in the state directory with the last epoch whose server the guard has killed.
const KILL_RECORD: &str = "guard.killed";

/// Returns whether the guard has recorded that it killed the server of `epoch`.
#[must_use]
pub fn has_killed(state_dir: &Path, epoch: agent_core::ids::Epoch) -> bool {
    std::fs::read_to_string(state_dir.join(KILL_RECORD)).is_ok_and(|text| text == epoch.0.to_string())
}

/// The path of the guard's socket in a state directory. It goes through an open descriptor, because a socket address is
/// limited to 108 bytes and the directory's path may be longer.
struct SocketPath {
    dir: File,
}

impl SocketPath {
    fn open(state_dir: &Path) -> io::Result<SocketPath> {
        Ok(SocketPath {
            dir: File::open(state_dir)?,
        })
    }

    fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}/guard.sock", self.dir.as_raw_fd()))
    }

    fn address(&self) -> io::Result<SockAddr> {
        SockAddr::unix(self.path())
    }
}

/// Listens on the guard's socket. The caller is the only guard, so an existing socket belongs to a dead one.
fn listen(path: &SocketPath) -> io::Result<Socket> {
    match std::fs::remove_file(path.path()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    socket.bind(&path.address()?)?;
    std::fs::set_permissions(path.path(), std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
    socket.listen(4)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Connects to the guard of a state directory.
fn connect(path: &SocketPath) -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    // Set this before connecting, because a stopped guard accepts no connections.
    socket.set_nonblocking(true)?;
    socket.connect(&path.address()?)?;
    Ok(socket)
}
