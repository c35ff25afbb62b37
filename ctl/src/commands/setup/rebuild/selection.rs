//! Decides which parts of a cluster record a rebuilt cluster gets, and lists the others. It does no I/O.
//!
//! The *cluster record* is the copy of a cluster's configuration in its repository. It has the cluster settings, and
//! the *shared keys*: those of `node.toml` that are the same on all nodes. An *objection* is the reason to omit one of
//! them.
//!
//! A PostgreSQL parameter can be set in two places: as the cluster setting `postgres.parameters.NAME`, and in the shared
//! key `postgres.parameters`, which takes precedence.
//!
//! A shared key is restored only if it is known to be safe: a new key is listed until it is handled here.

mod parameters;

use super::super::repositories;
use crate::commands::restore::recovered_copy::{needs_external_path, selects_own_certificate};
use agent_core::cluster::{ARCHIVE_PARAMETERS, ClusterRecord, InitialState, Settings};
use agent_core::shared_config::{SharedConfig, SharedValue, is_server_key};
use redact::has_placeholder;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

const PARAMETERS: &str = "postgres.parameters";
const HBA: &str = "postgres.hba";
/// The tags that would keep the only node from being the primary, or refer to another one.
const STANDBY_TAGS: [&str; 4] = ["nofailover", "failover_priority", "delay", "replicatefrom"];

const NO_SECRETS: &str = "it contains a secret, which the repository does not store";
const CLONE: &str = "a copy must not act on the systems of its source";
const OLD_MACHINES: &str = "fence devices control the old machines; configure them for the new ones";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The new cluster takes the place of a lost one.
    Replace,
    /// The source cluster may keep running.
    Clone,
}

/// Something that the source cluster had and the new one lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Omission {
    pub item: String,
    pub reason: String,
}

impl std::fmt::Display for Omission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&limits::one_line(&format!("{}: {}", self.item, self.reason)))
    }
}

/// The facts about the new machine that the selection depends on.
pub struct Machine<'a> {
    pub node_name: &'a str,
    pub has_file: &'a dyn Fn(&str) -> bool,
    /// Whether an interface is in the subnet of an address.
    pub is_in_subnet: &'a dyn Fn(&str) -> bool,
}

impl Machine<'_> {
    /// Returns whether an interface is in the subnet of each address in a list.
    fn has_subnets_of(&self, addresses: &Value) -> bool {
        let addresses = addresses.as_array().into_iter().flatten();
        addresses.filter_map(Value::as_str).all(self.is_in_subnet)
    }

    /// Returns a file that a shared key names, and that is neither in the record nor on this machine.
    fn first_missing_file<'s>(&self, shared: &'s SharedValue) -> Option<&'s str> {
        let mut files = shared.files.iter();
        let (path, _) = files.find(|(path, content)| content.is_none() && !(self.has_file)(path))?;
        Some(path.as_str())
    }
}

/// The configuration of the new cluster.
pub struct Selection {
    mode: Mode,
    /// The state with which the cluster starts: its settings, tags and credentials.
    pub initial: InitialState,
    /// The shared keys, except the repositories.
    pub config: SharedConfig,
    pub not_restored: Vec<Omission>,
    /// Whether a parameter named a server certificate or key that is missing.
    pub lacks_certificate: bool,
}

impl Selection {
    pub fn new(mode: Mode) -> Selection {
        Selection {
            mode,
            initial: InitialState::default(),
            config: SharedConfig::new(),
            not_restored: Vec::new(),
            lacks_certificate: false,
        }
    }

    pub fn omit(&mut self, item: impl Into<String>, reason: impl Into<String>) {
        self.not_restored.push(Omission {
            item: item.into(),
            reason: reason.into(),
        });
    }

