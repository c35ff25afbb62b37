//! Measurements for the backup benchmark: the elapsed time, CPU time and memory of child processes, and the rate at
//! which a WAL backlog is archived ("drained").

use anyhow::Result;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// How often to check the archive backlog.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1800);

/// One value per round, keyed by metric and tool.
#[derive(Debug, Default)]
pub struct Samples {
    pub values: BTreeMap<(&'static str, &'static str), Vec<f64>>,
}

impl Samples {
    pub fn add(&mut self, metric: &'static str, tool: &'static str, value: f64) {
        self.values.entry((metric, tool)).or_default().push(value);
    }

    pub fn median(&self, metric: &'static str, tool: &'static str) -> Option<f64> {
        let mut all = self.values.get(&(metric, tool))?.clone();
        all.sort_by(f64::total_cmp);
        let middle = all.len() / 2;
        Some(if all.len().is_multiple_of(2) {
            f64::midpoint(all[middle - 1], all[middle])
        } else {
            all[middle]
        })
    }
}

/// Makes this process the subreaper, so that the CPU time of orphaned descendants is counted.
pub fn adopt_orphans() -> Result<()> {
    nix::sys::prctl::set_child_subreaper(true)?;
    Ok(())
}

/// Reaps all children that have exited.
pub fn reap() {
    while let Ok(status) = waitpid(Pid::from_raw(-1), Some(WaitPidFlag::WNOHANG)) {
        if status == WaitStatus::StillAlive {
            return;
        }
    }
}

/// Returns the user CPU time of all exited children, in seconds.
pub fn user_seconds() -> Result<f64> {
    reap();
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let user = usage.user_time();
    Ok(user.tv_sec() as f64 + user.tv_usec() as f64 / 1e6)
}

/// Returns the one-minute load average.
pub fn load_average() -> f64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ')
        .next()
        .and_then(|first| first.parse().ok())
        .unwrap_or(f64::NAN)
}

/// Counts the files that are waiting to be archived.
pub fn ready_count(data: &Path) -> u64 {
    let entries = fs::read_dir(data.join("pg_wal/archive_status"))
        .into_iter()
        .flatten()
        .flatten();
    let ready = entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(".ready"));
    ready.count() as u64
}

/// Waits until the backlog of `total` files is archived, and returns the rate in segments per second. Timing starts at
/// the first observed progress, or at `started` if none was observed before the end.
pub fn drain_rate(data: &Path, total: u64, started: Instant) -> Result<f64> {
    let mut first_progress = None;
    loop {
        let remaining = ready_count(data);
        if remaining == 0 {
            let (since, initial_count) = first_progress.unwrap_or((started, total));
            return Ok(initial_count as f64 / since.elapsed().as_secs_f64());
        }
        if remaining < total && first_progress.is_none() {
            first_progress = Some((Instant::now(), remaining));
        }
        anyhow::ensure!(
            started.elapsed() < DRAIN_TIMEOUT,
            "{remaining} of {total} files are still not archived"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the peak resident memory of a process, in MiB.
pub fn peak_mib(pid: u32) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: f64 = line.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kib / 1024.0)
}
