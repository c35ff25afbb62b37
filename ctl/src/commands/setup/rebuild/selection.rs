//! Decides which parts of a cluster record a rebuilt cluster gets, and lists the others. It does no I/O.
//!
//! The *cluster record* is the copy of a cluster's configuration in its repository. It has the cluster settings, and
//! the *shared keys*: those of `node.toml` that are the same on all nodes. An *objection* is the reason to omit one of
//! them.
//!
//! A shared key is restored only if it is known to be safe: a new key is listed until it is handled here.

use super::super::repositories;
use crate::commands::restore::recovered_copy::{needs_external_path, selects_own_certificate};
use agent_core::cluster::{ARCHIVE_PARAMETERS, ClusterRecord, InitialState, Settings};
use agent_core::shared_config::{SharedConfig, SharedValue, is_server_key};
use pg_conf_files::CopySetting;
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

/// The configuration of the new cluster.
pub struct Selection {
    mode: Mode,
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

    /// Applies `--set KEY=VALUE`, and validates the resulting settings.
    pub fn apply_overrides(&mut self, overrides: &[(String, String)]) -> Result<(), OverrideError> {
        let mut settings = Settings::default();
        for (key, value) in &self.initial.state.settings {
            settings.assign(key, value)?;
        }
        for (key, value) in overrides {
            settings.assign(key, value)?;
            // A parameter in `node.toml` would take precedence.
            if let Some(name) = assigned_parameter(key)
                && let Some(Value::Object(parameters)) =
                    self.config.get_mut(PARAMETERS).map(|it| &mut it.value)
            {
                parameters.retain(|other, _| !other.eq_ignore_ascii_case(&name));
            }
        }
        settings.validate()?;
        self.initial.state.settings = settings.to_map();
        Ok(())
    }

    /// Turns off activities of a copy, such as its scheduled jobs, by making cluster settings of `settings`. Lists the
    /// commands that bring back the `original` values. Returns `postgres.parameters` of `node.toml` if the caller must
    /// store them again.
    pub fn turn_off(
        &mut self,
        settings: &[CopySetting],
        original: &BTreeMap<String, String>,
    ) -> Option<&Value> {
        for same_activity in settings.chunk_by(|a, b| a.activity == b.activity) {
            let commands = same_activity
                .iter()
                .map(|it| command_to_restore(it.name, original));
            let commands = Vec::from_iter(commands).join(" && ");
            self.omit(
                same_activity[0].activity.name(),
                format!(
                    "{CLONE}; if it replaces the source, run: {commands} && sudo pgctl restart --pending"
                ),
            );
        }
        let assignments = settings
            .iter()
            .map(|it| (format!("{PARAMETERS}.{}", it.name), it.value.clone()));
        self.initial.state.settings.extend(assignments);
        // A parameter in `node.toml` would take precedence.
        let of_node = &mut self.config.get_mut(PARAMETERS)?.value;
        let is_turned_off = |name: &str| settings.iter().any(|it| name.eq_ignore_ascii_case(it.name));
        of_node.as_object_mut()?.retain(|name, _| !is_turned_off(name));
        if settings.is_empty() {
            return None;
        }
        Some(&*of_node)
    }

    /// Removes the remaining TLS parameters if the certificate or its key is missing, so that the agent supplies both.
    /// Returns the changed `postgres.parameters` of `node.toml`.
    pub fn fall_back_to_cluster_certificate(&mut self) -> Option<&Value> {
        if !self.lacks_certificate {
            return None;
        }
        let parameters = self.parameters();
        let settings = &mut self.initial.state.settings;
        if parameters.contains_key("ssl_cert_file") && parameters.contains_key("ssl_key_file") {
            // These replace the missing files, but `ssl` has been removed from the server's own configuration.
            settings
                .entry(format!("{PARAMETERS}.ssl"))
                .or_insert_with(|| "on".to_owned());
            return None;
        }
        settings.retain(|key, value| {
            !parameter_name(key).is_some_and(|name| selects_own_certificate(name, value))
        });
        let of_node = &mut self.config.get_mut(PARAMETERS)?.value;
        of_node
            .as_object_mut()?
            .retain(|name, value| !selects_own_certificate(&name.to_ascii_lowercase(), &text(value)));
        Some(of_node)
    }

    /// Returns the PostgreSQL parameters that the new cluster will have.
    pub fn parameters(&self) -> BTreeMap<String, String> {
        let settings = self.initial.state.settings.iter();
        let of_cluster =
            settings.filter_map(|(key, value)| Some((parameter_name(key)?.to_owned(), value.clone())));
        let of_node = self
            .config
            .get(PARAMETERS)
            .and_then(|it| it.value.as_object())
            .into_iter()
            .flatten();
        of_cluster
            .chain(of_node.map(|(name, value)| (name.to_ascii_lowercase(), text(value))))
            .collect()
    }

    /// Returns why a shared key must not be restored.
    fn objection(
        &self,
        key: &str,
        shared: &SharedValue,
        is_authenticated: bool,
        machine: &Machine<'_>,
    ) -> Option<String> {
        let mut addresses = shared
            .value
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        let missing = shared
            .files
            .iter()
            .find(|(path, file)| file.is_none() && !(machine.has_file)(path));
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
            "address.primary" if addresses.all(machine.is_in_subnet) => return None,
            "address.primary" => "no interface of this machine is in its subnet",
            _ if !is_authenticated => {
                "root would use it, and an unencrypted repository cannot prove who wrote it"
            }
            "hooks.run" | "poolers.pgbouncer" | "postgres.environment_file" => {
                return missing.map(|(path, _)| missing_file(path));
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
                let is_harmless =
                    tag == "failover_priority" && own.get(tag).is_some_and(|value| value != "0");
                if !is_harmless && let Some(value) = own.remove(tag) {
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

/// Returns the command that gives the parameter `name` its `original` value.
fn command_to_restore(name: &str, original: &BTreeMap<String, String>) -> String {
    match original.get(name) {
        Some(value) => format!(
            "sudo pgctl config set postgres.{name}={}",
            crate::output::shell_word(value)
        ),
        None => format!("sudo pgctl config unset postgres.{name}"),
    }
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
