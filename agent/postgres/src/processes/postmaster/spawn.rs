//! Starts the postmaster detached from the agent, so that the server outlives it. Also removes the stale lock files
//! that would prevent the start.

use crate::data_directory::durable_file;
use crate::processes::cgroup::Cgroup;
use crate::processes::proc_table::{DirId, Process};
use crate::{Lifecycle, PgError, ServerConf};
use pg_formats::lock_file::{LOCK_FILE, LockFile};
use std::ffi::CStr;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

/// Starts a server without a TCP port. Unlike a setting in a file, an argument shows a later agent that a restart opens
/// the port.
const SOCKET_ONLY_ARGUMENT: &str = "--listen-addresses=";

impl Lifecycle<'_> {
    /// Starts the postmaster in its own session and control group, so that neither the agent's exit nor a signal to its
    /// process group reaches it.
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
        let procs_file = self.instance.target().cgroup().and_then(Cgroup::open_procs_file);
        let detach = |command: &mut Command| detach_from_agent(command, procs_file);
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
                durable_file::remove(&path)?;
            }
        }
        Ok(())
    }
}

/// Makes the process of `command` leave the agent's session, and join the control group whose `cgroup.procs` is
/// `procs_file`.
#[allow(unsafe_code)]
fn detach_from_agent(command: &mut Command, procs_file: Option<File>) {
    // SAFETY: between fork and exec this makes system calls on descriptors and constants, and allocates nothing.
    unsafe {
        command.pre_exec(move || {
            nix::unistd::setsid()?;
            if let Some(procs_file) = &procs_file {
                // Writing "0" moves the writer into the group. A failure is tolerable, because a scan of the process
                // table also finds the server.
                libc::write(procs_file.as_raw_fd(), c"0".as_ptr().cast(), 1);
            }
            // The server must not inherit the agent's protection from the OOM killer.
            set_oom_score(c"0");
            Ok(())
        });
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
