//! The operator's settings for this server: the cluster-wide settings, overridden by `node.toml`.
//!
//! These are the *wanted* settings. If a server fails to start with them, the last working ones are applied instead:
//! see `fallback`.

mod fallback;

pub(crate) use fallback::StartAttempts;

use crate::{ServerConf, UserSettings};
use agent_core::cluster::ServerSettings;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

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

impl UserSettings<'_> {
    /// Returns the operator's settings to apply: the wanted ones, or the last working ones if the server failed to
    /// start with those.
    pub(crate) fn operator_settings(self, conf: &ServerConf) -> OperatorSettings {
        let wanted = self.wanted_settings(conf);
        self.start_attempts.settings_to_apply(wanted)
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
}
