//! The operator's settings for this server: the cluster-wide settings, overridden by `node.toml`.
//!
//! PostgreSQL can accept a setting and still fail to start with it, such as `shared_buffers` larger than the machine's
//! memory. So the last working settings are saved, and used if a server exits on its own before accepting connections.
//! The wanted settings are retried when they change, at each requested restart, and at each agent start.

use crate::{ServerConf, UserSettings};
use agent_core::cluster::ServerSettings;
use agent_ports::durable;
use parking_lot::Mutex;
use pg_formats::relevant_lines;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The file with the last working settings, in the agent's state directory.
const LAST_GOOD_FILE: &str = "server-settings.json";

/// The operator's parameters, and entries for `pg_hba.conf` and `pg_ident.conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OperatorSettings {
    pub parameters: BTreeMap<String, String>,
    pub hba: Vec<String>,
    pub ident: Vec<String>,
}

impl OperatorSettings {
    /// Merges the settings of `node.toml` over those of `cluster`. The node's `hba` entries come first, because the
    /// first match applies.
    pub fn merged(
        cluster: &ServerSettings,
        parameters: &BTreeMap<String, String>,
        hba: &[String],
    ) -> OperatorSettings {
        let mut merged = cluster.parameters.clone();
        for (name, value) in parameters {
            merged.remove(&name.to_ascii_lowercase());
            merged.insert(name.clone(), value.clone());
        }
        OperatorSettings {
            parameters: merged,
            hba: hba.iter().chain(&cluster.hba).cloned().collect(),
            ident: cluster.ident.clone(),
        }
    }

    /// Returns the parameters for which `other` has another value.
    fn differing_parameters<'a>(&'a self, other: &'a OperatorSettings) -> BTreeSet<&'a String> {
        let names = self.parameters.keys().chain(other.parameters.keys());
        names
            .filter(|name| self.parameters.get(*name) != other.parameters.get(*name))
            .collect()
    }

    fn has_other_entries_than(&self, other: &OperatorSettings) -> bool {
        (&self.hba, &self.ident) != (&other.hba, &other.ident)
    }

    /// Describes how these settings differ from `other`, which are in effect.
    fn describe_differences(&self, other: &OperatorSettings) -> String {
        let value = |settings: &OperatorSettings, name: &String| {
            let value = settings.parameters.get(name);
            value.map_or_else(|| "not set".to_owned(), |value| redact::setting(name, value))
        };
        let differing = self.differing_parameters(other).into_iter().map(|name| {
            format!(
                "{name} = {} (in effect: {})",
                value(self, name),
                value(other, name)
            )
        });
        let mut descriptions: Vec<String> = differing.collect();
        if self.has_other_entries_than(other) {
            descriptions.push("changed pg_hba.conf or pg_ident.conf entries".to_owned());
        }
        descriptions.join(", ")
    }
}

/// The outcomes of recent server starts.
#[derive(Default)]
pub(crate) struct StartAttempts(Mutex<AttemptState>);

/// A start records its settings in `tried`. If it succeeds they become `good`, and if it fails they may become
/// `withheld`.
#[derive(Default)]
struct AttemptState {
    /// The last working settings, if any are known.
    good: Option<OperatorSettings>,
    /// Whether `good` is current, so that [`LAST_GOOD_FILE`] need not be read.
    is_good_loaded: bool,
    /// The settings of the latest start, until that server accepts connections.
    tried: Option<OperatorSettings>,
    withheld: Option<Withheld>,
}

/// Settings that are not applied, because a server has failed to start with them.
struct Withheld {
    settings: OperatorSettings,
    /// The server's error message.
    why: String,
}

impl AttemptState {
    /// Reads the last working settings from `path`, unless they are current.
    fn load_good(&mut self, path: &Path) {
        if !self.is_good_loaded {
            self.good = std::fs::read(path)
                .ok()
                .and_then(|text| serde_json::from_slice(&text).ok());
            self.is_good_loaded = true;
        }
    }

    fn set_good(&mut self, settings: OperatorSettings) {
        self.good = Some(settings);
        self.is_good_loaded = true;
    }

    /// Returns the last working settings if `wanted` are withheld, and otherwise `wanted`.
    fn settings_to_apply(&self, wanted: OperatorSettings) -> OperatorSettings {
        match (&self.withheld, &self.good) {
            (Some(withheld), Some(good)) if withheld.settings == wanted => good.clone(),
            _ => wanted,
        }
    }
}

