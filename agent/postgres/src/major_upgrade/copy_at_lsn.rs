//! Prepares the data for an online major upgrade: a local copy of the running server, recovered to an exact LSN.
//!
//! `pg_upgrade` then converts the copy into the *successor*, the new version's data directory. Logical replication
//! delivers the changes after that LSN, so the old server keeps serving clients throughout.

use crate::major_upgrade::pg_upgrade::Successor;
use crate::processes::program::Program;
use crate::replication::slots::UPGRADE_SLOT_PREFIX;
use crate::{PgError, PgUpgrade, data_directory::durable_file};
use pg_formats::Lsn;
use pg_temp_server::{Purpose, TempServer};
use std::time::Duration;

const SQL_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the name of the slot that retains the WAL that the copy still needs.
fn copy_slot_name() -> String {
    format!("{UPGRADE_SLOT_PREFIX}copy")
}

impl PgUpgrade<'_> {
    /// Takes a base backup of the running server, which `pg_upgrade` will later convert into `successor`.
    pub async fn take_upgrade_copy(self, successor: &Successor) -> Result<(), PgError> {
        mounts::require_mounted(&successor.copy_dir())?;
        self.drop_copy_slot().await?;
        let mut base_backup = self.with_local_connection(Program::new("pg_basebackup"));
        for argument in self.instance.tablespaces().map_tablespaces_of_copy()? {
            base_backup = base_backup.arg(argument);
        }
        let base_backup = base_backup
            .arg("--pgdata")
            .arg(successor.copy_dir())
            .arg("--wal-method=stream")
            .arg("--checkpoint=fast")
            .arg("--create-slot")
            .arg(format!("--slot={}", copy_slot_name()));
        self.instance
            .programs()
            .run(base_backup, |_| false)
            .await
            .map(drop)
    }

    /// Replays exactly the commits before `end` on the copy, promotes it, and shuts it down.
    pub async fn recover_copy_to(self, successor: &Successor, end: Lsn) -> Result<(), PgError> {
        let copy = successor.copy_dir();
        self.instance.tablespaces().require_no_newer_tablespace(&copy)?;
        let config = self.config;
        let port = config.port;
        let upstream = crate::write_conninfo(&[
            ("host", &config.socket_dir.to_string_lossy()),
            ("port", &port.to_string()),
            ("user", &config.superuser),
            ("application_name", "pgctl-upgrade"),
        ]);
        let (slot, end) = (copy_slot_name(), end.to_string());
        let recovery = [
            ("primary_slot_name", slot.as_str()),
            ("primary_conninfo", &upstream),
            ("recovery_target_lsn", &end),
            ("recovery_target_inclusive", "off"),
            ("recovery_target_action", "promote"),
        ];
        let mut server = TempServer::new(&copy, copy.clone());
        server.configure(
            Purpose::Copy,
            &pg_conf_files::file_settings(&config.data_dir),
            &recovery,
        )?;
        durable_file::replace(&copy.join("standby.signal"), "", 0o600)?;
        server
            .start(self.instance.programs().postgres(self.instance.binaries().dir()))
            .await?;
        server.shut_down().await?;
        self.drop_copy_slot().await
    }

    /// Drops the slot that retained WAL for the copy.
    pub async fn drop_copy_slot(self) -> Result<(), PgError> {
        const ACTION: &str = "drop the replication slot used for the copy";
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        let sql = format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{}' AND NOT active",
            copy_slot_name()
        );
        session.execute(ACTION, &sql, SQL_TIMEOUT).await
    }

    /// Adds the arguments that connect `program` to this server over its Unix socket.
    fn with_local_connection(self, program: Program) -> Program {
        let config = self.config;
        program
            .arg(format!("--host={}", config.socket_dir.display()))
            .arg(format!("--port={}", config.port))
            .arg(format!("--username={}", config.superuser))
            .arg("--no-password")
    }
}
