//! Spawns child processes that cannot outlive the test process.

use std::ffi::OsStr;
use std::process::{Child, Command};
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::thread;

use anyhow::{Context, Result, anyhow};

/// Whether a child dies when this process exits for any reason, including `SIGKILL`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lifetime {
    /// The kernel kills the child when this process exits.
    DiesWithParent,
    /// The child keeps running. Used by `make demo KEEP=1`.
    Detached,
}

/// Returns a command for `program`, which the caller completes and starts with [`spawn`].
///
/// The program runs in its own session, like a service, so it gets no signals from the terminal. This also matters
/// under load: with autogroup scheduling a session shares one CPU weight, and the agents' raised priority would starve
/// the test.
pub fn command(program: impl AsRef<OsStr>, lifetime: Lifetime) -> Command {
    // `setsid` and `setpriv` replace themselves with the program, so no unsafe `pre_exec` is needed.
    let mut command = Command::new("setsid");
    if matches!(lifetime, Lifetime::DiesWithParent) {
        command.args(["setpriv", "--pdeathsig", "KILL", "--"]);
    }
    command.arg(program);
    command
}

/// Starts a command created by [`command`].
pub fn spawn(command: Command) -> Result<Child> {
    let name = format!("{command:?}");
    let (reply, result) = channel();
    spawner()
        .send((command, reply))
        .map_err(|_| anyhow!("the lab's spawner thread died"))?;
    result
        .recv()
        .context("the lab's spawner thread died")?
        .with_context(|| format!("cannot start {name}; scripts/install-deps installs what the lab needs"))
}

type SpawnRequest = (Command, Sender<std::io::Result<Child>>);

/// Returns the channel to the thread that spawns all children.
///
/// Linux sends the parent-death signal when the spawning *thread* exits. Test threads and runtime workers are
/// short-lived, so a dedicated thread that lasts as long as the process is used.
fn spawner() -> &'static Sender<SpawnRequest> {
    static SPAWNER: OnceLock<Sender<SpawnRequest>> = OnceLock::new();
    SPAWNER.get_or_init(|| {
        let (jobs, inbox) = channel::<SpawnRequest>();
        thread::spawn(move || {
            for (mut command, reply) in inbox {
                // The receiver is gone only if the caller panicked.
                let _ = reply.send(command.spawn());
            }
        });
        jobs
    })
}