impl UserSettings<'_> {
    /// Returns the operator's settings to apply: the wanted ones, or the last working ones if the server failed to
    /// start with those.
    pub(crate) fn operator_settings(self, conf: &ServerConf) -> OperatorSettings {
        let wanted = self.wanted_settings(conf);
        self.start_attempts.0.lock().settings_to_apply(wanted)
    }

    fn wanted_settings(self, conf: &ServerConf) -> OperatorSettings {
        let config = self.config;
        OperatorSettings::merged(&conf.settings, &config.parameters, &config.hba)
    }

    /// Like [`UserSettings::operator_settings`], for the configuration that was written last.
    pub(crate) fn last_operator_settings(self) -> OperatorSettings {
        let config = self.config;
        match self.instance.conf_state().last_conf() {
            Some(conf) => self.operator_settings(&conf),
            None => OperatorSettings::merged(&ServerSettings::default(), &config.parameters, &config.hba),
        }
    }

    /// Returns whether WAL goes to an archive that the operator manages, if archiving is on. That is so if pgctl has no
    /// repository (`wal_commands`), or if the operator has kept a command of their own in `pgctl.archive_command`.
    pub(crate) fn has_external_archive(self) -> bool {
        let kept = || {
            self.last_operator_settings()
                .parameters
                .remove(agent_core::cluster::KEPT_ARCHIVE_COMMAND)
        };
        self.config.wal_commands.is_none() || kept().is_some_and(|command| !command.trim().is_empty())
    }

    /// Reads the values that were set with `ALTER SYSTEM`, except those that the next start moves to `postgresql.conf`.
    #[must_use]
    pub fn alter_system_values(self) -> BTreeMap<String, String> {
        let mut values = super::conf::settings_in(&self.config.data_dir.join("postgresql.auto.conf"));
        values.retain(|name, _| !super::owned_settings::RESPECTED_PARAMETERS.contains(&name.as_str()));
        values
    }

    /// The names of the cluster's settings for which `alter_system`, or else `node.toml`, has another value.
    pub(crate) fn overridden_locally(self, alter_system: &BTreeMap<String, String>) -> Vec<String> {
        let Some(conf) = self.instance.conf_state().last_conf() else {
            return Vec::new();
        };
        let differing = conf.settings.parameters.iter().filter(|(name, cluster_value)| {
            let mut local_values = alter_system.iter().chain(&self.config.parameters);
            local_values
                .find(|(local_name, _)| local_name.eq_ignore_ascii_case(name))
                .is_some_and(|(_, value)| !super::owned_settings::same_value(value, cluster_value))
        });
        let has_entries = |lines: &[String]| lines.iter().any(|line| !line.trim_start().starts_with('#'));
        // The node's entries come first, so they can hide those of the cluster.
        let precedes = has_entries(&self.config.hba) && has_entries(&conf.settings.hba);
        let hba = precedes.then(|| "postgres.hba".to_owned());
        differing.map(|(name, _)| name.clone()).chain(hba).collect()
    }

    /// Records that the cause of the last failed start was found and disabled, so that the other settings are not
    /// blamed.
    pub(crate) fn forget_failed_attempt(self) {
        self.start_attempts.0.lock().tried = None;
    }

    /// Makes the next start try the wanted settings, including those that failed or were rejected before. Their cause,
    /// such as a missing library, may be gone.
    pub fn retry_wanted_settings(self) {
        self.rejected.forget();
        let mut attempts = self.start_attempts.0.lock();
        (attempts.tried, attempts.withheld) = (None, None);
    }

    /// Chooses the settings for the next start, based on the outcome of the last one. The choice is recorded in
    /// `start_attempts`, from which `operator_settings` then returns it.
    pub(crate) fn choose_settings(self, conf: &ServerConf) {
        let wanted = self.wanted_settings(conf);
        let path = self.config.state_dir.join(LAST_GOOD_FILE);
        let mut state = self.start_attempts.0.lock();
        state.load_good(&path);
        // A server that the agent stopped is no evidence that its settings are bad.
        if let Some(failed) = state.tried.take()
            && self.instance.process().last_unexpected_exit().is_some()
        {
            let withheld = match &state.good {
                Some(good) if failed == wanted && *good != wanted => Some(self.withhold(failed, good)),
                // The settings were not the cause.
                _ => None,
            };
            state.withheld = withheld;
        }
        // If the operator has changed the settings since the failure, try the new ones.
        state.withheld.take_if(|withheld| withheld.settings != wanted);
        let chosen = state.settings_to_apply(wanted);
        state.tried = Some(chosen);
    }

    /// Logs that the server did not start with the `failed` settings, and finds the reason in its log.
    fn withhold(self, failed: OperatorSettings, good: &OperatorSettings) -> Withheld {
        let why = exit_reason(&self.instance.server_logs().log_of_last_start());
        tracing::error!(
            settings = failed.describe_differences(good),
            why,
            "could not start the server; retrying with the last working settings"
        );
        Withheld {
            settings: failed,
            why,
        }
    }

    /// Records that the latest server accepts connections, so its settings work.
    pub(crate) fn record_successful_start(self) {
        let Some(tried) = self.start_attempts.0.lock().tried.take() else {
            return;
        };
        if self.start_attempts.0.lock().good.as_ref() == Some(&tried) {
            return;
        }
        let path = self.config.state_dir.join(LAST_GOOD_FILE);
        let text = serde_json::to_vec(&tried).unwrap_or_default();
        self.start_attempts.0.lock().set_good(tried);
        // Write in the background. If this fails, the next agent merely has no settings to fall back on.
        std::thread::spawn(move || {
            if let Err(error) = durable::replace(&path, &text) {
                tracing::warn!(%error, "could not record the last working settings");
            }
        });
    }

    /// Describes the settings that are withheld because the server failed to start with them.
    #[must_use]
    pub fn withheld_settings(self) -> Option<String> {
        self.with_withheld(|withheld, good, why| {
            format!(
                "the server does not start with {}: {why}",
                withheld.describe_differences(good)
            )
        })
    }

    /// Returns the names of the withheld settings. They wait for a restart.
    pub(crate) fn withheld_names(self) -> Vec<String> {
        let names = self.with_withheld(|withheld, good, _| {
            let parameters = withheld.differing_parameters(good).into_iter();
            let entries = withheld
                .has_other_entries_than(good)
                .then(|| "pg_hba.conf".to_owned());
            parameters
                .map(|name| name.to_ascii_lowercase())
                .chain(entries)
                .collect()
        });
        names.unwrap_or_default()
    }

    /// If the wanted settings are withheld, calls `read` with them, the last working ones and the server's error.
    fn with_withheld<T>(
        self,
        read: impl FnOnce(&OperatorSettings, &OperatorSettings, &str) -> T,
    ) -> Option<T> {
        // Every observation gets here, so avoid the merge below in the usual case.
        let is_withholding = self.start_attempts.0.lock().withheld.is_some();
        if !is_withholding {
            return None;
        }
        let wanted = self.wanted_settings(&self.instance.conf_state().last_conf()?);
        let attempts = self.start_attempts.0.lock();
        let withheld = attempts
            .withheld
            .as_ref()
            .filter(|withheld| withheld.settings == wanted)?;
        Some(read(&withheld.settings, attempts.good.as_ref()?, &withheld.why))
    }
}