    /// Selects from `record`. Unless it `is_authenticated`, anyone who can write to the repository may have forged it.
    pub fn add_record(&mut self, record: &ClusterRecord, is_authenticated: bool, machine: &Machine<'_>) {
        self.add_settings(record.state.settings.clone(), machine.has_file);
        for (key, shared) in &record.config {
            if key == repositories::KEY || is_empty_list(&shared.value) {
                continue;
            }
            let mut shared = shared.clone();
            // The contents of a forged file must not be installed.
            if !is_authenticated {
                shared.files.values_mut().for_each(|file| *file = None);
            }
            self.filter_server_value(key, &mut shared, machine.has_file);
            match self.objection(key, &shared, is_authenticated, machine) {
                Some(reason) => self.omit(key, reason),
                None => {
                    self.config.insert(key.clone(), shared);
                }
            }
        }
        if self.mode == Mode::Replace {
            self.initial.state.credentials = record.state.credentials.clone();
            self.add_tags(record, machine.node_name);
        }
    }

    /// Selects from cluster settings.
    pub fn add_settings(&mut self, settings: BTreeMap<String, String>, has_file: &dyn Fn(&str) -> bool) {
        for (key, mut value) in settings {
            if key == HBA {
                value = value
                    .lines()
                    .map(|line| self.usable_hba_entry(line))
                    .collect::<Vec<_>>()
                    .join("\n");
            }
            match self.setting_objection(&key, &value, has_file) {
                Some(reason) => self.omit(format!("{key} = {}", redact::setting(&key, &value)), reason),
                None => {
                    self.initial.state.settings.insert(key, value);
                }
            }
        }
    }

    /// Returns why a shared key must not be restored.
    fn objection(
        &self,
        key: &str,
        shared: &SharedValue,
        is_authenticated: bool,
        machine: &Machine<'_>,
    ) -> Option<String> {
        let missing = machine.first_missing_file(shared);
        // An unencrypted repository stores a placeholder instead of each secret.
        let lacks_secret = has_placeholder(&shared.value.to_string());
        // The parts of PostgreSQL's own configuration that remain after `filter_server_value` are safe in every mode.
        if is_server_key(key) && !lacks_secret {
            return None;
        }
        if self.mode == Mode::Clone {
            return Some(CLONE.to_owned());
        }
        // The first matching rule decides.
        let reason = match key {
            "fencing.devices" => OLD_MACHINES,
            _ if lacks_secret => NO_SECRETS,
            "address.primary" if machine.has_subnets_of(&shared.value) => return None,
            "address.primary" => "no interface of this machine is in its subnet",
            _ if !is_authenticated => {
                "root would use it, and an unencrypted repository cannot prove who wrote it"
            }
            "hooks.run" | "poolers.pgbouncer" | "postgres.environment_file" => {
                return missing.map(missing_file);
            }
            _ => "this version of pgctl does not know the key",
        };
        Some(reason.to_owned())
    }

    /// Removes the unusable parts of `postgres.parameters` and `postgres.hba`.
    fn filter_server_value(&mut self, key: &str, shared: &mut SharedValue, has_file: &dyn Fn(&str) -> bool) {
        match (key, &mut shared.value) {
            (PARAMETERS, Value::Object(parameters)) => {
                shared.files.retain(|_, file| file.is_some());
                let is_available = |path: &str| has_file(path) || shared.files.contains_key(path);
                parameters.retain(|name, value| {
                    let lowercase = name.to_ascii_lowercase();
                    let Some(reason) = self.parameter_objection(&lowercase, &text(value), &is_available)
                    else {
                        return true;
                    };
                    self.omit(format!("{key}.{name}"), reason);
                    false
                });
            }
            (HBA, Value::Array(lines)) => {
                for line in lines {
                    *line = self.usable_hba_entry(&text(line)).into();
                }
            }
            _ => {}
        }
    }

    /// Returns why a cluster setting must not be restored.
    fn setting_objection(
        &mut self,
        key: &str,
        value: &str,
        has_file: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        if let Some(name) = parameter_name(key) {
            self.parameter_objection(name, value, has_file)
        } else if has_placeholder(value) {
            Some(NO_SECRETS.to_owned())
        } else if key == "stonith" && value != "none" {
            Some(OLD_MACHINES.to_owned())
        } else if self.mode == Mode::Clone && key.ends_with("_schedule") && !value.is_empty() {
            Some("a clone starts without scheduled jobs".to_owned())
        } else {
            Settings::default()
                .assign(key, value)
                .err()
                .map(|error| error.to_string())
        }
    }

