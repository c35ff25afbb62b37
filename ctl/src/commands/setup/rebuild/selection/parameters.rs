//! Reads and changes the PostgreSQL parameters of a rebuilt cluster, after they have been selected from the source.
//!
//! A parameter can be set in two places, and a change must consider both:
//!
//! | Place           | Key                        | Stored in                |
//! |-----------------|----------------------------|--------------------------|
//! | cluster setting | `postgres.parameters.NAME` | `initial.state.settings` |
//! | `node.toml`     | `postgres.parameters`      | `config`, as one object  |
//!
//! The value in `node.toml` takes precedence. `omit` lists an item as not restored, with the reason.

use super::{CLONE, OverrideError, PARAMETERS, Selection, assigned_parameter, parameter_name, text};
use crate::commands::restore::recovered_copy::selects_own_certificate;
use agent_core::cluster::Settings;
use pg_conf_files::CopySetting;
use serde_json::Value;
use std::collections::BTreeMap;

impl Selection {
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
        self.list_turned_off(settings, original);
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

    /// Lists each activity as not restored, with the commands that turn it on again.
    fn list_turned_off(&mut self, settings: &[CopySetting], original: &BTreeMap<String, String>) {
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
