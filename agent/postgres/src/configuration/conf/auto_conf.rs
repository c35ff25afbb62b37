//! Removes settings that `ALTER SYSTEM` or `pgctl restore` has left, and that would interfere with the agent's.

use super::{FILE_MODE, filter_lines};
use crate::configuration::conf_text::{parse_setting, parse_settings, quote_setting};
use crate::configuration::owned_settings::RESPECTED_PARAMETERS;
use crate::data_directory::durable_file;
use crate::{ConfigFiles, PgError, ServerConf};

impl ConfigFiles<'_> {
    /// Removes managed settings from `postgresql.auto.conf`, which is read last and would override them. Those in
    /// [`RESPECTED_PARAMETERS`] move to `postgresql.conf`.
    ///
    /// `ALTER SYSTEM` also rewrites that file, so call this only while no server runs, or before the server has first
    /// read the agent's settings.
    pub(crate) fn clean_auto_conf(self, conf: &ServerConf) -> Result<(), PgError> {
        let path = self.config.data_dir.join("postgresql.auto.conf");
        let Ok(content) = os_account::read(&path) else {
            return Ok(());
        };
        self.import_external_configuration()?;
        self.remove_settings_of_departure()?;
        let managed = self.owned_settings(conf);
        let must_go = |name: &str| {
            managed.iter().any(|setting| setting.name == name)
                || RESPECTED_PARAMETERS.contains(&name)
                // A restored copy has already passed its recovery target.
                || name.starts_with("recovery_target")
        };
        let kept = filter_lines(&content, |line| {
            parse_setting(line).is_none_or(|(name, _)| !must_go(&name))
        });
        // In this order, a crash loses no setting.
        self.copy_respected_settings(&content)?;
        durable_file::replace(&path, &kept, FILE_MODE)?;
        self.clear_spent_restore_command()
    }

    /// Appends the [`RESPECTED_PARAMETERS`] in `auto_conf` to `postgresql.conf`.
    fn copy_respected_settings(self, auto_conf: &[u8]) -> Result<(), PgError> {
        let lines: String = parse_settings(&String::from_utf8_lossy(auto_conf))
            .into_iter()
            .filter(|(name, _)| RESPECTED_PARAMETERS.contains(&name.as_str()))
            .map(|(name, value)| format!("{name} = {} # was set with ALTER SYSTEM\n", quote_setting(&value)))
            .collect();
        if lines.is_empty() {
            return Ok(());
        }
        let main = self.config.data_dir.join("postgresql.conf");
        let mut text = os_account::read(&main).map_err(PgError::file("read", &main))?;
        if !text.ends_with(b"\n") {
            text.push(b'\n');
        }
        text.extend_from_slice(lines.as_bytes());
        durable_file::replace(&main, text, FILE_MODE).map(drop)
    }
}
