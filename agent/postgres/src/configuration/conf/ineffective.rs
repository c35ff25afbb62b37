//! Reports the operator's settings that have no effect.

use super::seed::is_seed_command;
use super::settings_in;
use crate::configuration::ManagedSetting;
use crate::configuration::limits::lowered_limits;
use crate::configuration::owned_settings::same_value;
use crate::{ConfigFiles, OverriddenSetting};

impl ConfigFiles<'_> {
    /// Returns the operator's settings, from pgctl's configuration or `ALTER SYSTEM`, that the agent overrides. Empty
    /// until a configuration has been written.
    #[must_use]
    pub fn overridden(self) -> Vec<OverriddenSetting> {
        let Some(conf) = self.instance.conf_state().last_conf() else {
            return Vec::new();
        };
        let from_alter_system = settings_in(&self.config.data_dir.join("postgresql.auto.conf"));
        let from_pgctl = self.instance.user_settings().operator_settings(&conf).parameters;
        let from_pgctl_or_files = self.settings(&conf);
        let mut overridden = Vec::new();
        for managed in self.owned_settings(&conf) {
            if self.is_left_to_operator(&managed) || managed.yields_on_primary() {
                continue;
            }
            // Raising a value in the server's existing files to a minimum is routine.
            let is_routine = managed.is_minimum() && !from_pgctl.contains_key(managed.name);
            // `pgctl restore` writes its own command, and the agent later clears that.
            let is_from_restore = |value: &str| {
                managed.name == "restore_command" && (value.is_empty() || is_seed_command(value))
            };
            let configured = from_pgctl_or_files
                .get(managed.name)
                .filter(|value| !is_routine && !is_from_restore(value));
            for user_value in from_alter_system.get(managed.name).into_iter().chain(configured) {
                if !same_value(&managed.value, user_value) {
                    overridden.push(OverriddenSetting {
                        name: managed.name.to_owned(),
                        user_value: user_value.clone(),
                        our_value: managed.value.clone(),
                        why: managed.why,
                    });
                }
            }
        }
        overridden
    }

    /// If the agent does not manage archiving, the operator's `restore_command` applies whenever the server has an
    /// upstream.
    pub(crate) fn is_left_to_operator(self, managed: &ManagedSetting) -> bool {
        managed.name == "restore_command" && self.config.wal_commands.is_none()
    }

    /// Describes the settings that the agent overrides, that PostgreSQL rejects, or with which the server failed to
    /// start.
    fn ineffective_settings(self) -> Vec<String> {
        self.overridden()
            .iter()
            .map(describe)
            .chain(self.rejected.messages())
            .chain(self.instance.user_settings().withheld_settings())
            .collect()
    }

    /// Updates what status reports show: the operator's settings that have no effect, the limits in the control file
    /// (such as `max_connections`), and the names of the limits that the operator wants lower than that.
    pub(crate) fn refresh_ineffective_settings(self) {
        let control_data = self.instance.data_directory().control_data().ok().flatten();
        self.instance
            .memory()
            .set_limits(control_data.map(|control_data| control_data.limits));
        let user_settings = self
            .instance
            .conf_state()
            .last_conf()
            .map(|conf| self.settings(&conf))
            .unwrap_or_default();
        let lowered_names = control_data.map(|control_data| {
            lowered_limits(self.instance.major(), &user_settings, &control_data)
                .map(|(name, _)| name.to_owned())
                .collect()
        });
        self.instance
            .memory()
            .set_without_effect(self.ineffective_settings(), lowered_names.unwrap_or_default());
    }
}

fn describe(setting: &OverriddenSetting) -> String {
    let in_effect = match setting.our_value.as_str() {
        "" => "empty",
        value => value,
    };
    format!(
        "{} = {}: the value in effect is {in_effect}, because {}",
        setting.name,
        redact::setting(&setting.name, &setting.user_value),
        setting.why
    )
}
