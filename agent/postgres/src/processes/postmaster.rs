//! Starts the postmaster detached from the agent, detects its exit, and reads its startup logs.
//!
//! The server outlives the agent. A restarted agent therefore *adopts* the running postmaster: it finds the process and
//! monitors it like one that it started itself. Processes are tracked through pidfds, which cannot be confused with a
//! later process that reuses the ID.

use crate::processes::kill_target::KillTarget;
use crate::processes::proc_table::{DirId, Process, find_postmaster, is_postmaster};
use crate::{Lifecycle, PgError, ServerConf, ServerLogs, processes::pidfd};
use nix::sys::signal::Signal;
use nix::sys::wait::WaitStatus;
use parking_lot::Mutex;
use pg_formats::lock_file::{LOCK_FILE, LockFile};
use pg_formats::{PostmasterExit, relevant_lines};
use std::ffi::CStr;
use std::fs::OpenOptions;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How much of the end of the log is searched after a server has died.
const TAIL_BYTES: usize = 64 << 10;
const TAIL_LINES: usize = 5;
/// How long to wait for an adopted server's identity to be recorded before continuing in the background.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
/// An unexpected exit before this uptime counts as a crash.
const MIN_UPTIME: Duration = Duration::from_secs(30);

/// Starts a server without a TCP port. Unlike a setting in a file, an argument shows a later agent that a restart opens
/// the port.
const SOCKET_ONLY_ARGUMENT: &str = "--listen-addresses=";

/// Tracks the running postmaster, if any.
pub struct ServerProcess {
    /// What the agent needs to find and kill this server's processes: its postmaster and its control groups.
    target: Arc<KillTarget>,
    /// Publishes the postmaster's process ID, or `None` while no server runs.
    sender: watch::Sender<Option<i32>>,
    current: Mutex<Option<Arc<Postmaster>>>,
    last_unexpected_exit: Mutex<Option<String>>,
    last_exit: Mutex<PostmasterExit>,
    /// How often a server exited unexpectedly soon after its start.
    crashes: AtomicU64,
}

/// A handle to a postmaster that cannot be confused with another process.
pub struct Postmaster {
    pub pid: i32,
    fd: OwnedFd,
    /// Whether a shutdown was requested.
    stopping: AtomicBool,
    /// When the agent started it. `None` if it was adopted.
    started: Option<Instant>,
}

impl Postmaster {
    pub fn signal(&self, signal: Signal) -> Result<(), PgError> {
        pidfd::signal(&self.fd, signal).map_err(|source| PgError::Process {
            action: format!("send {signal} to the server"),
            source,
        })
    }

    /// Returns whether this agent started the server, and therefore as a standby.
    pub fn is_own_child(&self) -> bool {
        self.started.is_some()
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::SeqCst);
    }
}

impl ServerProcess {
    pub(crate) fn new(target: Arc<KillTarget>) -> ServerProcess {
        let (sender, _) = watch::channel(None);
        ServerProcess {
            target,
            sender,
            current: Mutex::default(),
            last_unexpected_exit: Mutex::default(),
            last_exit: Mutex::new(PostmasterExit::Unknown),
            crashes: AtomicU64::new(0),
        }
    }

    pub fn subscribe(&self) -> watch::Receiver<Option<i32>> {
        self.sender.subscribe()
    }

    pub fn current(&self) -> Option<Arc<Postmaster>> {
        self.current.lock().clone()
    }

    pub fn pid(&self) -> Option<i32> {
        self.current().map(|postmaster| postmaster.pid)
    }

    pub(crate) fn postmaster_process(&self) -> Option<Process> {
        self.pid().and_then(Process::read)
    }

    /// The postmaster's children.
    pub(crate) fn children(&self) -> Vec<Process> {
        self.postmaster_process()
            .map(|process| process.children())
            .unwrap_or_default()
    }

