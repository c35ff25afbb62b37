//! Prepares the data for an online major upgrade: a local copy of the running server, recovered to an exact LSN.
//!
//! `pg_upgrade` then converts the copy into the *successor*, the new version's data directory. Logical replication
//! delivers the changes after that LSN, so the old server keeps serving clients throughout.

use crate::configuration::schedulers::START_WITHOUT_JOBS;
use crate::major_upgrade::pg_upgrade::Successor;
use crate::processes::program::Program;
use crate::replication::slots::UPGRADE_SLOT_PREFIX;
use crate::sql::session::{Session, TEMPLATE_DATABASE};
use crate::{PgError, PgUpgrade, data_directory::durable_file};
use pg_formats::Lsn;
use pg_temp_server::TempServer;
use std::ffi::OsString;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(500);
/// How long the copy's server may take to create its `postmaster.pid`.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the name of the slot that retains the WAL that the copy still needs.
fn copy_slot_name() -> String {
    format!("{UPGRADE_SLOT_PREFIX}copy")
}

impl PgUpgrade<'_> {
    /// Takes a base backup of the running server, which `pg_upgrade` will later convert into `successor`.
    pub async fn take_upgrade_copy(self, successor: &Successor) -> Result<(), PgError> {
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
        // The copy runs briefly on the primary's host, and only the agent may connect.
        let settings = format!(
            "{}unix_socket_directories = {}\nport = {port}\narchive_mode = off\nrestore_command = ''\nprimary_slot_name = '{}'\n\
             primary_conninfo = {}\n\
             recovery_target_lsn = '{end}'\nrecovery_target_inclusive = off\nrecovery_target_action = promote\n",
            pg_temp_server::ISOLATION
                .map(|(name, value)| format!("{name} = '{value}'\n"))
                .concat(),
            pg_quote::setting(&copy.to_string_lossy()),
            copy_slot_name(),
            pg_quote::setting(&upstream),
        );
        // Append instead of replacing, because recovery needs any limits that `ALTER SYSTEM` has raised.
        let auto_conf = copy.join("postgresql.auto.conf");
        let mut text = os_account::read(&auto_conf).map_err(PgError::file("read", &auto_conf))?;
        text.extend(format!("\n{settings}{START_WITHOUT_JOBS}").bytes());
        durable_file::replace(&auto_conf, text, 0o600)?;
        durable_file::replace(&copy.join("standby.signal"), "", 0o600)?;
        // Start the copy as a standby of this server, and poll until it has reached the target and promoted itself.
        let server = TempServer::new(copy.clone(), copy.join("copy.log"));
        let pg_ctl = |args: Vec<OsString>| args.into_iter().fold(Program::new("pg_ctl"), Program::arg);
        self.instance
            .programs()
            .run(pg_ctl(server.pg_ctl_start_args()).arg("--no-wait"), |_| false)
            .await?;
        let begun = Instant::now();
        let target =
            pg_client::Target::socket(&copy, port, &config.superuser).with("dbname", TEMPLATE_DATABASE);
        let (action, sql) = ("check the recovery of the copy", "SELECT pg_is_in_recovery()");
        loop {
            if let Ok(session) = Session::open(&target, "the copy".to_owned(), START_TIMEOUT).await
                && let Ok(Some(in_recovery)) = session.text(action, sql, START_TIMEOUT).await
                && in_recovery == "f"
            {
                break;
            }
            if begun.elapsed() > START_TIMEOUT && !server.has_pid_file() {
                return Err(PgError::StartFailed {
                    output: server.log_tail(4).join(" | "),
                    log: server.log_path().to_owned(),
                });
            }
            tokio::time::sleep(POLL).await;
        }
        self.instance
            .programs()
            .run(pg_ctl(server.pg_ctl_stop_args()), |_| false)
            .await?;
        self.drop_copy_slot().await
    }

    /// Drops the slot that retained WAL for the copy.
    pub async fn drop_copy_slot(self) -> Result<(), PgError> {
        const ACTION: &str = "drop the replication slot used for the copy";
        let session = self.instance.sessions().session(&[], START_TIMEOUT).await?;
        let sql = format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{}' AND NOT active",
            copy_slot_name()
        );
        session.execute(ACTION, &sql, START_TIMEOUT).await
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
