//! Runs the PostgreSQL programs that the checks use, as the server would run them, and with a timeout. This blocks.

use crate::Instance;
use agent_core::readiness::Problem;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(8);
const PROGRAM_POLL: Duration = Duration::from_millis(5);

/// Why a program has produced no result.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotRun {
    #[error("could not start a PostgreSQL program: {0}")]
    Spawn(std::io::Error),
    #[error("could not wait for a PostgreSQL program: {0}")]
    Wait(#[from] std::io::Error),
    #[error("a PostgreSQL program did not finish in time")]
    TimedOut,
}

impl From<NotRun> for Problem {
    fn from(error: NotRun) -> Problem {
        Problem::unknown(error.to_string())
    }
}

/// Returns a command that runs a PostgreSQL program with the account and the environment of the server.
pub(super) fn server_command(instance: &Instance, program: &str) -> Command {
    let account = instance.account();
    let mut command = account.command(&instance.binaries().program(program), |_| {});
    command.envs(account.environment.variables());
    command
}

/// Runs a program with untranslated messages, and kills it if it takes too long.
pub(super) fn run_program(command: &mut Command) -> Result<Output, NotRun> {
    command
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(NotRun::Spawn)?;
    let begun = Instant::now();
    while child.try_wait()?.is_none() {
        if begun.elapsed() >= PROGRAM_TIMEOUT {
            child.kill()?;
            child.wait()?;
            return Err(NotRun::TimedOut);
        }
        std::thread::sleep(PROGRAM_POLL);
    }
    Ok(child.wait_with_output()?)
}
