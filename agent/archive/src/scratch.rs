//! A temporary server for restore drills. It runs in a directory next to the data directory, without a network and at
//! the lowest priority.
//!
//! The server and its files are removed on drop, or at the next start of the agent.

use super::ArchiveConfig;
use agent_core::pg::telling_lines;
use agent_core::redact;
use agent_ports::BackupSource;
use repository::{Placed, Remap, Tablespace};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;

/// How long the server may take to stop before it is killed.
const ENDS_WITHIN: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);
/// The maximum length of a Unix socket path.
const SOCKET_PATH_MAX: usize = 107;
/// The port number in the name of the server's socket.
pub(super) const PORT: u16 = 5432;

/// The temporary directory, and the server in it once it is started.
pub(super) struct Scratch {
    folder: PathBuf,
    pub(super) superuser: String,
    server: Option<Child>,
    /// Released only after everything is removed, because the next drill uses the same directory.
    alone: Option<OwnedMutexGuard<()>>,
}

impl Scratch {
    /// Creates the empty directories, after removing any leftovers of an earlier drill.
    pub(super) fn make(
        config: &ArchiveConfig,
        superuser: &str,
        alone: OwnedMutexGuard<()>,
    ) -> Result<Scratch, String> {
        let folder = place(config);
        clear(&folder)?;
        let scratch = Scratch {
            folder,
            superuser: superuser.to_owned(),
            server: None,
            alone: Some(alone),
        };
        let socket = scratch.sockets().join(format!(".s.PGSQL.{PORT}"));
        if socket.as_os_str().len() > SOCKET_PATH_MAX {
            return Err(format!(
                "Unix-domain socket path \"{}\" is too long (maximum {SOCKET_PATH_MAX} bytes)",
                socket.display()
            ));
        }
        for folder in [
            scratch.folder.clone(),
            scratch.data(),
            scratch.sockets(),
            scratch.tablespaces(),
        ] {
            let failed = |error: std::io::Error| format!("{}: {error}", folder.display());
            os_account::managed::create_dir(&folder, 0o700).map_err(failed)?;
        }
        Ok(scratch)
    }

    pub(super) fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    pub(super) fn tablespaces(&self) -> PathBuf {
        self.folder.join("tablespaces")
    }

    /// Maps the tablespaces into the temporary directory.
    pub(super) fn places(&self, spaces: &[Tablespace]) -> Result<Vec<Placed>, String> {
        let folder = self.tablespaces();
        let remaps: Vec<Remap> = spaces
            .iter()
            .map(|space| Remap::of(&space.location, &folder.join(space.oid.to_string())))
            .collect();
        repository::place(spaces, &remaps)
    }

    /// Returns the directory for the server's socket and for the socket that serves its WAL.
    pub(super) fn sockets(&self) -> PathBuf {
        self.folder.join("s")
    }

    pub(super) fn log(&self) -> PathBuf {
        self.folder.join("log")
    }

    pub(super) fn start(&mut self, source: &dyn BackupSource) -> Result<(), String> {
        let log =
            os_account::create(self.log()).map_err(|error| format!("{}: {error}", self.log().display()))?;
        let again = log.try_clone().map_err(|error| error.to_string())?;
        let mut command = source.at_low_priority("postgres");
        command.arg("-D").arg(self.data());
        command.stdin(Stdio::null()).stdout(log).stderr(again);
        let child = command
            .spawn()
            .map_err(|error| format!("could not start the temporary server: {error}"))?;
        self.server = Some(child);
        Ok(())
    }

