//! Starts, stops and removes temporary PostgreSQL servers.
//!
//! The caller provides the data directory and the command, and thereby chooses the server's account, environment and
//! priority. The server is a child process that listens only on a socket. It is stopped on drop, and ends with its
//! parent.

mod deny_connections;
mod error;
mod recipe;
mod stop;
#[cfg(test)]
mod tests;

pub use error::TempServerError;
pub use pg_conf_files::file_settings;
pub use recipe::{MOST_ORIGINS, Purpose, isolation, origin_limit_of};
pub use stop::{is_running, stop_and_remove};

use pg_formats::lock_file::{LOCK_FILE, LockFile, PostmasterStatus};
use pg_formats::relevant_lines;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The port of a server that does not listen on TCP. It appears only in the socket's name.
pub const PORT: u16 = 5432;

/// The number of log lines in the error for a server that has exited.
const LOG_LINES: usize = 6;
const MAX_PREPARED: &str = "max_prepared_transactions";

/// Reports that a directory could not be removed on drop.
pub type ReportLeftover = fn(&TempServerError);

/// A temporary server, which may not have been started yet.
pub struct TempServer {
    /// The private directory that holds the socket and the log.
    dir: PathBuf,
    data_dir: PathBuf,
    /// Whether the server may open outgoing connections. `configure` sets this.
    may_connect: bool,
    postmaster: Option<Child>,
    /// If set, `dir` is removed on drop, and a failure is passed to this function.
    remove_on_drop: Option<ReportLeftover>,
}

impl TempServer {
    /// Describes a server with its socket and log in `dir`. Creates nothing.
    #[must_use]
    pub fn new(dir: &Path, data_dir: PathBuf) -> TempServer {
        TempServer {
            dir: dir.to_owned(),
            data_dir,
            may_connect: true,
            postmaster: None,
            remove_on_drop: None,
        }
    }

    /// Describes a server whose data directory is `dir/data`.
    #[must_use]
    pub fn in_dir(dir: &Path) -> TempServer {
        TempServer::new(dir, data_dir_in(dir))
    }

    /// Creates `dir` for the server's account, in place of any leftover. It is removed on drop, which calls `report` if
    /// that fails.
    ///
    /// # Errors
    /// Fails if the path is too long for a socket, or the directory cannot be replaced.
    pub fn create(dir: &Path, report: ReportLeftover) -> Result<TempServer, TempServerError> {
        check_socket_dir(dir)?;
        stop_and_remove(dir)?;
        let path = dir.to_owned();
        os_account::managed::create_dir(dir, 0o700)
            .map_err(|source| TempServerError::Create { path, source })?;
        let mut server = TempServer::in_dir(dir);
        server.remove_on_drop = Some(report);
        Ok(server)
    }

    /// Sets whether the directory is removed on drop, and how a failure to do so is reported.
    pub fn remove_on_drop(&mut self, report: Option<ReportLeftover>) {
        self.remove_on_drop = report;
    }

    /// Returns the directory of the socket.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    #[must_use]
    pub fn log_path(&self) -> PathBuf {
        self.dir.join("server.log")
    }

    /// Starts `postgres` on the data directory, without waiting for it to accept connections.
    ///
    /// The server is shut down when the calling thread exits, so call this on a runtime worker, which lives as long as
    /// the process, and not on a blocking thread.
    ///
    /// # Errors
    /// Fails if the log cannot be created, or the program cannot be run.
    pub fn spawn(&mut self, mut postgres: Command) -> Result<(), TempServerError> {
        let path = self.log_path();
        let log = os_account::create(&path).and_then(|log| Ok((log.try_clone()?, log)));
        let (stdout, stderr) = log.map_err(|source| TempServerError::Create { path, source })?;
        postgres.arg("-D").arg(&self.data_dir);
        postgres.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        set_parent_death_signal(&mut postgres);
        if !self.may_connect {
            deny_connections::deny_connections(&mut postgres);
        }
        self.postmaster = Some(postgres.spawn().map_err(TempServerError::Spawn)?);
        Ok(())
    }

    /// Starts `postgres`, and waits until it accepts connections. Without `hot_standby`, recovery has ended by then.
    ///
    /// # Errors
    /// Fails if the server cannot be started, or exits.
    pub async fn start(&mut self, postgres: Command) -> Result<(), TempServerError> {
        self.spawn(postgres)?;
        loop {
            if let Some(error) = self.exit_error() {
                return Err(error);
            }
            if self.is_ready() {
                return Ok(());
            }
            tokio::time::sleep(stop::POLL_INTERVAL).await;
        }
    }

