//! The cluster-wide PostgreSQL settings. They are the same on every node, and `node.toml` overrides them.

use super::{Settings, SettingsError};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The limit on the total size of the settings. They are stored in the replicated state, and again in each retained
/// settings version.
const BYTES_MAX: usize = 64 << 10;
/// The key prefix of a parameter, as in `node.toml`.
const PARAMETERS_PREFIX: &str = "postgres.parameters.";
/// A shorter prefix that is also accepted for parameters.
const SHORT_PREFIX: &str = "postgres.";
const HBA: &str = "postgres.hba";
const IDENT: &str = "postgres.ident";

/// The PostgreSQL configuration that an operator sets for all nodes.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServerSettings {
    /// `postgresql.conf` parameters, by lowercase name.
    pub parameters: BTreeMap<String, String>,
    /// Lines of `pg_hba.conf`. They follow those of `node.toml`, and the first match decides.
    pub hba: Vec<String>,
    /// Lines of `pg_ident.conf`.
    pub ident: Vec<String>,
}

impl std::fmt::Debug for ServerSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut map = f.debug_map();
        for (key, value) in self.named() {
            map.entry(&key, &redact::setting(&key, &value));
        }
        map.finish()
    }
}

impl ServerSettings {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parameters.is_empty() && self.hba.is_empty() && self.ident.is_empty()
    }

    /// Returns each setting as the key and value that [`Settings::assign`] accepts.
    pub fn named(&self) -> impl Iterator<Item = (String, String)> + '_ {
        let parameters = self
            .parameters
            .iter()
            .map(|(name, value)| (format!("{PARAMETERS_PREFIX}{name}"), value.clone()));
        let lines = [(HBA, &self.hba), (IDENT, &self.ident)];
        let lines = lines
            .into_iter()
            .filter(|(_, lines)| !lines.is_empty())
            .map(|(key, lines)| (key.to_owned(), lines.join("\n")));
        parameters.chain(lines)
    }

    /// Returns whether `key` names a PostgreSQL setting.
    #[must_use]
    pub fn has_key(key: &str) -> bool {
        key.starts_with(SHORT_PREFIX)
    }

    /// Sets `key` to `text`, or removes it. Entries of `pg_hba.conf` and `pg_ident.conf` are separated by line breaks,
    /// and comments are dropped.
    pub(super) fn set(&mut self, key: &str, text: Option<&str>) {
        let lines = || {
            let lines = text.unwrap_or_default().lines().map(str::trim);
            let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
            lines.map(str::to_owned).collect()
        };
        match key {
            HBA => self.hba = lines(),
            IDENT => self.ident = lines(),
            _ => {
                let name = key
                    .strip_prefix(PARAMETERS_PREFIX)
                    .or(key.strip_prefix(SHORT_PREFIX));
                let name = name.unwrap_or(key).to_ascii_lowercase();
                match text {
                    Some(value) => drop(self.parameters.insert(name, value.to_owned())),
                    None => drop(self.parameters.remove(&name)),
                }
            }
        }
    }

    /// Rejects settings that cannot be written to the configuration files. Only the server can validate parameter names
    /// and values.
    pub(super) fn validate(&self) -> Result<(), SettingsError> {
        let invalid = |key: String, why: &'static str| Err(SettingsError::Server { key, why });
        for (name, value) in &self.parameters {
            let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '.';
            if name.is_empty() || !name.chars().all(is_name_char) {
                return invalid(
                    format!("{PARAMETERS_PREFIX}{name}"),
                    "a parameter name can contain only letters, digits, \"_\" and \".\"",
                );
            }
            if value.contains(['\n', '\r', '\0']) {
                return invalid(
                    format!("{PARAMETERS_PREFIX}{name}"),
                    "a parameter's value must be one line",
                );
            }
        }
        for (key, lines) in [(HBA, &self.hba), (IDENT, &self.ident)] {
            if lines.iter().any(|line| line.contains(['\n', '\r', '\0'])) {
                return invalid(key.to_owned(), "each entry must be one line");
            }
        }
        let bytes: usize = self.named().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > BYTES_MAX {
            return invalid(
                SHORT_PREFIX.trim_end_matches('.').to_owned(),
                "parameters and entries must not exceed 64 KiB in total; use include directives in a \
                 node's \"postgres.hba\"",
            );
        }
        Ok(())
    }
}

/// The old and new value of one setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SettingChange {
    pub key: String,
    /// `None` if the setting was not set. The same applies to `after`.
    pub before: Option<String>,
    pub after: Option<String>,
}

impl std::fmt::Display for SettingChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let display_value = |value: &Option<String>| match value {
            None => "not set".to_owned(),
            Some(value) if value.is_empty() => "empty".to_owned(),
            Some(value) => redact::setting(&self.key, value).replace('\n', " | "),
        };
        write!(
            f,
            "{}: {} -> {}",
            self.key,
            display_value(&self.before),
            display_value(&self.after)
        )
    }
}

impl SettingChange {
    /// Lists the differences between two maps of setting values.
    #[must_use]
    pub fn between(
        before: &BTreeMap<String, String>,
        after: &BTreeMap<String, String>,
    ) -> Vec<SettingChange> {
        let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        keys.into_iter()
            .filter(|key| before.get(*key) != after.get(*key))
            .map(|key| SettingChange {
                key: key.clone(),
                before: before.get(key).cloned(),
                after: after.get(key).cloned(),
            })
            .collect()
    }
}

impl Settings {
    /// Lists the settings that differ in `later`.
    #[must_use]
    pub fn changes_to(&self, later: &Settings) -> Vec<SettingChange> {
        SettingChange::between(&self.to_map(), &later.to_map())
    }
}