    /// If the server has exited, returns an error message with the end of its log.
    pub(super) fn has_ended(&mut self) -> Option<String> {
        let ended = match self.server.as_mut()?.try_wait() {
            Ok(None) => return None,
            Ok(Some(status)) => status.to_string(),
            Err(error) => error.to_string(),
        };
        let log = os_account::read_log(self.log(), 0).unwrap_or_default();
        let said = telling_lines(&redact::server_log(&log), 6).join(" | ");
        Some(format!("temporary server exited ({ended}): {said}"))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let (server, folder, alone) = (self.server.take(), self.folder.clone(), self.alone.take());
        // Stopping a server blocks, and this may run on an async thread.
        std::thread::spawn(move || {
            if let Some(mut server) = server {
                let pid = i32::try_from(server.id()).unwrap_or(0);
                end(pid, || matches!(server.try_wait(), Ok(Some(_)) | Err(_)));
            }
            if let Err(error) = clear(&folder) {
                tracing::warn!(
                    error,
                    "could not remove temporary directory; will retry at the next agent start"
                );
            }
            drop(alone);
        });
    }
}

/// Returns the path of the temporary directory, whether or not it exists.
pub(super) fn place(config: &ArchiveConfig) -> PathBuf {
    let mut name = config.data_dir.file_name().unwrap_or_default().to_owned();
    name.push(".pgctl-drill");
    config.data_dir.with_file_name(name)
}

/// Stops any server that still runs in `folder`, and removes the directory.
pub(super) fn clear(folder: &Path) -> Result<(), String> {
    if !folder.exists() {
        return Ok(());
    }
    let data = folder.join("data");
    for pid in processes_in(&data) {
        end(pid, || !processes_in(&data).contains(&pid));
    }
    let mut tries = 0;
    loop {
        match os_account::managed::remove_dir_all(folder) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            // An exiting process may still be writing to the directory.
            Err(_) if tries < 20 => tries += 1,
            Err(error) => {
                return Err(format!(
                    "could not remove directory \"{}\": {error}",
                    folder.display()
                ));
            }
        }
        std::thread::sleep(POLL);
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
fn end(pid: i32, mut is_gone: impl FnMut() -> bool) {
    use nix::sys::signal::{Signal, kill};
    let pid = nix::unistd::Pid::from_raw(pid);
    if pid.as_raw() <= 1 {
        return;
    }
    // The process may already have exited.
    let _ = kill(pid, Signal::SIGQUIT);
    let begun = Instant::now();
    while !is_gone() && begun.elapsed() < ENDS_WITHIN {
        std::thread::sleep(POLL);
    }
    if !is_gone() {
        let _ = kill(pid, Signal::SIGKILL);
        std::thread::sleep(POLL);
        let _ = is_gone();
    }
}

/// Runs a program, and returns whether it succeeded and its output. Returns `None` if the program is not installed.
pub(super) async fn run(mut command: Command) -> Result<Option<(bool, String)>, String> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut command = tokio::process::Command::from(command);
    match command.kill_on_drop(true).output().await {
        Ok(output) => {
            let said = [output.stdout, output.stderr].concat();
            let said = String::from_utf8_lossy(&said).into_owned();
            // `nice` and `env` exit with these codes if they cannot run the program.
            if matches!(output.status.code(), Some(126 | 127)) {
                return Ok(None);
            }
            Ok(Some((output.status.success(), said)))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_left_is_removed_with_the_process_that_works_in_it() {
        let home = tempfile::tempdir().expect("a folder");
        let folder = home.path().join("x.pgctl-drill");
        std::fs::create_dir_all(folder.join("data")).expect("folders");
        let mut sleeper = Command::new("sleep")
            .arg("600")
            .current_dir(folder.join("data"))
            .spawn()
            .expect("a process");
        // Reap the process, or it would remain as a zombie.
        let waiting = std::thread::spawn(move || sleeper.wait());
        let begun = Instant::now();
        while processes_in(&folder.join("data")).is_empty() {
            assert!(begun.elapsed() < Duration::from_secs(20), "it does not start");
            std::thread::sleep(POLL);
        }
        clear(&folder).expect("cleared");
        assert!(!folder.exists());
        assert!(
            waiting
                .join()
                .expect("no panic")
                .is_ok_and(|status| !status.success())
        );
        clear(&folder).expect("nothing to do");
    }
}