    /// Returns whether the postmaster accepts connections. The lock file can be that of an earlier server.
    fn is_ready(&self) -> bool {
        let pid = self.postmaster.as_ref().map(|child| child.id().cast_signed());
        let text = os_account::read_to_string(self.data_dir.join(LOCK_FILE)).ok();
        text.as_deref().and_then(LockFile::parse).is_some_and(|file| {
            Some(file.pid) == pid && !file.single_user && file.status == Some(PostmasterStatus::Ready)
        })
    }

    /// Like [`TempServer::start`], for a server in recovery. Replay ends the server if the primary had more prepared
    /// transactions than it allows, so it is started again with the primary's limit.
    ///
    /// # Errors
    /// Fails if the server cannot be started, or exits for another reason.
    pub async fn recover(&mut self, postgres: impl Fn() -> Command) -> Result<(), TempServerError> {
        let configured = file_settings(&self.data_dir)
            .get(MAX_PREPARED)
            .and_then(|it| it.parse::<u32>().ok());
        loop {
            let mut command = postgres();
            // `None`, an unknown limit, is lower than any value.
            let limit = self.recorded_max_prepared().max(configured);
            if let Some(value) = limit {
                command.arg(format!("--{MAX_PREPARED}={value}"));
            }
            match self.start(command).await {
                // Replay has reached a higher limit, so start again with that.
                Err(TempServerError::Exited { .. }) if self.recorded_max_prepared() > limit => {}
                result => return result,
            }
        }
    }

    /// Returns the primary's `max_prepared_transactions` at the position that recovery has reached.
    fn recorded_max_prepared(&self) -> Option<u32> {
        let mut limits = self.recorded_limits()?.into_iter();
        limits.find_map(|(name, value)| (name == MAX_PREPARED).then_some(value))
    }

    /// Returns the limits that the primary had at the position that recovery has reached.
    #[must_use]
    pub fn recorded_limits(&self) -> Option<Vec<(&'static str, u32)>> {
        pg_formats::layout::recorded_limits(&os_account::read(self.data_dir.join("global/pg_control")).ok()?)
    }

    /// If the server has exited, returns an error with the last relevant lines of its log, redacted.
    pub fn exit_error(&mut self) -> Option<TempServerError> {
        let exit = self.postmaster.as_mut()?.try_wait().transpose()?;
        let log = redact::server_log(&os_account::read_log(self.log_path(), 0).unwrap_or_default());
        let log_tail = Vec::from_iter(relevant_lines(&log, LOG_LINES).into_iter().map(str::to_owned));
        Some(match exit {
            Ok(status) => TempServerError::Exited { status, log_tail },
            Err(source) => TempServerError::Wait { source, log_tail },
        })
    }

    /// Shuts the server down cleanly, and waits until it has exited.
    ///
    /// # Errors
    /// Fails unless the server exits successfully.
    pub async fn shut_down(&mut self) -> Result<(), TempServerError> {
        if let Some(child) = &mut self.postmaster
            && matches!(child.try_wait(), Ok(None))
        {
            stop::signal(child.id().cast_signed(), nix::sys::signal::SIGINT);
        }
        while self.postmaster.is_some() {
            match self.exit_error() {
                Some(TempServerError::Exited { status, .. }) if status.success() => self.postmaster = None,
                Some(error) => return Err(error),
                None => tokio::time::sleep(stop::POLL_INTERVAL).await,
            }
        }
        Ok(())
    }
}

/// Blocks the thread.
impl Drop for TempServer {
    fn drop(&mut self) {
        if let Some(child) = &mut self.postmaster {
            stop::stop_child(child);
        }
        if let Some(report) = self.remove_on_drop
            && let Err(error) = stop_and_remove(&self.dir)
        {
            report(&error);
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
/// `postgres` must already have its account, because a later change of user would reset the signal.
#[allow(unsafe_code, reason = "the signal must be set between fork and exec")]
fn set_parent_death_signal(postgres: &mut Command) {
    // SAFETY: between fork and exec this makes one system call and allocates nothing.
    unsafe {
        postgres.pre_exec(|| {
            nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGQUIT).map_err(io::Error::from)
        });
    }
}
