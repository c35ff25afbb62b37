//! Queries systemd, if it manages the machine. Notifications to systemd are in the agent's `notify` module.

use agent_core::units::Span;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::Read;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

/// Exists if and only if systemd manages the machine (sd_booted(3)).
const BOOTED: &str = "/run/systemd/system";
/// A reply normally takes milliseconds. A restarted agent must be back within the lease, so a hung systemd is not
/// waited for.
const ANSWER: Duration = Duration::from_millis(500);

/// Returns whether systemd manages this machine, and therefore its control group tree.
#[must_use]
pub fn is_there() -> bool {
    Path::new(BOOTED).exists()
}

/// Returns whether the machine is shutting down or rebooting. systemd reports this as soon as it has planned the
/// shutdown, before it stops any unit. Blocks, so do not call it on a latency-sensitive thread.
#[must_use]
pub fn stops_the_machine() -> bool {
    // Root can reach systemd without D-Bus, which may already have stopped.
    is_there() && ask(&["is-system-running"]).is_some_and(|said| said == "stopping")
}

/// Returns whether systemd is stopping this process's service, as opposed to restarting it.
#[must_use]
pub fn stops_this_service() -> bool {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let unit = groups.rsplit(['/', '\n']).find(|name| name.ends_with(".service"));
    let jobs = unit
        .filter(|_| is_there())
        .and_then(|unit| ask(&["list-jobs", "--no-legend", unit]));
    jobs.is_some_and(|jobs| jobs.split_whitespace().nth(2) == Some("stop"))
}

/// Returns whether systemd delegates the control groups below `unit` to that unit.
#[must_use]
pub fn delegates_to(unit: &str) -> bool {
    ask(&["show", "--property=Delegate", "--value", unit]).is_some_and(|said| said == "yes")
}

/// Returns the directories that systemd created for this process (`RuntimeDirectory=`).
#[must_use]
pub fn runtime_folders() -> Vec<PathBuf> {
    let listed = std::env::var_os("RUNTIME_DIRECTORY").unwrap_or_default();
    std::env::split_paths(&listed)
        .filter(|path| path.is_absolute())
        .collect()
}

/// Runs `systemctl` and returns its output, or `None` if it does not finish within [`ANSWER`].
fn ask(arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("systemctl");
    command.args(arguments);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command
        .spawn()
        .inspect_err(|error| tracing::warn!(%error, "could not run systemctl"))
        .ok()?;
    let said = child.stdout.take().and_then(|output| read_all(output, ANSWER));
    if said.is_none() {
        tracing::warn!(
            arguments = arguments.join(" "),
            "systemd did not respond within {}",
            Span(ANSWER)
        );
        let _ = child.kill();
    }
    // The child has closed its output or was killed, so it exits soon. Its exit status adds nothing to its output.
    let _ = child.wait();
    said.map(|said| said.trim().to_owned())
}

/// Reads `output` to EOF. Returns `None` on timeout.
fn read_all(mut output: ChildStdout, within: Duration) -> Option<String> {
    let begun = Instant::now();
    let mut text = Vec::new();
    loop {
        let left = within.checked_sub(begun.elapsed())?;
        let millis = PollTimeout::try_from(left.as_millis().max(1)).unwrap_or(PollTimeout::ZERO);
        let mut fds = [PollFd::new(output.as_fd(), PollFlags::POLLIN)];
        if !matches!(poll(&mut fds, millis), Ok(1..)) {
            continue;
        }
        let mut part = [0; 256];
        match output.read(&mut part).ok()? {
            0 => return Some(String::from_utf8_lossy(&text).into_owned()),
            read => text.extend_from_slice(&part[..read]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output_of(script: &str, within: Duration) -> Option<String> {
        let mut child = Command::new("sh")
            .args(["-c", script])
            .stdout(Stdio::piped())
            .spawn()
            .expect("a shell");
        let said = read_all(child.stdout.take().expect("piped"), within);
        child.kill().expect("ours");
        child.wait().expect("ours");
        said
    }

    #[test]
    fn an_answer_is_read_to_its_end() {
        let said = output_of("printf stop; printf 'ping\\n'", Duration::from_secs(60));
        assert_eq!(said.as_deref(), Some("stopping\n"));
    }

    #[test]
    fn an_answer_that_does_not_end_is_not_waited_for() {
        assert_eq!(
            output_of("echo running; exec sleep 60", Duration::from_millis(50)),
            None
        );
    }
}