    /// Returns why a PostgreSQL parameter must not be restored. Sets `lacks_certificate` if the reason is a missing
    /// server certificate or key.
    fn parameter_objection(
        &mut self,
        name: &str,
        value: &str,
        has_file: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        if has_placeholder(value) {
            Some(NO_SECRETS.to_owned())
        } else if self.mode == Mode::Clone
            && (ARCHIVE_PARAMETERS.contains(&name) || name == "recovery_end_command")
        {
            Some(CLONE.to_owned())
        } else if needs_external_path(name, value) && !has_file(value) {
            self.lacks_certificate |= selects_own_certificate(name, value);
            Some(missing_file(value))
        } else {
            None
        }
    }

    /// Makes an entry whose secret is missing reject its clients. Without the entry, a weaker one could match them.
    fn usable_hba_entry(&mut self, line: &str) -> String {
        if !has_placeholder(line) {
            return line.to_owned();
        }
        let words: Vec<&str> = line
            .split_whitespace()
            .take_while(|word| !word.starts_with('#'))
            .collect();
        // The method is the last word before the options. If there are none, the secret was in a comment.
        let has_secret = words.iter().any(|word| has_placeholder(word));
        let first_option = words.iter().position(|word| word.contains('='));
        let method = match first_option {
            Some(first_option) if has_secret => first_option.saturating_sub(1),
            _ => return words.join(" "),
        };
        self.omit(
            format!("{HBA} entry \"{line}\""),
            format!("{NO_SECRETS}; the entry rejects its clients"),
        );
        format!("{} reject", words[..method].join(" "))
    }

    /// Restores each node's tags under its name, except those that only a standby can have on this node.
    fn add_tags(&mut self, record: &ClusterRecord, node_name: &str) {
        let mut all = recorded_tags(record);
        if let Some(own) = all.get_mut(node_name) {
            for tag in STANDBY_TAGS {
                // Only priority 0 keeps a node from being the primary.
                if tag == "failover_priority" && own.get(tag).is_some_and(|value| value != "0") {
                    continue;
                }
                if let Some(value) = own.remove(tag) {
                    self.omit(
                        format!("tag {tag}={value} of node \"{node_name}\""),
                        "this node becomes the primary",
                    );
                }
            }
        }
        all.retain(|_, tags| !tags.is_empty());
        self.initial.state.tags = all;
    }
}

