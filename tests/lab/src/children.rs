//! Child processes that cannot outlive the run that made them.

use std::ffi::OsStr;
use std::process::{Child, Command};
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::thread;

use anyhow::{Context, Result, anyhow};

/// Whether a child dies with this process, however this process ends (SIGKILL included), or lives on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lifetime {
    /// The kernel kills the child when this process ends.
    WithUs,
    /// The child lives on: for `make demo KEEP=1`.
    Own,
}

/// A command for `program`, to be completed by the caller and started with [`spawn`].
///
/// It runs in its own session, like a service, so it gets no signals from the terminal. This also matters under load:
/// with autogroup scheduling a session shares one CPU weight, and the agents' raised priority would starve the test.
pub fn command(program: impl AsRef<OsStr>, lifetime: Lifetime) -> Command {
    // `setsid` and `setpriv` replace themselves with the program, so no unsafe `pre_exec` is needed.
    let mut command = Command::new("setsid");
    if matches!(lifetime, Lifetime::WithUs) {
        command.args(["setpriv", "--pdeathsig", "KILL", "--"]);
    }
    command.arg(program);
    command
}

/// Starts a command made by [`command`].
///
/// # Errors
/// The program cannot be started; the error names it.
pub fn spawn(command: Command) -> Result<Child> {
    let name = format!("{command:?}");
    let (answer, result) = channel();
    spawner()
        .send((command, answer))
        .map_err(|_| anyhow!("the lab's spawner thread died"))?;
    result
        .recv()
        .context("the lab's spawner thread died")?
        .with_context(|| format!("cannot start {name}; scripts/install-deps installs what the lab needs"))
}

type Job = (Command, Sender<std::io::Result<Child>>);

/// "Dies with its parent" means in Linux: with the *thread* that made it. Test threads and runtime workers come and
/// go, so one thread that lives as long as the process makes all children.
fn spawner() -> &'static Sender<Job> {
    static SPAWNER: OnceLock<Sender<Job>> = OnceLock::new();
    SPAWNER.get_or_init(|| {
        let (jobs, inbox) = channel::<Job>();
        thread::spawn(move || {
            for (mut command, answer) in inbox {
                // Nobody waits for the answer any more only if the caller's thread panicked: nothing to tell then.
                let _ = answer.send(command.spawn());
            }
        });
        jobs
    })
}
