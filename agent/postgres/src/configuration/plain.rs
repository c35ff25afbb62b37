//! Converts the configuration of a managed server into a *plain* one, which needs nothing of pgctl, for `pgctl leave`.
//!
//! The result is computed once and stored, because the conversion changes the files that it is computed from. Writing
//! it can be repeated.

use super::certificates::is_derived;
use super::conf::{CLIENTS_FILE, FILE_MODE, INCLUDE_FILE, filter_lines, settings_in};
use super::conf_text::{parse_conninfo, parse_setting, parse_settings, quote_setting, write_conninfo};
use super::consumer_block::CONSUMER_BLOCK_FILE;
use super::hba;
use super::owned_settings::{log_defaults, passfile};
use super::user_settings::OperatorSettings;
use crate::data_directory::durable_file;
use crate::{ConfigFiles, PgError, ServerConf};
use agent_core::cluster::{KEPT_ARCHIVE_COMMAND, LEFT_ARCHIVE_PREFIX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Precedes the settings that are appended to `postgresql.conf`.
const HEADING: &str = "# The settings that were in effect when pgctl stopped managing this server.";
/// The WAL receiver's password file, in the data directory.
pub(crate) const PASSWORD_FILE: &str = "standby.pgpass";
/// The managed settings that only an agent needs. The operator's own values apply again.
const AGENT_ONLY_PARAMETERS: [&str; 9] = [
    "allow_alter_system",
    "hot_standby_feedback",
    "recovery_init_sync_method",
    "restart_after_crash",
    "restore_command",
    "synchronized_standby_slots",
    "synchronous_commit",
    "wal_receiver_timeout",
    "wal_retrieve_retry_interval",
];
/// PostgreSQL's own tools put these in `postgresql.auto.conf`.
const UPSTREAM_PARAMETERS: [&str; 2] = ["primary_conninfo", "primary_slot_name"];

/// The configuration of a server without an agent.
#[derive(Clone, Serialize, Deserialize)]
pub struct PlainServer {
    pub is_primary: bool,
    pub(crate) settings: BTreeMap<String, String>,
    /// The slots of the standbys that stream from this server.
    pub(crate) slots: Vec<String>,
    /// The content of [`PASSWORD_FILE`].
    passwords: String,
    /// The entries that replace the agent's in `pg_hba.conf` and `pg_ident.conf`.
    hba: String,
    ident: String,
}

impl PlainServer {
    /// Returns the content of `postgresql.auto.conf` with this server's upstream in place of any other.
    fn auto_conf(&self, content: &[u8]) -> Vec<u8> {
        let is_kept = |line: &str| parse_setting(line).is_none_or(|(name, _)| !names_upstream(&name));
        [filter_lines(content, is_kept), self.setting_lines(names_upstream)].concat()
    }

    /// Returns the content of `postgresql.conf` with the other settings in place of the agent's include line.
    fn main_conf(&self, content: &[u8]) -> Vec<u8> {
        let without_include = filter_lines(content, |line| !super::conf::is_agent_include(line));
        let is_converted = without_include.len() >= content.len();
        if is_converted {
            return content.to_vec();
        }
        let settings = self.setting_lines(|name| !names_upstream(name));
        [without_include, format!("\n{HEADING}\n").into_bytes(), settings].concat()
    }

    /// Formats the settings whose name `is_wanted`, in configuration file syntax.
    fn setting_lines(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<u8> {
        self.settings
            .iter()
            .filter(|(name, _)| is_wanted(name.as_str()))
            .flat_map(|(name, value)| format!("{name} = {}\n", quote_setting(value)).into_bytes())
            .collect()
    }
}

fn names_upstream(parameter: &str) -> bool {
    UPSTREAM_PARAMETERS.contains(&parameter)
}

/// Replaces pgctl's archiving with the operator's own command, or turns archiving off if there is none.
fn hand_over_archiving(settings: &mut BTreeMap<String, String>) {
    let kept = settings
        .get(KEPT_ARCHIVE_COMMAND)
        .filter(|command| !command.is_empty());
    let (mode, command) = match kept {
        Some(command) => ("on", format!("{LEFT_ARCHIVE_PREFIX}{command}")),
        None => ("off", "true".to_owned()),
    };
    settings.insert("archive_mode".to_owned(), mode.to_owned());
    settings.insert("archive_command".to_owned(), command);
}

impl ConfigFiles<'_> {
    /// Returns the configuration that keeps `conf` in effect without an agent.
    #[must_use]
    pub fn plain_server(self, conf: &ServerConf, slots: Vec<String>) -> PlainServer {
        let operator = self.instance.user_settings().operator_settings(conf);
        let settings = self.plain_settings(conf, &operator);
        let mut entries = operator.hba;
        entries.retain(|line| !self.rejected.has_hba_entry(line));
        let (superuser, account) = (&self.config.superuser, &self.instance.account().name);
        PlainServer {
            is_primary: conf.upstream.is_none(),
            settings,
            slots,
            passwords: self.passfile_content(conf),
            hba: hba::plain_hba_entries(&self.instance.credentials(), superuser, &entries),
            ident: hba::ident_entries(account, superuser, None, &operator.ident),
        }
    }

    /// Returns the server's settings, without any that refer to pgctl.
    fn plain_settings(self, conf: &ServerConf, operator: &OperatorSettings) -> BTreeMap<String, String> {
        let mut settings = self.settings_to_keep(conf, operator);
        // PostgreSQL keeps synchronizing its own copies of logical slots.
        if settings
            .get("sync_replication_slots")
            .is_some_and(|value| value == "on")
        {
            settings.insert("hot_standby_feedback".to_owned(), "on".to_owned());
        }
        if self.config.wal_commands.is_some() {
            hand_over_archiving(&mut settings);
        }
        if let Some(conninfo) = settings.get_mut("primary_conninfo")
            && !conninfo.is_empty()
        {
            *conninfo = self.plain_conninfo(conninfo);
        }
        settings.retain(|name, _| !name.starts_with("pgctl."));
        settings
    }

    /// Merges the logging defaults, the operator's parameters and the managed settings. The later ones take precedence.
    fn settings_to_keep(self, conf: &ServerConf, operator: &OperatorSettings) -> BTreeMap<String, String> {
        let in_files = settings_in(&self.config.data_dir.join("postgresql.conf"));
        let defaults = log_defaults(self.config)
            .into_iter()
            .filter(|(name, _)| !in_files.contains_key(*name));
        let mut settings = BTreeMap::from_iter(defaults.map(|(name, value)| (name.to_owned(), value)));
        let accepted = operator
            .parameters
            .iter()
            .filter(|(name, value)| !self.rejected.has_parameter(name, value));
        settings.extend(accepted.map(|(name, value)| (name.to_ascii_lowercase(), value.clone())));
        for managed in self.owned_settings(conf) {
            let is_default =
                matches!(managed.name, "hba_file" | "ident_file") && !in_files.contains_key(managed.name);
            if !is_default && !AGENT_ONLY_PARAMETERS.contains(&managed.name) {
                settings.insert(managed.name.to_owned(), managed.value);
            }
        }
        settings
    }

    /// Returns `conninfo` without the agent's session options, and with a password file that outlasts the agent.
    fn plain_conninfo(self, conninfo: &str) -> String {
        let mut pairs = parse_conninfo(conninfo);
        pairs.remove("options");
        let passwords = self.config.data_dir.join(PASSWORD_FILE);
        pairs.insert("passfile".to_owned(), passwords.display().to_string());
        let pairs: Vec<(&str, &str)> = pairs
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
            .collect();
        write_conninfo(&pairs)
    }

    /// Writes the files of `plain`, and removes those of the agent. The server can start after each step.
    pub(crate) fn write_plain(self, plain: &PlainServer) -> Result<(), PgError> {
        self.rewrite_file("pg_hba.conf", |content| {
            hba::with_plain_entries(content, &plain.hba)
        })?;
        self.rewrite_file("pg_ident.conf", |content| {
            hba::with_plain_entries(content, &plain.ident)
        })?;
        if !plain.is_primary {
            durable_file::replace(
                &self.config.data_dir.join(PASSWORD_FILE),
                &plain.passwords,
                FILE_MODE,
            )?;
            self.rewrite_file("postgresql.auto.conf", |content| plain.auto_conf(content))?;
        }
        self.rewrite_file("postgresql.conf", |content| plain.main_conf(content))?;
        self.remove_agent_files()
    }

    /// Replaces the content of the data directory's file `name` with the result of `change`.
    fn rewrite_file(self, name: &str, change: impl FnOnce(&[u8]) -> Vec<u8>) -> Result<(), PgError> {
        let path = self.config.data_dir.join(name);
        let content = os_account::read(&path).map_err(PgError::file("read", &path))?;
        durable_file::replace(&path, change(&content), FILE_MODE).map(drop)
    }

    fn remove_agent_files(self) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let names = [
            INCLUDE_FILE,
            CLIENTS_FILE,
            CONSUMER_BLOCK_FILE,
            crate::wal::archive_filter::FILTER_FILE,
            crate::wal::archive_filter::REQUEST_FILE,
            hba::REFUSED_FILE,
            "pgctl.data",
            "pgctl.imported",
            "pgctl.slots",
        ];
        let siblings = [".pgctl-probe", ".pgctl-ballast"].map(|suffix| self.config.sibling_path(suffix));
        let files = names
            .iter()
            .map(|name| data_dir.join(name))
            .chain(siblings)
            .chain([passfile(self.config)]);
        files.into_iter().try_for_each(|path| durable_file::remove(&path))
    }

    /// Removes the settings of an earlier `pgctl leave` that would be mistaken for the operator's choice, and would not
    /// suit another node.
    pub(super) fn remove_settings_of_departure(self) -> Result<(), PgError> {
        let path = self.config.data_dir.join("postgresql.conf");
        let content = os_account::read(&path).map_err(PgError::file("read", &path))?;
        let Some(start) = content
            .windows(HEADING.len())
            .position(|it| it == HEADING.as_bytes())
        else {
            return Ok(());
        };
        let (before, section) = content.split_at(start);
        // Only this file's own lines are edited, so its includes do not count.
        let has_derived_certificate = parse_settings(&String::from_utf8_lossy(&content))
            .get("ssl_cert_file")
            .is_some_and(|it| is_derived(it));
        let defaults = log_defaults(self.config);
        let is_node_specific = |(name, value): (String, String)| match name.as_str() {
            "ssl" | "ssl_cert_file" | "ssl_key_file" => has_derived_certificate,
            "archive_command" => value == "true",
            name => defaults.get(name) == Some(&value),
        };
        let kept = filter_lines(section, |line| {
            !line.starts_with(HEADING) && !parse_setting(line).is_some_and(is_node_specific)
        });
        durable_file::replace(&path, [before, &kept].concat(), FILE_MODE)?;
        durable_file::remove(&self.config.data_dir.join(PASSWORD_FILE))
    }
}
