//! Removes settings that `ALTER SYSTEM` or `pgctl restore` has left, and that would interfere with the agent's.

use super::seed::HANDOVER_DIR;
use super::{FILE_MODE, filter_lines, settings_in};
use crate::configuration::conf_text::{parse_setting, parse_settings, quote_setting};
use crate::configuration::consumer_block;
use crate::configuration::owned_settings::RESPECTED_PARAMETERS;
use crate::data_directory::durable_file;
use crate::{ConfigFiles, PgError, ServerConf};
use std::path::Path;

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
        if self.lifts_consumer_block(&kept, conf) {
            self.rewrite_auto_conf(&kept, is_end_command, is_end_command)?;
        }
        self.clear_spent_restore_command()
    }

    /// Returns whether `auto_conf` has a command of the operator that replaces the consumer block's, which it must
    /// follow instead. A restore's command is not the operator's.
    fn lifts_consumer_block(self, auto_conf: &[u8], conf: &ServerConf) -> bool {
        let altered = parse_settings(&String::from_utf8_lossy(auto_conf));
        let own = altered.get(consumer_block::PARAMETER);
        own.is_some_and(|it| !it.contains(HANDOVER_DIR)) && self.needs_consumer_block(conf)
    }

    /// Returns whether `ALTER SYSTEM` has set such a command.
    pub(crate) fn is_consumer_block_lifted(self, conf: &ServerConf) -> bool {
        let content = os_account::read(self.config.data_dir.join("postgresql.auto.conf"));
        content.is_ok_and(|content| self.lifts_consumer_block(&content, conf))
    }

    /// Copies that command to `postgresql.conf`, and from there into the consumer block's. This can be repeated.
    pub(crate) fn adopt_end_command(self, conf: &ServerConf) -> Result<(), PgError> {
        let path = self.config.data_dir.join("postgresql.auto.conf");
        let content = os_account::read(&path).map_err(PgError::file("read", &path))?;
        let command_in = |path: &Path| settings_in(path).remove(consumer_block::PARAMETER);
        if command_in(&path) != command_in(&self.config.data_dir.join("postgresql.conf")) {
            self.copy_settings(&content, is_end_command)?;
        }
        self.write_include_line()?;
        self.write_consumer_block(conf).map(drop)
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

fn is_end_command(name: &str) -> bool {
    name == consumer_block::PARAMETER
}