/// Extracts the reason for a server's exit from its log.
fn exit_reason(log: &str) -> String {
    let severe = |line: &&str| ["FATAL:", "PANIC:"].iter().any(|word| line.contains(word));
    let log = redact::server_log(log);
    // `usize::MAX` sets no limit on the number of lines. Prefer the first severe line, and otherwise take the last.
    let lines = relevant_lines(&log, usize::MAX);
    let found = lines.iter().copied().find(severe).or(lines.last().copied());
    let text = found.unwrap_or("the server logged nothing");
    // Drop the prefix up to the severity, such as `FATAL:`.
    let text = text.split_once(":  ").map_or(text, |(_, text)| text);
    text.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_file_overrides_cluster_settings() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let cluster = ServerSettings {
            parameters: BTreeMap::from([pair("work_mem", "64MB"), pair("jit", "off")]),
            hba: vec!["host all all all scram-sha-256".to_owned()],
            ident: Vec::new(),
        };
        let file = BTreeMap::from([pair("Work_Mem", "8MB")]);
        let merged = OperatorSettings::merged(&cluster, &file, &["host all reader all reject".to_owned()]);
        assert_eq!(
            merged.parameters,
            BTreeMap::from([pair("Work_Mem", "8MB"), pair("jit", "off")])
        );
        assert_eq!(merged.hba[0], "host all reader all reject");
        let before = OperatorSettings::default();
        assert_eq!(
            merged.describe_differences(&before),
            "Work_Mem = 8MB (in effect: not set), jit = off (in effect: not set), changed pg_hba.conf or \
             pg_ident.conf entries"
        );
    }

    #[test]
    fn exit_reason_is_the_first_fatal_message() {
        let log = "2026-12-20 10:00:00 GMT [7] LOG:  starting PostgreSQL 15.18\n\
            2026-12-20 10:00:00 GMT [7] FATAL:  could not map anonymous shared memory: Cannot allocate memory\n\
            2026-12-20 10:00:00 GMT [7] HINT:  reduce shared_buffers\n\
            2026-12-20 10:00:00 GMT [7] LOG:  database system is shut down\n";
        assert_eq!(
            exit_reason(log),
            "could not map anonymous shared memory: Cannot allocate memory"
        );
    }
}
