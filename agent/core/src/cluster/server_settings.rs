//! PostgreSQL's own settings, as far as they belong to the cluster: the same on every node, below what a node's file says.

use super::{Settings, SettingsError};
use crate::redact;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// They are part of every state that is replicated, and of each version that is kept.
const BYTES_MAX: usize = 64 << 10;
/// Before the name of a parameter, as in a node's file.
const PARAMETERS: &str = "postgres.parameters.";
/// The same for those who write less.
const SHORT: &str = "postgres.";
const HBA: &str = "postgres.hba";
const IDENT: &str = "postgres.ident";

/// What an operator sets of PostgreSQL for all nodes at once.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServerSettings {
    /// Lines of `postgresql.conf`, by name in lower case.
    pub parameters: BTreeMap<String, String>,
    /// Lines of `pg_hba.conf`, after those of the node's file: the first that matches decides.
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
    /// Whether nothing is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parameters.is_empty() && self.hba.is_empty() && self.ident.is_empty()
    }

    /// Each by the name and value with which [`Settings::assign`] would take it.
    pub fn named(&self) -> impl Iterator<Item = (String, String)> + '_ {
        let parameters = self
            .parameters
            .iter()
            .map(|(name, value)| (format!("{PARAMETERS}{name}"), value.clone()));
        let lines = [(HBA, &self.hba), (IDENT, &self.ident)];
        let lines = lines
            .into_iter()
            .filter(|(_, lines)| !lines.is_empty())
            .map(|(key, lines)| (key.to_owned(), lines.join("\n")));
        parameters.chain(lines)
    }

    /// Whether `key` is one of these.
    #[must_use]
    pub fn has_key(key: &str) -> bool {
        key.starts_with(SHORT)
    }

    /// Gives `key` the value `text`, or takes it away. Lines of the two files are separated by line ends; comments are left out.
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
                let name = key.strip_prefix(PARAMETERS).or(key.strip_prefix(SHORT));
                let name = name.unwrap_or(key).to_ascii_lowercase();
                match text {
                    Some(value) => drop(self.parameters.insert(name, value.to_owned())),
                    None => drop(self.parameters.remove(&name)),
                }
            }
        }
    }

    /// Refuses what could not be written into the server's files. What the server says of names and values only it can tell.
    pub(super) fn validate(&self) -> Result<(), SettingsError> {
        let refused = |key: String, why: &'static str| Err(SettingsError::Server { key, why });
        for (name, value) in &self.parameters {
            let plain = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '.';
            if name.is_empty() || !name.chars().all(plain) {
                return refused(
                    format!("{PARAMETERS}{name}"),
                    "a parameter name can contain only letters, digits, \"_\" and \".\"",
                );
            }
            if value.contains(['\n', '\r', '\0']) {
                return refused(
                    format!("{PARAMETERS}{name}"),
                    "a parameter's value must be one line",
                );
            }
        }
        for (key, lines) in [(HBA, &self.hba), (IDENT, &self.ident)] {
            if lines.iter().any(|line| line.contains(['\n', '\r', '\0'])) {
                return refused(key.to_owned(), "each entry must be one line");
            }
        }
        let bytes: usize = self.named().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > BYTES_MAX {
            return refused(
                SHORT.trim_end_matches('.').to_owned(),
                "parameters and entries must not exceed 64 KiB in total; use include directives in a \
                 node's \"postgres.hba\"",
            );
        }
        Ok(())
    }
}

/// What a change of the settings did to one of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SettingChange {
    pub key: String,
    /// `None`: it was not set, or is not any more.
    pub before: Option<String>,
    pub after: Option<String>,
}

impl std::fmt::Display for SettingChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let shown = |value: &Option<String>| match value {
            None => "not set".to_owned(),
            Some(value) if value.is_empty() => "empty".to_owned(),
            Some(value) => redact::setting(&self.key, value).replace('\n', " | "),
        };
        write!(
            f,
            "{}: {} -> {}",
            self.key,
            shown(&self.before),
            shown(&self.after)
        )
    }
}

impl SettingChange {
    /// What differs between two sets of settings, each with its values by name.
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
    /// What differs in `later`.
    #[must_use]
    pub fn changes_to(&self, later: &Settings) -> Vec<SettingChange> {
        SettingChange::between(&self.named(), &later.named())
    }
}