    /// Signals those of `pids` that are children of the postmaster.
    pub(crate) fn signal_children(&self, pids: &[i32], signal: Signal) {
        let processes = pids.iter().filter_map(|pid| Process::read(*pid));
        for child in processes.filter(|process| Some(process.parent) == self.pid()) {
            child.signal(signal);
        }
    }

    /// Describes how the last server exited, if that was unexpected.
    pub fn last_unexpected_exit(&self) -> Option<String> {
        self.last_unexpected_exit.lock().clone()
    }

    /// Returns how the last postmaster ended. One that is still running counts as stopped by the agent.
    pub(crate) fn last_exit(&self) -> PostmasterExit {
        *self.last_exit.lock()
    }

    /// Returns how often a server exited unexpectedly soon after its start.
    pub fn crashes(&self) -> u64 {
        self.crashes.load(Ordering::SeqCst)
    }

    /// Starts monitoring `pid`, if `is_same_process` confirms that it is still the expected process. Returns false
    /// otherwise. `started` is when this agent started the server, or `None` if it is adopted.
    fn monitor(
        self: &Arc<Self>,
        pid: i32,
        started: Option<Instant>,
        is_same_process: impl FnOnce() -> bool,
    ) -> std::io::Result<bool> {
        let fd = match pidfd::open(pid) {
            Ok(fd) => fd,
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Ok(false),
            Err(error) => return Err(error),
        };
        // Check only after opening the pidfd, which pins the process's identity.
        if !is_same_process() {
            return Ok(false);
        }
        let exit_watch = pidfd::watch(fd.try_clone()?)?;
        let postmaster = Arc::new(Postmaster {
            pid,
            fd,
            stopping: AtomicBool::new(false),
            started,
        });
        *self.current.lock() = Some(Arc::clone(&postmaster));
        *self.last_unexpected_exit.lock() = None;
        *self.last_exit.lock() = PostmasterExit::StoppedByAgent;
        self.target.set_postmaster(Some(pid));
        self.sender.send_replace(Some(pid));
        let process = Arc::clone(self);
        tokio::spawn(async move {
            if exit_watch.readable().await.is_ok() {
                process.on_exit(&postmaster);
            }
        });
        Ok(true)
    }

    /// Records an unexpected exit, and notifies the subscribers that no server is running.
    fn on_exit(&self, postmaster: &Postmaster) {
        let status = pidfd::reap(&postmaster.fd);
        if !postmaster.is_stopping() {
            self.record_unexpected_exit(postmaster, status);
        }
        self.target.set_postmaster(None);
        self.target
            .groups()
            .iter()
            .for_each(crate::processes::cgroup::Cgroup::remove_if_empty);
        *self.current.lock() = None;
        self.sender.send_replace(None);
    }

    /// Records the exit of a postmaster whose shutdown the agent has not requested. The agent may still have killed it.
    fn record_unexpected_exit(&self, postmaster: &Postmaster, status: Option<WaitStatus>) {
        if !self.target.was_killed(postmaster.pid) {
            *self.last_exit.lock() = match status {
                Some(WaitStatus::Exited(_, code)) => PostmasterExit::Exited(code),
                Some(WaitStatus::Signaled(_, signal, _)) => PostmasterExit::Signaled(signal as i32),
                _ => PostmasterExit::Unknown,
            };
        }
        *self.last_unexpected_exit.lock() = Some(describe_exit(status));
        // The exit counts as a crash only if it came soon after this agent started the server, and the agent did not
        // kill it.
        let ran_long_enough = postmaster
            .started
            .is_none_or(|started| started.elapsed() > MIN_UPTIME);
        if !ran_long_enough && !self.target.was_killed(postmaster.pid) {
            self.crashes.fetch_add(1, Ordering::SeqCst);
        }
    }
}

