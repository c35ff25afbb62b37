//! Manages the temporary server on which a major upgrade is rehearsed. It runs the new version with this server's
//! configuration, but has no background workers and cannot open connections.
//!
//! `programs().run` calls its closure with each line of a program's output, and omits the line from the output if the
//! closure returns true. `|_| false` therefore keeps every line.

use super::deny_connections::deny_connections;
use crate::configuration::conf_text::{quote_setting, sql_literal};
use crate::configuration::external_config::{portable_settings, render_imported};
use crate::configuration::operator_files::{operator_files, write_operator_file};
use crate::data_directory::directories::remove_tree;
use crate::data_directory::durable_file;
use crate::processes::program::Program;
use crate::{LocalServer, PgError, PgUpgrade, Successor, TreeKiller};
use pg_temp_server::TempServer;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

const KILL_TIMEOUT: Duration = Duration::from_secs(15);
/// Overrides the real server's settings, in addition to those of every temporary server.
const OWN_SETTINGS: [(&str, &str); 2] = [("max_worker_processes", "0"), ("port", "5432")];

/// The parameters that would lead the temporary server to the real one's files.
const FILE_LOCATIONS: [&str; 4] = ["data_directory", "hba_file", "ident_file", "external_pid_file"];

/// How the temporary server runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RehearsalMode {
    Normal,
    /// The mode in which `pg_upgrade` loads a schema.
    BinaryUpgrade,
}

/// The directory is not named `DATA_DIR.*`, because a concurrent plan would report that as the operator's.
fn temp_server(successor: &Successor) -> TempServer {
    let dir = successor.stage_dir("_pgctl_tmp");
    TempServer::new(dir.clone(), dir.join("server.log"))
}

