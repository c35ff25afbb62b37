//! Queries systemd, if it manages the machine. Notifications to systemd are in the agent's `notify` module.

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::Read;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};
use units::HumanDuration;

/// The environment variable that a container's supervisor sets for the agent that it starts.
pub const SUPERVISED: &str = "PGCTL_SUPERVISED";

/// Exists if and only if systemd manages the machine (sd_booted(3)).
const SYSTEMD_RUN_DIR: &str = "/run/systemd/system";
/// The timeout for `systemctl`, which normally replies in milliseconds. It is short because a restarted agent must be
/// back before its lease expires.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns whether systemd manages this machine, and therefore its control group tree.
#[must_use]
pub fn is_systemd_booted() -> bool {
    Path::new(SYSTEMD_RUN_DIR).exists()
}

/// Returns whether the machine is shutting down or rebooting. systemd reports this as soon as it has planned the
/// shutdown, before it stops any unit. Blocks, so do not call it on a latency-sensitive thread.
#[must_use]
pub fn is_host_shutting_down() -> bool {
    // Root can reach systemd without D-Bus, which may already have stopped.
    is_systemd_booted() && systemctl(&["is-system-running"]).is_some_and(|reply| reply == "stopping")
}

/// Returns whether systemd is stopping this process's service, as opposed to restarting it.
#[must_use]
pub fn is_service_stopping() -> bool {
    let jobs = own_unit().and_then(|unit| systemctl(&["list-jobs", "--no-legend", &unit]));
    // The third column of `list-jobs` is the job's type.
    jobs.is_some_and(|jobs| jobs.split_whitespace().nth(2) == Some("stop"))
}

/// Returns the service that this process runs in.
fn own_unit() -> Option<String> {
    let groups = std::fs::read_to_string("/proc/self/cgroup")
        .ok()
        .filter(|_| is_systemd_booted())?;
    groups
        .rsplit(['/', '\n'])
        .find(|name| name.ends_with(".service"))
        .map(str::to_owned)
}

/// Returns the service of which this is the main process, if that service does not start at boot.
#[must_use]
pub fn disabled_unit() -> Option<String> {
    let unit = own_unit()?;
    let properties = systemctl(&["show", "--property=MainPID,UnitFileState", &unit])?;
    let has = |property: &str| properties.lines().any(|line| line == property);
    let is_disabled = ["disabled", "masked", "enabled-runtime"]
        .iter()
        .any(|it| has(&format!("UnitFileState={it}")));
    (is_disabled && has(&format!("MainPID={}", std::process::id()))).then_some(unit)
}

/// Returns whether systemd delegates the control groups below `unit` to that unit.
#[must_use]
pub fn delegates_to(unit: &str) -> bool {
    systemctl(&["show", "--property=Delegate", "--value", unit]).is_some_and(|reply| reply == "yes")
}

/// Returns the directories that systemd created for this process (`RuntimeDirectory=`).
#[must_use]
pub fn runtime_dirs() -> Vec<PathBuf> {
    let listed = std::env::var_os("RUNTIME_DIRECTORY").unwrap_or_default();
    std::env::split_paths(&listed)
        .filter(|path| path.is_absolute())
        .collect()
}

/// Runs `systemctl` and returns its output, or `None` if it does not finish within [`SYSTEMCTL_TIMEOUT`].
fn systemctl(arguments: &[&str]) -> Option<String> {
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
    let reply = child
        .stdout
        .take()
        .and_then(|output| read_all(output, SYSTEMCTL_TIMEOUT));
    if reply.is_none() {
        tracing::warn!(
            arguments = arguments.join(" "),
            "systemd did not respond within {}",
            HumanDuration(SYSTEMCTL_TIMEOUT)
        );
        let _ = child.kill();
    }
    // The child has closed its output or was killed, so it exits soon. Its exit status adds nothing to its output.
    let _ = child.wait();
    reply.map(|reply| reply.trim().to_owned())
}

/// Reads `output` to EOF. Returns `None` on timeout.
fn read_all(mut output: ChildStdout, timeout: Duration) -> Option<String> {
    let started = Instant::now();
    let mut text = Vec::new();
    loop {
        let left = timeout.checked_sub(started.elapsed())?;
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

    fn output_of(script: &str, timeout: Duration) -> Option<String> {
        let mut child = Command::new("sh")
            .args(["-c", script])
            .stdout(Stdio::piped())
            .spawn()
            .expect("a shell");
        let reply = read_all(child.stdout.take().expect("piped"), timeout);
        child.kill().expect("stop the child process");
        child.wait().expect("ours");
        reply
    }

    #[test]
    fn reads_output_to_eof() {
        let reply = output_of("printf stop; printf 'ping\\n'", Duration::from_secs(60));
        assert_eq!(reply.as_deref(), Some("stopping\n"));
    }

    #[test]
    fn times_out_without_eof() {
        assert_eq!(
            output_of("echo running; exec sleep 60", Duration::from_millis(50)),
            None
        );
    }
}
