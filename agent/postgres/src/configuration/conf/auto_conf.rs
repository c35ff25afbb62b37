//! Removes settings that `ALTER SYSTEM` or `pgctl restore` has left, and that would interfere with the agent's.

use super::seed::HANDOVER_DIR;
use super::{FILE_MODE, filter_lines};
use crate::configuration::conf_text::{parse_setting, parse_settings, quote_setting};
use crate::configuration::consumer_block;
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
        let is_respected = |name: &str| RESPECTED_PARAMETERS.contains(&name);
        let must_go = |name: &str| {
            managed.iter().any(|setting| setting.name == name)
                || is_respected(name)
                // A restored copy has already passed its recovery target.
                || name.starts_with("recovery_target")
        };
        let kept = self.rewrite_auto_conf(&content, must_go, is_respected)?;
        // The operator's command must follow that of the consumer block. A restore's is not the operator's.
        let altered = parse_settings(&String::from_utf8_lossy(&kept));
        let own = altered.get(consumer_block::PARAMETER);
        if own.is_some_and(|it| !it.contains(HANDOVER_DIR)) && self.needs_consumer_block(conf) {
            let is_command = |name: &str| name == consumer_block::PARAMETER;
            self.rewrite_auto_conf(&kept, is_command, is_command)?;
        }
        self.clear_spent_restore_command()
    }

    /// Writes `content` to `postgresql.auto.conf` without the settings that `must_go`, and returns the result. Those
    /// that `must_move` are appended to `postgresql.conf`.
    fn rewrite_auto_conf(
        self,
        content: &[u8],
        must_go: impl Fn(&str) -> bool,
        must_move: impl Fn(&str) -> bool,
    ) -> Result<Vec<u8>, PgError> {
        let kept = filter_lines(content, |line| {
            parse_setting(line).is_none_or(|(name, _)| !must_go(&name))
        });
        // In this order, a crash loses no setting.
        self.copy_settings(content, must_move)?;
        durable_file::replace(
            &self.config.data_dir.join("postgresql.auto.conf"),
            &kept,
            FILE_MODE,
        )?;
        Ok(kept)
    }

    /// Appends the wanted settings of `auto_conf` to `postgresql.conf`.
    fn copy_settings(self, auto_conf: &[u8], is_wanted: impl Fn(&str) -> bool) -> Result<(), PgError> {
        let lines: String = parse_settings(&String::from_utf8_lossy(auto_conf))
            .into_iter()
            .filter(|(name, _)| is_wanted(name))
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