/// An invalid `--set`.
#[derive(Debug, thiserror::Error)]
pub enum OverrideError {
    #[error(transparent)]
    Assignment(#[from] agent_core::cluster::AssignError),
    #[error(transparent)]
    Combination(#[from] agent_core::cluster::SettingsError),
}

fn is_empty_list(value: &Value) -> bool {
    value.as_array().is_some_and(Vec::is_empty)
}

/// Returns the lowercase name of the PostgreSQL parameter that `--set` assigns with `key`.
pub fn assigned_parameter(key: &str) -> Option<String> {
    let name = parameter_name(key).or(key.strip_prefix("postgres."));
    name.map(str::to_ascii_lowercase)
}

/// Returns each node's tags by node name. Those set in the cluster override those of its `node.toml`.
fn recorded_tags(record: &ClusterRecord) -> BTreeMap<String, BTreeMap<String, String>> {
    let mut all = record.state.tags.clone();
    for member in &record.members {
        let nofailover = member
            .nofailover
            .then(|| ("nofailover".to_owned(), "true".to_owned()));
        for (tag, value) in member.tags.clone().into_iter().chain(nofailover) {
            all.entry(member.name.clone())
                .or_default()
                .entry(tag)
                .or_insert(value);
        }
    }
    all
}

fn parameter_name(key: &str) -> Option<&str> {
    key.strip_prefix(PARAMETERS)?.strip_prefix('.')
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn missing_file(path: &str) -> String {
    format!("\"{path}\" is neither on this machine nor in the repository")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn select(mode: Mode, is_authenticated: bool) -> Selection {
        let shared = |value: Value| json!({ "shared_by": "data-nodes", "value": value });
        let record = json!({
            "state": {
                "settings": {
                    "backup_schedule": "@daily",
                    "stonith": "required",
                    "postgres.hba": "host all staff all ldap ldapserver=a ldapbindpasswd=<redacted>\nhost all all all md5",
                    "postgres.parameters.restore_command": "fetch %f %p",
                    "postgres.parameters.ssl_key_file": "/lost/server.key",
                },
                "tags": { "n1": { "delay": "1h", "site": "a" }, "n2": { "delay": "1h" } },
            },
            "config": {
                "address.primary": shared(json!(["10.0.0.100/24"])),
                "fencing.devices": shared(json!([{ "node": "n1", "command": ["/bin/off"] }])),
                "future.key": shared(json!(1)),
                "hooks.run": shared(json!([{ "on": ["promotion"], "command": ["/bin/sh", "-c", "notify"] }])),
                "postgres.parameters": shared(json!({ "shared_buffers": "64GB", "app.secret": "<redacted>" })),
            },
        });
        let machine = Machine {
            node_name: "n1",
            has_file: &|_| false,
            is_in_subnet: &|_| true,
        };
        let mut selection = Selection::new(mode);
        selection.add_record(
            &serde_json::from_value(record).unwrap(),
            is_authenticated,
            &machine,
        );
        selection
    }

    #[test]
    fn only_a_replacement_from_an_encrypted_record_runs_hooks() {
        for (mode, is_authenticated, keys, omitted) in [
            (
                Mode::Replace,
                true,
                "address.primary hooks.run postgres.parameters",
                7,
            ),
            (Mode::Replace, false, "address.primary postgres.parameters", 8),
            (Mode::Clone, true, "postgres.parameters", 10),
        ] {
            let selection = select(mode, is_authenticated);
            assert_eq!(Vec::from_iter(selection.config.into_keys()).join(" "), keys);
            assert_eq!(
                selection.not_restored.len(),
                omitted,
                "{:?}",
                selection.not_restored
            );
        }
    }

    #[test]
    fn an_entry_without_its_secret_rejects_its_clients() {
        let state = select(Mode::Replace, false).initial.state;
        assert_eq!(
            state.settings[HBA],
            "host all staff all reject\nhost all all all md5"
        );
    }

    #[test]
    fn a_missing_key_removes_the_other_tls_parameters() {
        let mut selection = select(Mode::Clone, true);
        let settings = [("ssl", "on"), ("ssl_cert_file", "/present/server.crt")];
        let settings = settings.map(|(name, value)| (format!("{PARAMETERS}.{name}"), value.to_owned()));
        selection.add_settings(settings.into(), &|_| true);
        assert_eq!(selection.parameters().len(), 3);
        selection.fall_back_to_cluster_certificate();
        assert_eq!(json!(selection.parameters()), json!({ "shared_buffers": "64GB" }));
    }

    #[test]
    fn only_the_first_node_loses_its_standby_tags() {
        let tags = select(Mode::Replace, true).initial.state.tags;
        assert_eq!(
            json!(tags),
            json!({ "n1": { "site": "a" }, "n2": { "delay": "1h" } })
        );
    }

    #[test]
    fn an_override_replaces_a_parameter_of_the_node_file() {
        let mut selection = select(Mode::Clone, true);
        selection
            .apply_overrides(&[("postgres.shared_buffers".into(), "1GB".into())])
            .unwrap();
        assert_eq!(json!(selection.parameters()), json!({ "shared_buffers": "1GB" }));
        assert!(
            selection
                .apply_overrides(&[("sync_mode".into(), "never".into())])
                .is_err()
        );
    }
}
