//! A temporary server for restore drills (test restores of a backup). It runs in a directory next to the data
//! directory, without a network and at the lowest priority.
//!
//! The server and its files are removed on drop, or at the next start of the agent.

use crate::ArchiveConfig;
use agent_ports::BackupSource;
use pg_temp_server::{Purpose, TempServerError};
use repository::{RecoveryTarget, Tablespace, TablespaceError, TablespaceMapping, TablespaceRemap};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tokio::sync::OwnedMutexGuard;

pub(crate) use pg_temp_server::PORT;

/// The temporary directory, and the server in it once it is started.
pub(crate) struct TempServer {
    pub(crate) superuser: String,
    pub(crate) major: u32,
    server: pg_temp_server::TempServer,
    /// The highest limits with which the server was started. Each start replays the earlier changes again.
    limits: BTreeMap<&'static str, u32>,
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
        let report = |error: &TempServerError| {
            tracing::warn!(%error, "could not remove temporary directory; will retry at the next agent start");
        };
        let temp_server = TempServer {
            server: pg_temp_server::TempServer::create(&temp_dir_path(config), report)?,
            superuser: superuser.to_owned(),
            major,
            limits: BTreeMap::new(),
            lock: Some(lock),
        };
        for dir in [temp_server.data(), temp_server.tablespaces()] {
            os_account::managed::create_dir(&dir, 0o700)
                .map_err(|source| TempServerError::Create { path: dir, source })?;
        }
        Ok(temp_server)
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.server.data_dir().to_owned()
    }

    pub(crate) fn tablespaces(&self) -> PathBuf {
        self.sockets().join("tablespaces")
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

    pub(crate) fn sockets(&self) -> &Path {
        self.server.dir()
    }

    /// Replaces the restored configuration.
    pub(super) fn configure(&mut self) -> Result<(), TempServerError> {
        let production = pg_temp_server::file_settings(self.server.data_dir());
        self.server
            .configure(Purpose::Reading, &production, &[("cluster_name", "drill")])
    }

    pub(crate) fn start(&mut self, source: &dyn BackupSource) -> Result<(), TempServerError> {
        let mut postgres = source.low_priority_command("postgres");
        self.limits.extend(self.raised_limits());
        postgres.args(
            self.limits
                .iter()
                .map(|(name, value)| format!("--{name}={value}")),
        );
        self.server.spawn(postgres)
    }

    /// Returns the limits that were higher on the primary, at the position that recovery has reached. The server can exit
    /// there, and continues when it is started again.
    pub(super) fn raised_limits(&self) -> Vec<(&'static str, u32)> {
        let recorded = self.server.recorded_limits().into_iter().flatten();
        recorded
            .filter(|(name, value)| self.limits.get(name) < Some(value))
            .collect()
    }

    /// If the server has exited, returns an error with the end of its log.
    pub(crate) fn exit_error(&mut self) -> Option<TempServerError> {
        self.server.exit_error()
    }
}

impl Drop for TempServer {
    fn drop(&mut self) {
        let placeholder = pg_temp_server::TempServer::in_dir(Path::new(""));
        let parts = (std::mem::replace(&mut self.server, placeholder), self.lock.take());
        // Stopping a server blocks, and this may run on an async thread.
        std::thread::spawn(move || drop(parts));
    }
}

/// Returns the path of the temporary directory, whether or not it exists.
pub(crate) fn temp_dir_path(config: &ArchiveConfig) -> PathBuf {
    let mut name = config.data_dir.file_name().unwrap_or_default().to_owned();
    name.push(".pgctl-drill");
    config.data_dir.with_file_name(name)
}

/// Returns the settings with which the server waits in hot standby at its recovery target.
pub(super) fn pause_settings() -> Vec<(&'static str, String)> {
    vec![
        ("hot_standby", "on".to_owned()),
        ("recovery_target_action", "pause".to_owned()),
    ]
}

/// Returns the settings with which the server is promoted at `target`.
pub(super) fn promote_settings(target: &RecoveryTarget) -> Vec<(&'static str, String)> {
    match target {
        RecoveryTarget::Latest => Vec::new(),
        _ => vec![("recovery_target_action", "promote".to_owned())],
    }
}