fn describe_exit(status: Option<WaitStatus>) -> String {
    match status {
        Some(WaitStatus::Exited(_, 0)) => "another program has shut the server down".to_owned(),
        Some(WaitStatus::Exited(_, code)) => {
            format!("the server exited unexpectedly with exit status {code}")
        }
        Some(WaitStatus::Signaled(_, signal, _)) => format!("the server was terminated by {signal}"),
        _ => "the server has stopped, but not at the agent's request".to_owned(),
    }
}

impl Lifecycle<'_> {
    /// Finds and monitors the running postmaster of this data directory, started by an earlier agent or an operator.
    /// Returns its process ID.
    ///
    /// Zombies, servers of other data directories, and processes that reuse the ID in a stale `postmaster.pid` are
    /// ignored.
    pub async fn adopt(self) -> Option<i32> {
        if let Some(pid) = self.instance.process().pid() {
            return Some(pid);
        }
        // Processes are matched to the data directory by its current identity (device and inode), not by its path.
        let dir_id = self.instance.target().refresh_dir_id()?;
        // A server that was started with an external configuration reads nothing that the agent writes, so it cannot be
        // managed.
        if self.instance.config_files().foreign_server_reason().is_some() {
            return None;
        }
        let from_pid_file = recorded_postmaster(&self.config.data_dir)
            .and_then(Process::read)
            .filter(|process| is_postmaster(process, dir_id));
        let process = from_pid_file.or_else(|| find_postmaster(dir_id))?;
        // The start time is `None`, because this agent did not start the server.
        let monitoring = self.instance.process().monitor(process.pid, None, || {
            process.still_alive() && process.serves(dir_id)
        });
        match monitoring {
            Ok(true) => {
                if let Err(error) = self.prepare_socket_dir() {
                    tracing::warn!(%error, "the running server will not be able to remove its socket files at exit");
                }
                self.record_identity_with_retries(process.pid).await;
                Some(process.pid)
            }
            Ok(false) => None,
            Err(error) => {
                tracing::error!(pid = process.pid, %error, "could not monitor the running server; its exit will not be detected");
                None
            }
        }
    }

    /// Records the server's identity durably, so that later agents can find and kill its processes. `is_only_server`
    /// means that all earlier servers are known to have stopped. Fails if this takes longer than `within`.
    pub(crate) async fn record_identity(
        self,
        pid: i32,
        is_only_server: bool,
        within: Duration,
    ) -> std::io::Result<()> {
        let target = Arc::clone(self.instance.target());
        let task = tokio::task::spawn_blocking(move || match Process::read(pid) {
            Some(process) => target.record_server(&process, is_only_server),
            // The process has already exited.
            None => Ok(()),
        });
        match tokio::time::timeout(within, task).await {
            Ok(result) => result.map_err(std::io::Error::other)?,
            Err(_) => Err(std::io::ErrorKind::TimedOut.into()),
        }
    }

    /// Records an adopted server's identity, and retries in the background on failure. A full disk is no reason to kill
    /// that server.
    async fn record_identity_with_retries(self, pid: i32) {
        // `is_only_server` is false, because adopting a server does not prove that earlier ones have stopped.
        let Err(error) = self.record_identity(pid, false, RECORD_TIMEOUT).await else {
            return;
        };
        tracing::error!(
            pid, %error,
            "could not record the running server in the agent's state_dir, retrying; free disk space there"
        );
        let instance = self.instance.clone();
        tokio::spawn(async move {
            while instance.process().pid() == Some(pid)
                && instance
                    .lifecycle()
                    .record_identity(pid, false, RECORD_TIMEOUT)
                    .await
                    .is_err()
            {
                tokio::time::sleep(RECORD_TIMEOUT).await;
            }
        });
    }

    /// Starts the postmaster in its own session and control group, so that neither the agent's exit nor a signal to its
    /// process group reaches it.
    #[allow(unsafe_code)]
    pub(crate) fn spawn_server(self, conf: &ServerConf) -> Result<i32, PgError> {
        // Create a new startup log. Note how long each log is now, so that `log_of_last_start` can skip older lines.
        let log = self.instance.server_logs().startup_log()?;
        self.instance
            .memory()
            .record_log_sizes(self.instance.server_logs().logs());
        let clone_log = || {
            log.try_clone()
                .map_err(PgError::file("open", &self.instance.server_logs().log_path()))
        };
        let data_dir = &self.config.data_dir;
        let procs_file = self
            .instance
            .target()
            .cgroup()
            .and_then(crate::processes::cgroup::Cgroup::open_procs_file);
        // This runs in the child process. Writing "0" to `cgroup.procs` moves the writer into that control group.
        let detach = |command: &mut Command| {
            // SAFETY: between fork and exec this makes system calls on descriptors and constants, and allocates
            // nothing.
            unsafe {
                command.pre_exec(move || {
                    nix::unistd::setsid()?;
                    if let Some(procs_file) = &procs_file {
                        // A failure is tolerable, because a scan of the process table also finds the server.
                        libc::write(procs_file.as_raw_fd(), c"0".as_ptr().cast(), 1);
                    }
                    // The server must not inherit the agent's protection from the OOM killer.
                    set_oom_score(c"0");
                    Ok(())
                });
            }
        };
        let mut command = self
            .instance
            .account()
            .command(&self.instance.binaries().program("postgres"), detach);
        command.envs(self.instance.account().environment.variables());
        add_server_arguments(&mut command, data_dir, conf);
        command
            .stdin(Stdio::null())
            .stdout(clone_log()?)
            .stderr(clone_log()?);
        let child = command.spawn().map_err(|source| PgError::Process {
            action: "start postgres".to_owned(),
            source,
        })?;
        let pid = child.id().cast_signed();
        let upstream = conf
            .upstream
            .as_ref()
            .map(|upstream_server| format!("{}:{}", upstream_server.host, upstream_server.port));
        tracing::info!(pid, upstream = upstream.as_deref(), "started PostgreSQL");
        // The process is our child and not reaped yet, so its ID cannot have been reused.
        self.instance
            .process()
            .monitor(pid, Some(Instant::now()), || true)
            .map_err(|source| PgError::Process {
                action: "monitor the server process".to_owned(),
                source,
            })?;
        Ok(pid)
    }

    /// Removes lock files from a crash that would block the next start. PostgreSQL assumes that any live process with
    /// the recorded ID is a server, and rejects a file without an ID. Call this only when no process uses the data
    /// directory.
    pub(crate) fn remove_stale_locks(self) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let socket_lock = self
            .config
            .socket_dir
            .join(format!(".s.PGSQL.{}.lock", self.config.port));
        for path in [data_dir.join(LOCK_FILE), socket_lock] {
            let Ok(content) = os_account::managed::read_to_string(&path) else {
                continue;
            };
            // A crash while the file was written leaves it without a process ID. Keep a file whose process is dead: it
            // does not block the start, and identifies the old shared memory segment.
            let is_stale = LockFile::parse(&content).is_none_or(|file| {
                let pid_is_in_use = !file.single_user && Process::read(file.pid).is_some();
                pid_is_in_use && file.data_dir.as_deref().and_then(DirId::of) == DirId::of(data_dir)
            });
            if is_stale {
                tracing::info!(path = %path.display(), "removed a stale lock file");
                crate::data_directory::durable_file::remove(&path)?;
            }
        }
        Ok(())
    }
}

