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

/// How long a server may take to stop before it is killed. It kills its own children after 5 seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(7);

/// Stops a server that is a child of this process.
pub(crate) fn stop_child(child: &mut Child) {
    let pid = child.id().cast_signed();
    let mut has_exited = || !matches!(child.try_wait(), Ok(None));
    // Once the child has been reaped, its process ID may belong to another process.
    if !has_exited() {
        stop_process(pid, has_exited);
    }
}

/// Stops any process that still runs in a directory with the layout of
/// [`TempServer::in_dir`](crate::TempServer::in_dir), and removes the directory if it exists.
///
/// # Errors
/// Returns [`TempServerError::Remove`].
pub fn stop_and_remove(dir: &Path) -> Result<(), TempServerError> {
    if dir.symlink_metadata().is_err() {
        return Ok(());
    }
    let data = crate::data_dir_in(dir);
    for pid in processes_in(&data) {
        stop_process(pid, || !processes_in(&data).contains(&pid));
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

/// Returns whether a process runs in a directory with the layout of [`TempServer::in_dir`](crate::TempServer::in_dir).
#[must_use]
pub fn is_running(dir: &Path) -> bool {
    !processes_in(&crate::data_dir_in(dir)).is_empty()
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

/// Requests an immediate shutdown, and kills the process if it has not exited in time.
fn stop_process(pid: i32, mut is_gone: impl FnMut() -> bool) {
    // The process may already have exited.
    signal(pid, Signal::SIGQUIT);
    let begun = Instant::now();
    while !is_gone() && begun.elapsed() < STOP_TIMEOUT {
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
pub(crate) fn signal(pid: i32, signal: Signal) -> bool {
    pid > 1 && kill(Pid::from_raw(pid), signal).is_ok()
}
