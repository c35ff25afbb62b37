//! Inspects and signals a host's processes from outside its namespaces.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// One process of a host.
#[derive(Clone, Debug)]
pub struct ProcessInfo {
    /// The PID in this process's namespace, which is the one to send signals to.
    pub pid: i32,
    /// The PID in the host's namespace, as written to `postmaster.pid`.
    pub inner_pid: i32,
    /// The parent's outer PID, or 0 if the parent is not visible.
    pub parent: i32,
    /// The program name, which the kernel truncates to 15 bytes.
    pub name: String,
    /// The kernel's state letter: `R`, `S`, `D`, `T` (stopped), `Z` (zombie) ...
    pub state: char,
}

impl ProcessInfo {
    /// Reads a process's status. Returns `None` if it no longer exists.
    pub fn read(pid: i32) -> Option<ProcessInfo> {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let field = |name: &str| {
            status
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
                .map(str::trim)
        };
        Some(ProcessInfo {
            pid,
            inner_pid: field("NSpid")?.split_whitespace().last()?.parse().ok()?,
            parent: field("PPid")?.parse().ok()?,
            name: field("Name")?.to_owned(),
            state: field("State")?.chars().next()?,
        })
    }

    /// Returns whether the process is neither a zombie nor dead.
    pub fn alive(&self) -> bool {
        !matches!(self.state, 'Z' | 'X')
    }
}

/// Returns all processes in the same PID namespace as `init`, in arbitrary order.
pub fn in_namespace_of(init: i32) -> Vec<ProcessInfo> {
    let Ok(namespace) = fs::read_link(format!("/proc/{init}/ns/pid")) else {
        return Vec::new();
    };
    all_pids()
        .into_iter()
        .filter(|pid| fs::read_link(format!("/proc/{pid}/ns/pid")).is_ok_and(|ns| ns == namespace))
        .filter_map(ProcessInfo::read)
        .collect()
}

/// Returns the children of `parent`, in arbitrary order.
pub fn children_of(parent: i32) -> Vec<ProcessInfo> {
    all_pids()
        .into_iter()
        .filter_map(ProcessInfo::read)
        .filter(|process| process.parent == parent)
        .collect()
}

/// Sends a signal to a process.
pub fn signal(pid: i32, signal: Signal) -> Result<()> {
    kill(Pid::from_raw(pid), signal).with_context(|| format!("cannot send {signal} to process {pid}"))
}

/// The memory and CPU usage of a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Footprint {
    /// The resident set size (`VmRSS`).
    pub rss_bytes: u64,
    /// The proportional set size, which divides shared pages among their users (`smaps_rollup`).
    pub pss_bytes: u64,
    /// User and system CPU time since the process started, with a resolution of 10 ms.
    pub cpu_ms: u64,
}

impl Footprint {
    /// Reads the footprint of a process from `/proc`.
    pub fn read(pid: i32) -> Result<Footprint> {
        let proc = PathBuf::from(format!("/proc/{pid}"));
        let read = |name: &str| {
            fs::read_to_string(proc.join(name)).with_context(|| format!("cannot read /proc/{pid}/{name}"))
        };
        // Returns the value of the line `key` in bytes. The file states it in KiB.
        let bytes_of = |text: &str, key: &str| -> u64 {
            let line = text.lines().find_map(|line| line.strip_prefix(key));
            line.and_then(|rest| {
                rest.trim_matches([':', ' ', '\t'])
                    .split(' ')
                    .next()?
                    .parse::<u64>()
                    .ok()
            })
            .unwrap_or(0)
                * 1024
        };
        let stat = read("stat")?;
        // The second field, the name in parentheses, may contain spaces, so count from the last parenthesis.
        let after_name: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
        // After the name, the user time is at index 11 and the system time at index 12.
        let ticks = |index: usize| {
            after_name
                .get(index)
                .and_then(|field| field.parse::<u64>().ok())
                .unwrap_or(0)
        };
        Ok(Footprint {
            rss_bytes: bytes_of(&read("status")?, "VmRSS"),
            pss_bytes: bytes_of(&read("smaps_rollup")?, "Pss"),
            // Linux reports these in USER_HZ, which is 100 on every architecture that we run on.
            cpu_ms: (ticks(11) + ticks(12)) * 10,
        })
    }
}

fn all_pids() -> Vec<i32> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_this_process() {
        let own_pid = std::process::id() as i32;
        let info = ProcessInfo::read(own_pid).expect("this process exists");
        assert!(info.alive() && info.parent > 0);
        assert!(
            in_namespace_of(own_pid)
                .iter()
                .any(|process| process.pid == own_pid)
        );
        let footprint = Footprint::read(own_pid).expect("our own memory is readable");
        assert!(footprint.rss_bytes > 0 && footprint.pss_bytes > 0);
    }

    #[test]
    fn missing_process_reads_as_none() {
        assert!(ProcessInfo::read(i32::MAX).is_none());
    }
}