fn add_server_arguments(command: &mut Command, data_dir: &Path, conf: &ServerConf) {
    command.arg("-D").arg(data_dir).arg("-c");
    command.arg(format!(
        "config_file={}",
        data_dir.join("postgresql.conf").display()
    ));
    command.args(conf.socket_only.then_some(SOCKET_ONLY_ARGUMENT));
    // A restored server gets its recovery target on the command line, so that it does not apply to the next start.
    for (name, value) in conf.recovery.iter().flat_map(|recovery| &recovery.settings) {
        command.arg("-c").arg(format!("{name}={value}"));
    }
}

/// Returns the process ID in `postmaster.pid`, unless it is that of a backend in single-user mode.
pub(crate) fn recorded_postmaster(data_dir: &Path) -> Option<i32> {
    let content = os_account::managed::read_to_string(data_dir.join(LOCK_FILE)).ok()?;
    LockFile::parse(&content)
        .filter(|file| !file.single_user)
        .map(|file| file.pid)
}

/// Sets this process's `oom_score_adj`, so that a child does not inherit the agent's protection from the OOM killer.
/// With `1000` it is killed first. Safe to call after a fork.
#[allow(unsafe_code)]
pub(crate) fn set_oom_score(score: &'static CStr) {
    // SAFETY: the strings are constants, the descriptor is closed again, and nothing is allocated, so this is safe
    // after a fork.
    unsafe {
        let fd = libc::open(
            c"/proc/self/oom_score_adj".as_ptr(),
            libc::O_WRONLY | libc::O_CLOEXEC,
        );
        if fd >= 0 {
            libc::write(fd, score.as_ptr().cast(), score.count_bytes());
            libc::close(fd);
        }
    }
}

