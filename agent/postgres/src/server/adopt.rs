//! Supports adopting a server that pgctl did not start, without restarting it.

use crate::configuration::conf::INCLUDE_FILE;
use crate::server::lifecycle::STANDBY_SIGNAL;
use crate::{Lifecycle, PgError, ServerConf};
use pg_conf_files::setting_lines;
use std::path::Path;

/// Returns whether a tool other than pgctl, such as Patroni or `pg_basebackup -R`, set this data directory up as a
/// standby.
pub(crate) fn is_external_standby(data_dir: &Path) -> bool {
    // The agent removes this setting before it starts a server.
    let has_upstream = || {
        let lines = setting_lines(&data_dir.join("postgresql.auto.conf"));
        let last = lines.iter().rfind(|line| line.name == "primary_conninfo");
        last.is_some_and(|line| !line.value.is_empty())
    };
    data_dir.join(STANDBY_SIGNAL).exists() && (!data_dir.join(INCLUDE_FILE).exists() || has_upstream())
}

impl Lifecycle<'_> {
    /// Adds the agent's `pg_hba.conf` entries to the running server, and changes nothing else yet. Does nothing if an
    /// agent has configured the server before.
    pub async fn allow_agent_access(self) -> Result<(), PgError> {
        if self.instance.process().pid().is_none() || self.config.data_dir.join(INCLUDE_FILE).exists() {
            return Ok(());
        }
        let instance = self.instance.clone();
        let task = tokio::task::spawn_blocking(move || {
            let conf = ServerConf::standalone();
            crate::configuration::hba_repair::restore_ownership(instance.data_dir());
            instance.config_files().write_admission_files(&conf)?;
            instance.config_files().write_hba_files(&conf)
        });
        task.await.map_err(|error| PgError::Process {
            action: "write pg_hba.conf for the running server".to_owned(),
            source: std::io::Error::other(error),
        })??;
        self.instance.reloader().signal_reload()
    }
}
