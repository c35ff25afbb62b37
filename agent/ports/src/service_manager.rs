//! What the agent asks systemd, where that runs the machine. `notify` has what it tells systemd.

use agent_core::units::Span;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::Read;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

/// There if and only if systemd runs the machine (sd_booted(3)).
const BOOTED: &str = "/run/systemd/system";
/// An answer takes milliseconds. The next agent has to be there within the lease, so a manager that hangs is not waited for.
const ANSWER: Duration = Duration::from_millis(500);

/// Whether systemd runs this machine, and with it the tree of control groups.
#[must_use]
pub fn is_there() -> bool {
    Path::new(BOOTED).exists()
}

/// Whether the machine is being turned off or started anew: systemd says so from the moment on in which it decides what is to be
/// stopped, before it stops anything. Waits for an answer: not for a thread that others wait for.
#[must_use]
pub fn stops_the_machine() -> bool {
    // Root reaches systemd without the message bus, which may be stopped already.
    is_there() && ask(&["is-system-running"]).is_some_and(|said| said == "stopping")
}

/// Whether systemd is stopping this process's service without starting it again.
#[must_use]
pub fn stops_this_service() -> bool {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let unit = groups.rsplit(['/', '\n']).find(|name| name.ends_with(".service"));
    let jobs = unit
        .filter(|_| is_there())
        .and_then(|unit| ask(&["list-jobs", "--no-legend", unit]));
    jobs.is_some_and(|jobs| jobs.split_whitespace().nth(2) == Some("stop"))
}

/// Whether the control groups below `unit` are the unit's own affair.
#[must_use]
pub fn delegates_to(unit: &str) -> bool {
    ask(&["show", "--property=Delegate", "--value", unit]).is_some_and(|said| said == "yes")
}

/// The folders that systemd has made for this process (`RuntimeDirectory=`).
#[must_use]
pub fn runtime_folders() -> Vec<PathBuf> {
    let listed = std::env::var_os("RUNTIME_DIRECTORY").unwrap_or_default();
    std::env::split_paths(&listed)
        .filter(|path| path.is_absolute())
        .collect()
}

/// What `systemctl` answers; `None` if it does not within [`ANSWER`].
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
    // It has closed its output, or was killed: its end is near. Its status says nothing that its words do not.
    let _ = child.wait();
    said.map(|said| said.trim().to_owned())
}

/// Everything up to the end of `output`; `None` if that does not come in time.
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