impl PgUpgrade<'_> {
    /// Returns whether `role` exists, can log in, and has no privilege with which it could change a standby or its
    /// machine.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn is_unprivileged(self, role: &str) -> Result<bool, PgError> {
        let sql = format!(
            "SELECT count(*) FROM pg_roles r WHERE rolname = {} AND rolcanlogin AND NOT EXISTS (SELECT FROM pg_roles p \
             WHERE (p.rolsuper OR p.rolreplication OR p.rolname ~ '^pg_(execute_server_program|.*_server_files)$') \
             AND pg_has_role(r.oid, p.oid, 'MEMBER'))",
            sql_literal(role)
        );
        let timeout = std::time::Duration::from_secs(10);
        let session = self.instance.sessions().session(&[], timeout).await?;
        Ok(session.text("check a role", &sql, timeout).await?.as_deref() == Some("1"))
    }

    /// Creates the temporary server's data directory. The caller must call `end_rehearsal`, even after an error.
    pub async fn init_rehearsal(self, successor: &Successor) -> Result<(), PgError> {
        self.remove_rehearsal(successor).await?;
        let initdb = self
            .matching_initdb(successor, temp_server(successor).data_dir())
            .await?;
        self.instance
            .programs()
            .run(initdb.arg("--no-sync"), |_| false)
            .await
            .map(drop)
    }

    /// Runs `pg_upgrade --check` against the temporary directory, which must not be configured yet.
    pub async fn check_rehearsal(self, successor: &Successor) -> Result<(), PgError> {
        let server = temp_server(successor);
        self.run_pg_upgrade(successor, &self.config.data_dir, server.data_dir(), &["--check"])
            .await
    }

    /// Gives the temporary server this server's configuration, with the `minimums` that the upgrade raises.
    pub async fn configure_rehearsal(
        self,
        successor: &Successor,
        minimums: &BTreeMap<String, u64>,
    ) -> Result<(), PgError> {
        // Ask the new version which parameters it has.
        let mut known_parameters = BTreeSet::new();
        let collect_parameter_name = |line: &str| {
            known_parameters.extend(line.split('\t').next().map(str::to_ascii_lowercase));
            true
        };
        self.instance
            .programs()
            .run(
                Program::new("postgres")
                    .with_bin_dir(&successor.bin_dir)
                    .arg("--describe-config"),
                collect_parameter_name,
            )
            .await?;
        let (directory, minimums) = (temp_server(successor).data_dir().to_owned(), minimums.clone());
        self.instance
            .run_blocking(move |instance| {
                instance
                    .pg_upgrade()
                    .write_rehearsal_configuration(&directory, &known_parameters, &minimums)
            })
            .await
    }

    /// Starts or restarts the temporary server.
    pub async fn start_rehearsal(
        self,
        successor: &Successor,
        mode: RehearsalMode,
    ) -> Result<LocalServer, PgError> {
        self.stop_rehearsal(successor).await?;
        let (server, programs) = (temp_server(successor), self.instance.programs());
        let mut start = programs.program_command(&successor.bin_dir.join("pg_ctl"));
        start
            .envs(programs.account.environment.variables())
            .args(server.pg_ctl_start_args())
            .arg("--wait");
        if mode == RehearsalMode::BinaryUpgrade {
            start.arg("--options=-b");
        }
        deny_connections(&mut start);
        let output = tokio::process::Command::from(start).output().await;
        let output = output.map_err(|source| PgError::Process {
            action: "start a temporary server".to_owned(),
            source,
        })?;
        if !output.status.success() {
            return Err(PgError::StartFailed {
                output: server
                    .last_fatal_message()
                    .unwrap_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned()),
                log: server.log_path().to_owned(),
            });
        }
        Ok(self.server_at(server.data_dir(), pg_temp_server::PORT))
    }

    async fn stop_rehearsal(self, successor: &Successor) -> Result<(), PgError> {
        let server = temp_server(successor);
        if !server.has_pid_file() {
            return Ok(());
        }
        let pg_ctl = Program::new("pg_ctl").with_bin_dir(&successor.bin_dir);
        let stop = server.pg_ctl_stop_args().into_iter().fold(pg_ctl, Program::arg);
        self.instance.programs().run(stop, |_| false).await.map(drop)
    }

    /// Stops the temporary server and removes its directory.
    pub async fn end_rehearsal(self, successor: &Successor) -> Result<(), PgError> {
        // A shutdown releases the shared memory. If it fails, the server is killed.
        let _ = tokio::time::timeout(KILL_TIMEOUT, self.stop_rehearsal(successor)).await;
        self.remove_rehearsal(successor).await
    }

    /// Writes the temporary server's configuration. As in a real upgrade, settings that the new version lacks are
    /// omitted.
    fn write_rehearsal_configuration(
        self,
        temp_dir: &Path,
        known_parameters: &BTreeSet<String>,
        minimums: &BTreeMap<String, u64>,
    ) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        for (name, content) in operator_files(data_dir)? {
            write_operator_file(data_dir, temp_dir, &name, &content)?;
        }
        // Merge the settings. Each source overrides the earlier ones: `postgresql.conf`, the operator's parameters,
        // `postgresql.auto.conf`, the minimums, and finally the overrides.
        let main_conf_path = data_dir.join("postgresql.conf");
        let mut settings = portable_settings(&main_conf_path);
        let operator_parameters = self
            .instance
            .conf_state()
            .last_conf()
            .map(|conf| self.instance.user_settings().operator_settings(&conf).parameters);
        settings.extend(
            operator_parameters
                .into_iter()
                .flatten()
                .map(|(name, value)| (name.to_ascii_lowercase(), value)),
        );
        settings.extend(portable_settings(&data_dir.join("postgresql.auto.conf")));
        settings.extend(
            minimums
                .iter()
                .map(|(name, value)| (name.clone(), value.to_string())),
        );
        // A name with a dot belongs to an extension, so `--describe-config` does not list it.
        settings.retain(|name, _| known_parameters.contains(name) || name.contains('.'));
        settings.retain(|name, _| !FILE_LOCATIONS.contains(&name.as_str()));
        settings.extend(
            pg_temp_server::disposable()
                .chain(OWN_SETTINGS)
                .map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
        let socket_dir = quote_setting(&temp_dir.display().to_string());
        let text = format!(
            "{}unix_socket_directories = {socket_dir}\n",
            render_imported(&main_conf_path, &settings)
        );
        durable_file::replace(&temp_dir.join("postgresql.conf"), text, 0o600).map(drop)
    }

    /// Kills the temporary server and removes its directory, including the leftovers of an interrupted rehearsal.
    async fn remove_rehearsal(self, successor: &Successor) -> Result<(), PgError> {
        let temp_dir = temp_server(successor).data_dir().to_owned();
        self.instance
            .run_blocking(move |instance| {
                if !temp_dir.exists() {
                    return Ok(());
                }
                let killer =
                    TreeKiller::for_server("rehearsal", &instance.config().node_name, &temp_dir, &temp_dir);
                killer.kill(KILL_TIMEOUT).map_err(|failed| PgError::Unusable {
                    path: temp_dir.clone(),
                    why: failed.to_string(),
                })?;
                remove_tree(&temp_dir)
            })
            .await
    }
}
