//! A temporary server for restore drills. It runs in a directory next to the data directory, without a network and at
//! the lowest priority.
//!
//! The server and its files are removed on drop, or at the next start of the agent.

use crate::ArchiveConfig;
use agent_core::pg::relevant_lines;
use agent_core::redact;
use agent_ports::BackupSource;
use repository::{Tablespace, TablespaceMapping, TablespaceRemap};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;

/// How long the server may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum length of a Unix socket path.
const SOCKET_PATH_MAX: usize = 107;
/// The port number in the name of the server's socket.
pub(crate) const PORT: u16 = 5432;

/// The temporary directory, and the server in it once it is started.
pub(crate) struct TempServer {
    dir: PathBuf,
    pub(crate) superuser: String,
    server: Option<Child>,
    /// Released only after everything is removed, because the next drill uses the same directory.
    lock: Option<OwnedMutexGuard<()>>,
}

impl TempServer {
    /// Creates the empty directories, after removing any leftovers of an earlier drill.
    pub(crate) fn create(
        config: &ArchiveConfig,
        superuser: &str,
        lock: OwnedMutexGuard<()>,
    ) -> Result<TempServer, String> {
        let dir = temp_dir_path(config);
        stop_and_remove(&dir)?;
        let temp_server = TempServer {
            dir,
            superuser: superuser.to_owned(),
            server: None,
            lock: Some(lock),
        };
        let socket = temp_server.sockets().join(format!(".s.PGSQL.{PORT}"));
        if socket.as_os_str().len() > SOCKET_PATH_MAX {
            return Err(format!(
                "Unix-domain socket path \"{}\" is too long (maximum {SOCKET_PATH_MAX} bytes)",
                socket.display()
            ));
        }
        for dir in [
            temp_server.dir.clone(),
            temp_server.data(),
            temp_server.sockets(),
            temp_server.tablespaces(),
        ] {
            let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
            os_account::managed::create_dir(&dir, 0o700).map_err(failed)?;
        }
        Ok(temp_server)
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub(crate) fn tablespaces(&self) -> PathBuf {
        self.dir.join("tablespaces")
    }

    /// Maps the tablespaces into the temporary directory.
    pub(crate) fn tablespace_mappings(
        &self,
        tablespaces: &[Tablespace],
    ) -> Result<Vec<TablespaceMapping>, String> {
        let dir = self.tablespaces();
        let remaps: Vec<TablespaceRemap> = tablespaces
            .iter()
            .map(|tablespace| {
                TablespaceRemap::new(&tablespace.location, &dir.join(tablespace.oid.to_string()))
            })
            .collect();
        repository::map_tablespaces(tablespaces, &remaps)
    }

    /// Returns the directory for the server's socket and for the socket that serves its WAL.
    pub(crate) fn sockets(&self) -> PathBuf {
        self.dir.join("s")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    pub(crate) fn start(&mut self, source: &dyn BackupSource) -> Result<(), String> {
        let log =
            os_account::create(self.log()).map_err(|error| format!("{}: {error}", self.log().display()))?;
        let log_copy = log.try_clone().map_err(|error| error.to_string())?;
        let mut command = source.low_priority_command("postgres");
        command.arg("-D").arg(self.data());
        command.stdin(Stdio::null()).stdout(log).stderr(log_copy);
        let child = command
            .spawn()
            .map_err(|error| format!("could not start the temporary server: {error}"))?;
        self.server = Some(child);
        Ok(())
    }

    /// If the server has exited, returns an error message with the end of its log.
    pub(crate) fn exit_error(&mut self) -> Option<String> {
        let ended = match self.server.as_mut()?.try_wait() {
            Ok(None) => return None,
            Ok(Some(status)) => status.to_string(),
            Err(error) => error.to_string(),
        };
        let log = os_account::read_log(self.log(), 0).unwrap_or_default();
        let text = relevant_lines(&redact::server_log(&log), 6).join(" | ");
        Some(format!("temporary server exited ({ended}): {text}"))
    }
}

impl Drop for TempServer {
    fn drop(&mut self) {
        let (server, dir, lock) = (self.server.take(), self.dir.clone(), self.lock.take());
        // Stopping a server blocks, and this may run on an async thread.
        std::thread::spawn(move || {
            if let Some(mut server) = server {
                let pid = i32::try_from(server.id()).unwrap_or(0);
                stop_process(pid, || matches!(server.try_wait(), Ok(Some(_)) | Err(_)));
            }
            if let Err(error) = stop_and_remove(&dir) {
                tracing::warn!(
                    error,
                    "could not remove temporary directory; will retry at the next agent start"
                );
            }
            drop(lock);
        });
    }
}

/// Returns the path of the temporary directory, whether or not it exists.
pub(crate) fn temp_dir_path(config: &ArchiveConfig) -> PathBuf {
    let mut name = config.data_dir.file_name().unwrap_or_default().to_owned();
    name.push(".pgctl-drill");
    config.data_dir.with_file_name(name)
}

/// Stops any server that still runs in `dir`, and removes the directory.
pub(crate) fn stop_and_remove(dir: &Path) -> Result<(), String> {
    if !dir.exists() {
        return Ok(());
    }
    let data = dir.join("data");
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
            Err(error) => {
                return Err(format!(
                    "could not remove directory \"{}\": {error}",
                    dir.display()
                ));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Finds the server's processes, which have the data directory as their working directory.
fn processes_in(data: &Path) -> Vec<i32> {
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

/// Requests an immediate shutdown, and kills the process if it does not exit.
fn stop_process(pid: i32, mut is_gone: impl FnMut() -> bool) {
    use nix::sys::signal::{Signal, kill};
    let pid = nix::unistd::Pid::from_raw(pid);
    if pid.as_raw() <= 1 {
        return;
    }
    // The process may already have exited.
    let _ = kill(pid, Signal::SIGQUIT);
    let begun = Instant::now();
    while !is_gone() && begun.elapsed() < STOP_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
    }
    if !is_gone() {
        let _ = kill(pid, Signal::SIGKILL);
        std::thread::sleep(POLL_INTERVAL);
        let _ = is_gone();
    }
}

/// Runs a program, and returns whether it succeeded and its output. Returns `None` if the program is not installed.
pub(crate) async fn run_to_completion(mut command: Command) -> Result<Option<(bool, String)>, String> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut command = tokio::process::Command::from(command);
    match command.kill_on_drop(true).output().await {
        Ok(output) => {
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text).into_owned();
            // `nice` and `env` exit with these codes if they cannot run the program.
            if matches!(output.status.code(), Some(126 | 127)) {
                return Ok(None);
            }
            Ok(Some((output.status.success(), text)))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_leftovers_and_stops_their_process() {
        let temp_dir = tempfile::tempdir().expect("create a temporary directory");
        let dir = temp_dir.path().join("x.pgctl-drill");
        std::fs::create_dir_all(dir.join("data")).expect("create the data directory");
        let mut sleeper = Command::new("sleep")
            .arg("600")
            .current_dir(dir.join("data"))
            .spawn()
            .expect("spawn sleep");
        // Reap the process, or it would remain as a zombie.
        let waiting = std::thread::spawn(move || sleeper.wait());
        let begun = Instant::now();
        while processes_in(&dir.join("data")).is_empty() {
            assert!(
                begun.elapsed() < Duration::from_secs(20),
                "the process did not start"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        stop_and_remove(&dir).expect("remove the leftovers");
        assert!(!dir.exists());
        assert!(
            waiting
                .join()
                .expect("the waiting thread should not panic")
                .is_ok_and(|status| !status.success())
        );
        stop_and_remove(&dir).expect("removing a missing directory should succeed");
    }
}
