//! Starts, stops and removes temporary PostgreSQL servers.
//!
//! The caller provides the data directory, the configuration and the command, and thereby chooses the server's account,
//! environment and priority. A server runs in one of two ways:
//!
//! - As a child process ([`TempServer::spawn`]). It stays in the caller's process group, and is stopped on drop, before
//!   its directory is removed.
//! - Through `pg_ctl` ([`TempServer::pg_ctl_start_args`]). It runs in its own session and survives both the drop and
//!   the caller's exit, so the caller must stop it.

mod error;
mod stop;
#[cfg(test)]
mod tests;

pub use error::TempServerError;
pub use stop::{StopPolicy, stop_and_remove};

use pg_formats::relevant_lines;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The port of a server that does not listen on TCP. It appears only in the socket's name.
pub const PORT: u16 = 5432;

/// The settings of every temporary server. They keep it from being reachable, running jobs, or using the files and
/// memory of the real one.
pub const ISOLATION: [(&str, &str); 14] = [
    ("listen_addresses", ""),
    ("unix_socket_permissions", "0700"),
    ("unix_socket_group", ""),
    ("ssl", "off"),
    ("logging_collector", "off"),
    ("log_destination", "stderr"),
    ("lc_messages", "C"),
    ("autovacuum", "off"),
    ("max_logical_replication_workers", "0"),
    ("synchronous_standby_names", ""),
    ("archive_cleanup_command", ""),
    ("recovery_end_command", ""),
    ("huge_pages", "off"),
    ("shared_buffers", "64MB"),
];

/// Returns the settings of a temporary server whose data is deleted afterward.
pub fn disposable() -> impl Iterator<Item = (&'static str, &'static str)> {
    ISOLATION.into_iter().chain([
        ("fsync", "off"),
        ("full_page_writes", "off"),
        ("archive_mode", "off"),
    ])
}

/// Reports that a directory could not be removed on drop.
pub type ReportLeftover = fn(&Path, &io::Error);

/// A temporary server, which may not have been started yet.
pub struct TempServer {
    data_dir: PathBuf,
    log_path: PathBuf,
    /// The output of the next child process.
    log_file: Option<File>,
    postmaster: Option<(Child, StopPolicy)>,
    remove_on_drop: Option<(PathBuf, ReportLeftover)>,
}

impl TempServer {
    /// Describes a server with the given data directory and log file. Creates neither.
    #[must_use]
    pub fn new(data_dir: PathBuf, log_path: PathBuf) -> TempServer {
        TempServer {
            data_dir,
            log_path,
            log_file: None,
            postmaster: None,
            remove_on_drop: None,
        }
    }

    /// Describes a server whose data directory is `dir/data` and whose log file is `dir/log`. Creates neither.
    #[must_use]
    pub fn in_dir(dir: &Path) -> TempServer {
        TempServer::new(data_dir_in(dir), dir.join("log"))
    }

    /// Like [`TempServer::in_dir`], but removes `dir` on drop, and calls `report` if that fails.
    #[must_use]
    pub fn owning_dir(dir: &Path, report: ReportLeftover) -> TempServer {
        let mut server = TempServer::in_dir(dir);
        server.remove_on_drop = Some((dir.to_owned(), report));
        server
    }

    /// Returns the path of the data directory.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the path of the log file.
    #[must_use]
    pub fn log_path(&self) -> &Path {
        &self.log_path
    }

    /// Creates the log file for [`TempServer::spawn`], which otherwise discards the server's output.
    ///
    /// # Errors
    /// Fails if the server's account cannot create the file.
    pub fn create_log(&mut self) -> io::Result<()> {
        self.log_file = Some(os_account::create(&self.log_path)?);
        Ok(())
    }

    /// Starts `postgres` on the data directory as a child process, without waiting for it to accept connections.
    /// `policy` applies on drop, which blocks the thread.
    ///
    /// # Errors
    /// Fails if the program cannot be run.
    pub fn spawn(&mut self, mut postgres: Command, policy: StopPolicy) -> io::Result<()> {
        postgres.arg("-D").arg(&self.data_dir).stdin(Stdio::null());
        match self.log_file.take() {
            Some(log) => postgres.stderr(log.try_clone()?).stdout(log),
            None => postgres.stderr(Stdio::null()).stdout(Stdio::null()),
        };
        self.postmaster = Some((postgres.spawn()?, policy));
        Ok(())
    }

