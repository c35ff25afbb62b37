//! The options of `pgctl init` that production needs on every node. `pgctl join` copies them from the cluster.

use super::node_file::NodeFile;
use super::{repositories, setup_error};
use crate::failure::Failure;
use agent_core::cluster::{KEPT_ARCHIVE_COMMAND, LEFT_ARCHIVE_PREFIX};
use pg_conf_files::{DEBIAN_CONFIG_DIR, operator_settings};
use std::collections::BTreeMap;
use std::path::Path;
use toml::{Value, toml};

#[derive(Debug, clap::Args)]
pub(super) struct ChecklistArgs {
    /// Keep the backups and WAL that restore this period, such as 14d, and delete older ones every day
    #[arg(
        long,
        value_name = "PERIOD",
        requires = "repository",
        conflicts_with = "from_repository"
    )]
    retention: Option<String>,
    /// Further name or address for the servers' certificates, such as that of a proxy (repeatable)
    #[arg(long, value_name = "NAME", conflicts_with = "from_repository")]
    server_name: Vec<String>,
    /// Database role that executes schema changes [default: none, which disables them]
    #[arg(long, value_name = "ROLE", conflicts_with = "from_repository")]
    rollout_role: Option<String>,
    /// Stop running the archive_command of an adopted database
    #[arg(long, requires = "repository", conflicts_with = "from_repository")]
    replace_archive_command: bool,
}

impl ChecklistArgs {
    pub(super) fn has_retention(&self) -> bool {
        self.retention.is_some()
    }

    /// Returns each given option, with the key and the value that it sets in `file`.
    fn values(&self, file: &NodeFile) -> Vec<(&'static str, &'static str, Value)> {
        let mut values = Vec::new();
        if let Some(period) = self.retention.as_deref() {
            let mut entries = file
                .get(repositories::KEY)
                .and_then(Value::as_array)
                .cloned()
                .unwrap_or_default();
            for entry in entries.iter_mut().filter_map(Value::as_table_mut) {
                entry.insert("retention".to_owned(), toml! { within = period }.into());
            }
            values.push(("--retention", repositories::KEY, entries.into()));
        }
        if !self.server_name.is_empty() {
            values.push(("--server-name", "postgres.names", self.server_name.clone().into()));
        }
        values.extend(
            self.rollout_role
                .clone()
                .map(|role| ("--rollout-role", "rollout.role", role.into())),
        );
        values
    }

    pub(super) fn apply(&self, file: &mut NodeFile) -> Result<(), Failure> {
        for (_, key, value) in self.values(file) {
            file.set(key, value);
        }
        file.repositories().map(drop)
    }

    /// Fails if an option contradicts the file of a node that is already set up.
    pub(super) fn require_in(&self, file: &NodeFile) -> Result<(), Failure> {
        match self
            .values(file)
            .into_iter()
            .find(|(_, key, value)| file.get(key) != Some(value))
        {
            None => Ok(()),
            Some((option, ..)) => Err(setup_error(
                format!(
                    "this node is already set up, and {option} differs from \"{}\"",
                    file.path().display()
                ),
                "Edit that file and run \"sudo systemctl reload pgctl-agent\".",
            )),
        }
    }

    /// Adds the setting that keeps the `archive_command` of an adopted database running next to the repository.
    pub(super) fn keep_archive_command(
        &self,
        file: &NodeFile,
        settings: &mut BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        let data_dir = Path::new(file.required("postgres", "data_dir")?);
        // A copy of a managed server must not write to the archive of its source, which may still be running.
        if self.replace_archive_command || data_dir.join("pgctl.conf").exists() {
            return Ok(());
        }
        let current = operator_settings(data_dir, Path::new(DEBIAN_CONFIG_DIR));
        let value = |name: &str| current.get(name).map_or("", |it| it.trim());
        if ["", "off", "false", "no", "0"].contains(&value("archive_mode").to_ascii_lowercase().as_str()) {
            return Ok(());
        }
        if !value("archive_library").is_empty() {
            return Err(setup_error(
                "the server archives with archive_library, which cannot run next to a repository".to_owned(),
                "Omit --repository, or end that archiving with --replace-archive-command.",
            ));
        }
        let command = value("archive_command").trim_start_matches(LEFT_ARCHIVE_PREFIX);
        if ["", "true", "/bin/true", ":"].contains(&command) {
            return Ok(());
        }
        settings.insert(
            format!("postgres.parameters.{KEPT_ARCHIVE_COMMAND}"),
            command.to_owned(),
        );
        eprintln!(
            "The server's archive_command keeps running next to the repository, so every node needs its program. To end \
             that, run \"pgctl config unset postgres.{KEPT_ARCHIVE_COMMAND}\"."
        );
        if command.contains("pgbackrest") {
            eprintln!(
                "The repository needs archive_mode = always, so set archive-mode-check=n in pgbackrest.conf."
            );
        }
        Ok(())
    }
}
