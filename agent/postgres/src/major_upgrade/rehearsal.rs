//! Manages the temporary server on which a major upgrade is rehearsed. It runs the new version, which first
//! judges this server's whole configuration.
//!
//! `programs().run` calls its closure with each line of a program's output, and omits the line from the output if the
//! closure returns true. `|_| false` therefore keeps every line.

use crate::configuration::conf_text::sql_literal;
use crate::configuration::external_config::{portable_settings, render_imported};
use crate::configuration::operator_files::{operator_files, write_operator_file};
use crate::data_directory::durable_file;
use crate::processes::program::Program;
use crate::sql::temp_server::{self, TrialServer};
use crate::{PgError, PgUpgrade, Successor};
use pg_temp_server::Purpose;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

impl PgUpgrade<'_> {
    /// Returns whether `role` exists, can log in, and has no privilege with which it could change a standby or its
    /// machine.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn is_unprivileged(self, role: &str) -> Result<bool, PgError> {
        let sql = format!(
            "SELECT count(*) = 1 FROM pg_roles r WHERE rolname = {} AND rolcanlogin \
             AND NOT EXISTS (SELECT FROM pg_roles p \
             WHERE (p.rolsuper OR p.rolreplication OR p.rolname ~ '^pg_(execute_server_program|.*_server_files)$') \
             AND pg_has_role(r.oid, p.oid, 'MEMBER'))",
            sql_literal(role)
        );
        let timeout = std::time::Duration::from_secs(10);
        let session = self.instance.sessions().session(&[], timeout).await?;
        session.value("check a role", &sql, timeout).await
    }

    /// Creates the temporary server, with the `minimums` that the upgrade raises. With `checks_compatibility`, also runs
    /// `pg_upgrade --check` against it.
    pub async fn create_rehearsal(
        self,
        successor: &Successor,
        minimums: &BTreeMap<String, u64>,
        checks_compatibility: bool,
    ) -> Result<TrialServer, PgError> {
        // The directory is not named `DATA_DIR.*`, because a concurrent plan would report that as the operator's.
        let mut server = temp_server::create(self.instance, successor.stage_dir("_pgctl_tmp")).await?;
        let (dir, programs) = (server.data_dir().to_owned(), self.instance.programs());
        let initdb = self.matching_initdb(successor, &dir).await?;
        programs.run(initdb.arg("--no-sync"), |_| false).await?;
        if checks_compatibility {
            self.run_pg_upgrade(successor, &self.config.data_dir, &dir, &["--check"])
                .await?;
        }
        // Ask the new version which parameters it has.
        let mut known_parameters = BTreeSet::new();
        let collect_parameter_name = |line: &str| {
            known_parameters.extend(line.split('\t').next().map(str::to_ascii_lowercase));
            true
        };
        let postgres = || Program::new("postgres").with_bin_dir(&successor.bin_dir);
        programs
            .run(postgres().arg("--describe-config"), collect_parameter_name)
            .await?;
        // With `-C`, the server checks its configuration and exits.
        let check = postgres()
            .arg("-Cport")
            .arg("-D")
            .arg(&dir)
            .arg("--lc_messages=C")
            .arg("--log_line_prefix=");
        let minimums = minimums.clone();
        let write = move |instance: &crate::Instance| {
            instance
                .pg_upgrade()
                .write_rehearsal_configuration(&dir, &known_parameters, &minimums)
        };
        let settings = self.instance.run_blocking(write).await?;
        programs.run(check, |_| false).await?;
        server.configure(Purpose::Trial, &settings, &[])?;
        Ok(TrialServer::new(self.instance, server, &successor.bin_dir))
    }

    /// Writes and returns the configuration that the new server would have. As in a real upgrade, settings that the new
    /// version lacks are omitted.
    fn write_rehearsal_configuration(
        self,
        temp_dir: &Path,
        known_parameters: &BTreeSet<String>,
        minimums: &BTreeMap<String, u64>,
    ) -> Result<BTreeMap<String, String>, PgError> {
        let data_dir = &self.config.data_dir;
        for (name, content) in operator_files(data_dir)? {
            write_operator_file(data_dir, temp_dir, &name, &content)?;
        }
        // Merge the settings. Each source overrides the earlier ones: `postgresql.conf`, the operator's parameters,
        // `postgresql.auto.conf`, and the minimums.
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
        let text = render_imported(&main_conf_path, &settings);
        durable_file::replace(&temp_dir.join("postgresql.conf"), text, 0o600)?;
        Ok(settings)
    }
}