    /// Returns the process ID of the child process, once it has been spawned.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.postmaster.as_ref().map(|(child, _)| child.id())
    }

    /// If the child process has exited, returns an error with the last `log_lines` relevant lines of its log.
    pub fn exit_error(&mut self, log_lines: usize) -> Option<TempServerError> {
        let exit = self.postmaster.as_mut()?.0.try_wait().transpose()?;
        let log_tail = self.log_tail(log_lines);
        Some(match exit {
            Ok(status) => TempServerError::Exited { status, log_tail },
            Err(source) => TempServerError::Wait { source, log_tail },
        })
    }

    /// Shuts the child process down cleanly, and blocks until it has exited.
    ///
    /// # Errors
    /// Fails unless the server was running and exits successfully.
    pub fn shut_down(&mut self) -> io::Result<()> {
        let (child, _) = self.postmaster.as_mut().ok_or(io::ErrorKind::NotFound)?;
        if child.try_wait()?.is_none() {
            nix::sys::signal::kill(
                nix::unistd::Pid::from_raw(child.id().cast_signed()),
                nix::sys::signal::SIGINT,
            )?;
        }
        match child.wait()? {
            status if status.success() => Ok(()),
            status => Err(io::Error::other(status.to_string())),
        }
    }

    /// Returns the arguments with which `pg_ctl` starts the server. The caller adds `--wait` or `--no-wait`.
    #[must_use]
    pub fn pg_ctl_start_args(&self) -> Vec<OsString> {
        let (data_dir, log) = (self.data_dir.clone().into(), self.log_path.clone().into());
        vec!["start".into(), "--pgdata".into(), data_dir, "--log".into(), log]
    }

    /// Returns the arguments with which `pg_ctl` shuts the server down cleanly, and waits for that.
    #[must_use]
    pub fn pg_ctl_stop_args(&self) -> Vec<OsString> {
        // By default, pg_ctl fails after 60 s, even while the shutdown checkpoint is making progress.
        let options = ["--wait", "--mode=fast", "--timeout=604800"];
        let mut args = vec!["stop".into(), "--pgdata".into(), self.data_dir.clone().into()];
        args.extend(options.map(OsString::from));
        args
    }

    /// Returns whether the data directory contains `postmaster.pid`.
    #[must_use]
    pub fn has_pid_file(&self) -> bool {
        self.data_dir.join("postmaster.pid").exists()
    }

    /// Returns the last `count` relevant lines of the log, redacted.
    #[must_use]
    pub fn log_tail(&self, count: usize) -> Vec<String> {
        let log = redact::server_log(&self.read_log());
        relevant_lines(&log, count)
            .into_iter()
            .map(str::to_owned)
            .collect()
    }

    /// Returns the last `FATAL` message in the log, not redacted. The server must log in the C locale.
    #[must_use]
    pub fn last_fatal_message(&self) -> Option<String> {
        let log = self.read_log();
        let (_, message) = log.lines().rev().find_map(|line| line.split_once("FATAL:  "))?;
        Some(message.to_owned())
    }

    fn read_log(&self) -> String {
        os_account::read_log(&self.log_path, 0).unwrap_or_default()
    }
}

impl Drop for TempServer {
    fn drop(&mut self) {
        if let Some((child, policy)) = &mut self.postmaster {
            stop::stop_child(child, *policy);
        }
        if let Some((dir, report)) = &self.remove_on_drop
            && let Err(error) = os_account::managed::remove_dir_all(dir)
        {
            report(dir, &error);
        }
    }
}

fn data_dir_in(dir: &Path) -> PathBuf {
    dir.join("data")
}

/// Checks that a server can create its socket in `socket_dir`.
///
/// # Errors
/// Returns [`TempServerError::SocketPathTooLong`].
pub fn check_socket_dir(socket_dir: &Path) -> Result<(), TempServerError> {
    let path = socket_dir.join(format!(".s.PGSQL.{PORT}"));
    if path.as_os_str().len() > error::SOCKET_PATH_MAX {
        return Err(TempServerError::SocketPathTooLong { path });
    }
    Ok(())
}

/// Makes the kernel request an immediate shutdown of the server when its parent exits.
///
/// The kernel treats the spawning thread as the parent. So spawn the server on a runtime worker, which lives as long as
/// the process, and not on a blocking thread. `postgres` must already have its account, because a later change of user
/// would reset the signal.
#[allow(unsafe_code, reason = "the signal must be set between fork and exec")]
pub fn set_parent_death_signal(postgres: &mut Command) {
    // SAFETY: between fork and exec this makes one system call and allocates nothing.
    unsafe {
        postgres.pre_exec(|| {
            nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGQUIT).map_err(io::Error::from)
        });
    }
}
