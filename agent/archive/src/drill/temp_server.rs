//! A temporary server for restore drills (test restores of a backup). It runs in a directory next to the data
//! directory, without a network and at the lowest priority.
//!
//! The server and its files are removed on drop, or at the next start of the agent.

use crate::ArchiveConfig;
use agent_ports::BackupSource;
use pg_formats::layout::ControlLayout;
use pg_temp_server::{StopPolicy, TempServerError};
use repository::{RecoveryTarget, Tablespace, TablespaceError, TablespaceMapping, TablespaceRemap};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// How long the server may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of log lines in the error for a server that has exited.
const LOG_LINES: usize = 6;
/// The name of the `pg_hba.conf` replacement for the temporary server.
pub(super) const HBA_FILE: &str = "pgctl-drill-hba.conf";
pub(crate) use pg_temp_server::PORT;

/// The temporary directory, and the server in it once it is started.
pub(crate) struct TempServer {
    dir: PathBuf,
    pub(crate) superuser: String,
    pub(crate) major: u32,
    server: pg_temp_server::TempServer,
    /// The limits with which the server was last started.
    limits: Vec<String>,
    /// Released only after everything is removed, because the next drill uses the same directory.
    lock: Option<OwnedMutexGuard<()>>,
}

impl TempServer {
    /// Creates the empty directories, after removing any leftovers of an earlier drill.
    pub(crate) fn create(
        config: &ArchiveConfig,
        superuser: &str,
        major: u32,
        lock: OwnedMutexGuard<()>,
    ) -> Result<TempServer, TempServerError> {
        let dir = temp_dir_path(config);
        stop_and_remove(&dir)?;
        let temp_server = TempServer {
            server: pg_temp_server::TempServer::in_dir(&dir),
            dir,
            superuser: superuser.to_owned(),
            major,
            limits: Vec::new(),
            lock: Some(lock),
        };
        pg_temp_server::check_socket_dir(&temp_server.sockets())?;
        for dir in [
            temp_server.dir.clone(),
            temp_server.data(),
            temp_server.sockets(),
            temp_server.tablespaces(),
        ] {
            os_account::managed::create_dir(&dir, 0o700)
                .map_err(|source| TempServerError::Create { path: dir, source })?;
        }
        Ok(temp_server)
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.server.data_dir().to_owned()
    }

    pub(crate) fn tablespaces(&self) -> PathBuf {
        self.dir.join("tablespaces")
    }

    /// Maps the tablespaces into the temporary directory.
    pub(crate) fn tablespace_mappings(
        &self,
        tablespaces: &[Tablespace],
    ) -> Result<Vec<TablespaceMapping>, TablespaceError> {
        let dir = self.tablespaces();
        let remaps: Vec<TablespaceRemap> = tablespaces
            .iter()
            .map(|tablespace| {
                TablespaceRemap::new(&tablespace.location, &dir.join(tablespace.oid.to_string()))
            })
            .collect();
        repository::map_tablespaces(tablespaces, &remaps)
    }

    /// Returns the directory for the server's socket and for the socket that serves its WAL. Its name is short because
    /// the length of a socket path is limited.
    pub(crate) fn sockets(&self) -> PathBuf {
        self.dir.join("s")
    }

    pub(crate) fn start(&mut self, source: &dyn BackupSource) -> Result<(), TempServerError> {
        let mut postgres = source.low_priority_command("postgres");
        self.limits = self.recorded_limits().unwrap_or_default();
        postgres.args(&self.limits);
        let path = self.server.log_path().to_owned();
        self.server
            .create_log()
            .map_err(|source| TempServerError::Create { path, source })?;
        self.server
            .spawn(postgres, StopPolicy::KillAndContinue(STOP_TIMEOUT))
            .map_err(TempServerError::Spawn)
    }

    /// Returns whether recovery has passed a change of the limits since the server was started. A hot standby exits if
    /// they were raised, and continues from there when it is started again.
    pub(super) fn limits_have_changed(&self) -> bool {
        self.recorded_limits().is_some_and(|limits| limits != self.limits)
    }

    /// Returns, as arguments of `postgres`, the limits that the primary had at the position that recovery has reached.
    fn recorded_limits(&self) -> Option<Vec<String>> {
        let control = os_account::read(self.data().join("global/pg_control")).ok()?;
        let word = |at: usize| Some(u32::from_ne_bytes(*control.get(at..)?.first_chunk()?));
        let layout = ControlLayout::of(word(ControlLayout::VERSION)?)?;
        let limits = [
            ("max_connections", layout.max_connections),
            ("max_worker_processes", layout.max_worker_processes),
            ("max_wal_senders", layout.max_wal_senders),
            ("max_prepared_transactions", layout.max_prepared_transactions),
            ("max_locks_per_transaction", layout.max_locks_per_transaction),
        ];
        let argument = |(name, at)| Some(format!("--{name}={}", word(at)?));
        limits.into_iter().map(argument).collect()
    }

    /// If the server has exited, returns an error with the end of its log.
    pub(crate) fn exit_error(&mut self) -> Option<TempServerError> {
        self.server.exit_error(LOG_LINES)
    }
}

impl Drop for TempServer {
    fn drop(&mut self) {
        let server = std::mem::replace(&mut self.server, pg_temp_server::TempServer::in_dir(&self.dir));
        let (dir, lock) = (self.dir.clone(), self.lock.take());
        // Stopping a server blocks, and this may run on an async thread.
        std::thread::spawn(move || {
            drop(server);
            if let Err(error) = stop_and_remove(&dir) {
                tracing::warn!(
                    %error,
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
pub(crate) fn stop_and_remove(dir: &Path) -> Result<(), TempServerError> {
    pg_temp_server::stop_and_remove(dir, STOP_TIMEOUT)
}

/// Returns settings that override the restored configuration: no network, no background work, little memory and no
/// durability. With `pauses`, the server waits in hot standby at its recovery target.
pub(super) fn settings(
    temp_server: &TempServer,
    target: &RecoveryTarget,
    pauses: bool,
) -> Vec<(&'static str, String)> {
    let text = str::to_owned;
    let mut all = vec![
        ("cluster_name", text("drill")),
        ("port", PORT.to_string()),
        (
            "unix_socket_directories",
            temp_server.sockets().display().to_string(),
        ),
        (
            "hba_file",
            temp_server.data().join(HBA_FILE).display().to_string(),
        ),
        // Preloaded libraries could otherwise run their jobs on this copy too.
        ("shared_preload_libraries", String::new()),
        ("session_preload_libraries", String::new()),
        ("max_wal_size", text("1GB")),
    ];
    all.extend(pg_temp_server::disposable().map(|(name, value)| (name, text(value))));
    if pauses {
        all.extend([
            ("hot_standby", text("on")),
            ("recovery_target_action", text("pause")),
        ]);
    } else {
        // A hot standby stops its recovery where the primary raised a limit such as `max_connections`.
        all.push(("hot_standby", text("off")));
        if *target != RecoveryTarget::Latest {
            all.push(("recovery_target_action", text("promote")));
        }
    }
    all
}
