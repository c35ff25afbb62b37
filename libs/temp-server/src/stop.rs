//! Stops temporary servers. Their data is disposable, so every stop begins with an immediate shutdown (`SIGQUIT`),
//! which also terminates the server's children and skips the checkpoint. All functions block the thread.

use crate::error::TempServerError;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What to do after the request for an immediate shutdown.
#[derive(Clone, Copy, Debug)]
pub enum StopPolicy {
    /// Wait for the exit without a time limit.
    Wait,
    /// Kill the server after this time, and then wait for the exit without a time limit.
    KillAndWait(Duration),
    /// Kill the server after this time, and continue even if it does not exit.
    KillAndContinue(Duration),
}

/// Stops a server that is a child of this process, as `policy` specifies.
pub(crate) fn stop_child(child: &mut Child, policy: StopPolicy) {
    let pid = i32::try_from(child.id()).unwrap_or(0);
    let mut has_exited = || !matches!(child.try_wait(), Ok(None));
    // Once the child has been reaped, its process ID may belong to another process.
    if has_exited() {
        return;
    }
    match policy {
        StopPolicy::Wait => {
            if !signal(pid, Signal::SIGQUIT) {
                let _ = child.kill();
            }
            let _ = child.wait();
        }
        StopPolicy::KillAndWait(timeout) => {
            stop_process(pid, timeout, has_exited);
            let _ = child.wait();
        }
        StopPolicy::KillAndContinue(timeout) => stop_process(pid, timeout, has_exited),
    }
}

/// Stops any process that still runs in a directory with the layout of
/// [`TempServer::in_dir`](crate::TempServer::in_dir), and removes the directory if it exists. A process is killed if it
/// has not exited after `timeout`.
///
/// # Errors
/// Returns [`TempServerError::Remove`].
pub fn stop_and_remove(dir: &Path, timeout: Duration) -> Result<(), TempServerError> {
    if !dir.exists() {
        return Ok(());
    }
    let data = crate::data_dir_in(dir);
    for pid in processes_in(&data) {
        stop_process(pid, timeout, || !processes_in(&data).contains(&pid));
    }
    let mut tries = 0;
    loop {
        match os_account::managed::remove_dir_all(dir) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            // An exiting process may still be writing to the directory.
            Err(_) if tries < 20 => tries += 1,
            Err(source) => {
                let path = dir.to_owned();
                return Err(TempServerError::Remove { path, source });
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Finds the server's processes, which have the data directory as their working directory.
pub(crate) fn processes_in(data: &Path) -> Vec<i32> {
    let Ok(data) = data.canonicalize() else {
        return Vec::new();
    };
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    // `data` could be a link to the working directory of another user's processes.
    pids.filter(|pid| {
        std::fs::metadata(format!("/proc/{pid}")).is_ok_and(|process| process.uid() == os_account::uid())
    })
    .filter(|pid| std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == data))
    .collect()
}

/// Requests an immediate shutdown, and kills the process if it has not exited after `timeout`.
fn stop_process(pid: i32, timeout: Duration, mut is_gone: impl FnMut() -> bool) {
    // The process may already have exited.
    signal(pid, Signal::SIGQUIT);
    let begun = Instant::now();
    while !is_gone() && begun.elapsed() < timeout {
        std::thread::sleep(POLL_INTERVAL);
    }
    if !is_gone() {
        signal(pid, Signal::SIGKILL);
        std::thread::sleep(POLL_INTERVAL);
        // For a child process, this call also reaps it.
        let _ = is_gone();
    }
}

/// Returns whether the signal was sent. Never signals a process group or the init process.
fn signal(pid: i32, signal: Signal) -> bool {
    pid > 1 && kill(Pid::from_raw(pid), signal).is_ok()
}
