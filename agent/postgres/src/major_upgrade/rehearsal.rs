//! Rehearses a major upgrade: starts a temporary server of the new version with this server's configuration, and loads
//! the schema into it. A `Successor` holds the new version's binaries and directories.
//!
//! `programs().run` calls its closure with each line of a program's output, and omits the line from the output if the
//! closure returns true. `|_| false` therefore keeps every line.

use crate::configuration::conf_text::{quote_setting, sql_literal};
use crate::configuration::external_config::{portable_settings, render_imported};
use crate::configuration::operator_files::{operator_files, write_operator_file};
use crate::data_directory::directories::remove_tree;
use crate::data_directory::durable_file;
use crate::processes::program::Program;
use crate::{PgError, PgUpgrade, Successor, TreeKiller};
use pg_temp_server::TempServer;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

const KILL_TIMEOUT: Duration = Duration::from_secs(15);
/// The settings that keep the temporary server from being reachable, archiving, or competing for the memory of the real
/// one.
const ISOLATION_SETTINGS: [(&str, &str); 12] = [
    ("listen_addresses", ""),
    ("port", "5432"),
    ("unix_socket_permissions", "0700"),
    ("archive_mode", "off"),
    ("synchronous_standby_names", ""),
    ("logging_collector", "off"),
    ("log_destination", "stderr"),
    ("lc_messages", "C"),
    ("shared_buffers", "64MB"),
    ("huge_pages", "off"),
    ("fsync", "off"),
    ("default_transaction_read_only", "off"),
];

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

    /// Returns the errors that the upgrade would encounter. `minimums` has the minimum values of the parameters that
    /// the upgrade raises.
    pub async fn rehearse(
        self,
        successor: &Successor,
        minimums: &BTreeMap<String, u64>,
    ) -> Result<Vec<String>, PgError> {
        let temp_dir = successor.stage_dir(".rehearsal");
        self.remove_rehearsal(&temp_dir).await?;
        let server = TempServer::new(temp_dir.clone(), temp_dir.join("server.log"));
        let result = match self.rehearse_in(successor, &server, minimums).await {
            // A program that fails is a finding of the rehearsal, not an error in running it.
            Err(PgError::Program { program, output, .. }) => {
                let message = server.last_fatal_message().unwrap_or(output);
                Ok(vec![format!("{program}: {message}")])
            }
            result => result,
        };
        self.remove_rehearsal(&temp_dir).await?;
        result
    }

    /// Runs the rehearsal on `server`, and returns the errors from loading the schema.
    async fn rehearse_in(
        self,
        successor: &Successor,
        server: &TempServer,
        minimums: &BTreeMap<String, u64>,
    ) -> Result<Vec<String>, PgError> {
        let temp_dir = server.data_dir();
        let config = self.config;
        let new_program = |name| Program::new(name).with_bin_dir(&successor.bin_dir);
        let username_option = format!("--username={}", config.superuser);
        // Initialize an empty cluster of the new version.
        let initdb = new_program("initdb")
            .arg("--pgdata")
            .arg(temp_dir)
            .arg(&username_option)
            .arg("--auth=trust")
            .arg("--no-sync");
        let options = self.matching_initdb_options(successor.major).await?;
        self.instance
            .programs()
            .run(options.iter().fold(initdb, Program::arg), |_| false)
            .await?;

        // Ask the new version which parameters it has, then configure and start the temporary server.
        let mut known_parameters = BTreeSet::new();
        let collect_parameter_name = |line: &str| {
            known_parameters.extend(line.split('\t').next().map(str::to_ascii_lowercase));
            true
        };
        self.instance
            .programs()
            .run(
                new_program("postgres").arg("--describe-config"),
                collect_parameter_name,
            )
            .await?;
        let (directory, minimums) = (temp_dir.to_owned(), minimums.clone());
        self.instance
            .run_blocking(move |instance| {
                instance
                    .pg_upgrade()
                    .configure_rehearsal(&directory, &known_parameters, &minimums)
            })
            .await?;
        let start = server
            .pg_ctl_start_args()
            .into_iter()
            .fold(new_program("pg_ctl"), Program::arg);
        self.instance
            .programs()
            .run(start.arg("--wait"), |_| false)
            .await?;

        // Dump the schema of the running server.
        let script = temp_dir.join("schema.sql");
        let dump = [
            "--schema-only",
            "--no-subscriptions",
            "--no-tablespaces",
            "--no-password",
            &username_option,
            "--file",
        ];
        let dump = dump
            .into_iter()
            .fold(new_program("pg_dumpall"), Program::arg)
            .arg(&script);
        let dump = dump
            .arg("--host")
            .arg(&config.socket_dir)
            .arg(format!("--port={}", config.port));
        self.instance.programs().run(dump, |_| false).await?;
        // Load the dump into the temporary server, and collect the errors.
        let load = [
            "-X",
            "-q",
            "--dbname=postgres",
            "--port=5432",
            "--output=/dev/null",
            &username_option,
            "--file",
        ];
        let load = load
            .into_iter()
            .fold(new_program("psql"), Program::arg)
            .arg(&script);
        // The dump also creates the superuser, which `initdb` has already done, so that error is expected.
        let superuser_exists_error = format!("role \"{}\" already exists", config.superuser);
        let mut errors = Vec::new();
        let collect_error = |line: &str| {
            let error = line.split_once("ERROR:  ").map(|(_, error)| error);
            errors.extend(
                error
                    .filter(|error| **error != superuser_exists_error)
                    .map(str::to_owned),
            );
            false
        };
        self.instance
            .programs()
            .run(load.arg("--host").arg(temp_dir), collect_error)
            .await?;
        Ok(errors)
    }

    /// Writes the temporary server's configuration. As in a real upgrade, settings that the new version lacks are
    /// omitted.
    fn configure_rehearsal(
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
        // `postgresql.auto.conf`, the minimums, and finally `ISOLATION_SETTINGS`.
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
        settings.extend(ISOLATION_SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let socket_dir = quote_setting(&temp_dir.display().to_string());
        let text = format!(
            "{}unix_socket_directories = {socket_dir}\n",
            render_imported(&main_conf_path, &settings)
        );
        durable_file::replace(&temp_dir.join("postgresql.conf"), text, 0o600).map(drop)
    }

    /// Kills the temporary server and removes its directory, including the leftovers of an interrupted rehearsal.
    async fn remove_rehearsal(self, temp_dir: &Path) -> Result<(), PgError> {
        let temp_dir = temp_dir.to_owned();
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