impl ServerLogs<'_> {
    /// Returns the file that the server logs to until its logging collector starts.
    pub(crate) fn log_path(self) -> PathBuf {
        self.config.sibling_path(".log").join("startup.log")
    }

    /// Creates a new `startup.log` for the server's standard output and standard error.
    fn startup_log(self) -> Result<std::fs::File, PgError> {
        crate::data_directory::durable_file::ensure_dir(&self.config.sibling_path(".log"), 0o750)?;
        let path = self.log_path();
        // Keep the previous file, which may explain why this start was necessary.
        match os_account::managed::rename(&path, path.with_extension("log.1")) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(PgError::file("rename", &path)(error));
            }
            _ => {}
        }
        let mut options = OpenOptions::new();
        options.create_new(true).append(true).mode(0o640);
        // The 0 means no additional `open(2)` flags.
        os_account::managed::open(&path, &options, 0).map_err(PgError::file("create", &path))
    }

    /// Returns the server's log files and their sizes, newest first.
    pub(crate) fn logs(self) -> Vec<(PathBuf, u64)> {
        let entries = std::fs::read_dir(self.config.sibling_path(".log"))
            .into_iter()
            .flatten()
            .flatten();
        let mut logs: Vec<_> = entries
            .filter_map(|entry| {
                let metadata = entry.metadata().ok().filter(std::fs::Metadata::is_file)?;
                Some((metadata.modified().ok()?, entry.path(), metadata.len()))
            })
            .collect();
        logs.sort();
        logs.into_iter()
            .rev()
            .map(|(_, path, length)| (path, length))
            .collect()
    }

    /// Returns everything that was logged since the last server start.
    pub(crate) fn log_of_last_start(self) -> String {
        let sizes_at_start = self.memory.log_sizes_at_start();
        let mut text = String::new();
        for (path, _) in self.logs() {
            let size_at_start = sizes_at_start
                .iter()
                .find(|(earlier, _)| *earlier == path)
                .map_or(0, |(_, length)| *length);
            text.push_str(&os_account::read_log(&path, size_at_start).unwrap_or_default());
        }
        text
    }

    /// Returns the server's last significant log lines, and the file that contains them.
    pub(crate) fn log_tail(self) -> (String, PathBuf) {
        let newest = self.logs().into_iter().find(|(_, length)| *length > 0);
        let path = newest.map_or_else(|| self.log_path(), |(path, _)| path);
        // Read from byte 0, and keep only the last `TAIL_BYTES`.
        let bytes = os_account::read_log(&path, 0).unwrap_or_default().into_bytes();
        let tail = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(TAIL_BYTES)..]).into_owned();
        (
            relevant_lines(&redact::server_log(&tail), TAIL_LINES).join(" | "),
            path,
        )
    }
}
