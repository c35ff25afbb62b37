//! Reads the PostgreSQL settings that the server's next start would use, from its configuration files.
//!
//! A setting is *withheld* if the operator wants it, but the agent has left it out of the files because a start has
//! failed with it.

use crate::Instance;
use crate::configuration::consumer_block::CONSUMER_BLOCK_FILE;
use crate::configuration::owned_settings::same_value;
use crate::configuration::user_settings::OperatorSettings;
use std::collections::BTreeMap;
use std::path::Path;

/// The settings that the next start would use.
#[derive(Debug, Clone, Default)]
pub(super) struct Settings {
    /// The values by lowercase name.
    pub(super) values: BTreeMap<String, String>,
    /// Those that are wanted, but are not in the files because the server has failed to start with them.
    pub(super) withheld: BTreeMap<String, String>,
    /// Those whose value comes from a file of the operator.
    pub(super) from_operator: BTreeMap<String, String>,
}

impl Settings {
    pub(super) fn read(data_dir: &Path) -> Settings {
        // Skip the file that blocks logins during a major upgrade, because the library that it names does not exist.
        let mut lines = pg_conf_files::server_lines(data_dir);
        lines.retain(|line| !line.file.ends_with(crate::LOGIN_BLOCK_FILE));
        let last = BTreeMap::from_iter(lines.into_iter().map(|line| (line.name.clone(), line)));
        let is_agents = |file: &Path| {
            file.file_name().is_some_and(|name| {
                name == CONSUMER_BLOCK_FILE || name.to_string_lossy().starts_with("pgctl.")
            })
        };
        let operators = last.values().filter(|line| !is_agents(&line.file));
        Settings {
            from_operator: operators
                .map(|line| (line.name.clone(), line.value.clone()))
                .collect(),
            values: last.into_values().map(|line| (line.name, line.value)).collect(),
            withheld: BTreeMap::new(),
        }
    }

    /// Returns the value of `name`, unless it is unset or empty.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| same_value("on", value))
    }
}

/// Returns the operator's settings that the files lack because the server has failed to start with them.
pub(super) fn withheld_settings(instance: &Instance) -> BTreeMap<String, String> {
    let Some(conf) = instance.conf_state().last_conf() else {
        return BTreeMap::new();
    };
    let (config, applied) = (
        instance.config(),
        instance.user_settings().operator_settings(&conf),
    );
    let wanted = OperatorSettings::merged(&conf.settings, &config.parameters, &config.hba).parameters;
    let withheld = wanted
        .into_iter()
        .filter(|(name, value)| applied.parameters.get(name) != Some(value));
    withheld
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .collect()
}
