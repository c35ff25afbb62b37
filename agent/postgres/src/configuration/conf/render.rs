//! Composes `pgctl.conf`: the operator's settings, followed by the managed settings, whose values the agent decides.

use super::{CLIENTS_FILE, settings_in};
use crate::configuration::conf_text::quote_setting;
use crate::configuration::consumer_block::CONSUMER_BLOCK_FILE;
use crate::configuration::owned_settings::{CLIENTS_PARAMETER, log_defaults};
use crate::{ConfigFiles, ServerConf};
use pg_conf_files::COPY_FILE;
use std::fmt::Write;

impl ConfigFiles<'_> {
    /// Returns the contents of `pgctl.conf`. It omits the parameters that PostgreSQL has rejected.
    pub(super) fn render(self, conf: &ServerConf) -> String {
        let parameters = &self.instance.user_settings().operator_settings(conf).parameters;
        let in_files = settings_in(&self.config.data_dir.join("postgresql.conf"));
        let mut text = String::from(
            "# Written by pgctl-agent. Do not edit: changes are overwritten. Use pgctl config set \
             postgres.NAME=VALUE, or `parameters` in node.toml.\n",
        );
        append_section(
            &mut text,
            "user settings",
            parameters
                .iter()
                .filter(|(name, value)| !self.rejected.has_parameter(name, value))
                .map(|(name, value)| (name.as_str(), value)),
        );
        // A logging default applies only if neither pgctl's configuration nor the server's files set the parameter.
        let defaults = log_defaults(self.config);
        let is_set = |name: &str| {
            parameters
                .keys()
                .chain(in_files.keys())
                .any(|it| it.eq_ignore_ascii_case(name))
        };
        let unset_defaults = defaults
            .iter()
            .filter(|(name, _)| !is_set(name))
            .map(|(name, value)| (*name, value));
        append_section(&mut text, "logging defaults", unset_defaults);
        if let Some(command) = self.instance.wal_files().standby_restore_command(conf) {
            let setting = std::iter::once(("restore_command", &command));
            append_section(&mut text, "timeline history comes from the upstream", setting);
        }
        // A standby that still has WAL to archive must not recycle segments, or its WAL receiver could overwrite a file
        // that is being archived.
        if conf.upstream.is_some()
            && crate::wal::wal_backlog::has_unprotected_backlog(self.config.data_dir.as_path())
        {
            text.push_str("\n# the agent archives this former primary's WAL\nwal_recycle = off\n");
        }
        let managed = self.owned_settings(conf);
        append_section(
            &mut text,
            "settings managed by the agent",
            managed
                .iter()
                .filter(|owned| owned.name != CLIENTS_PARAMETER)
                .map(|owned| (owned.name, &owned.value)),
        );
        if self.config.data_dir.join(CONSUMER_BLOCK_FILE).exists() {
            text.push_str(&format!("include_if_exists '{CONSUMER_BLOCK_FILE}'\n"));
        }
        // Production's `node.toml` must not turn on the subscriptions and jobs of a restored copy.
        if self.config.data_dir.join(COPY_FILE).exists() {
            text.push_str(&format!("include_if_exists '{COPY_FILE}'\n"));
        }
        text.push_str(&format!("include_if_exists '{CLIENTS_FILE}'\n"));
        text
    }
}

/// Appends `settings` to `text` in configuration file syntax, below a comment with `title`.
fn append_section<'a>(text: &mut String, title: &str, settings: impl Iterator<Item = (&'a str, &'a String)>) {
    let lines: String = settings.fold(String::new(), |mut lines, (name, value)| {
        // Writing to a string cannot fail.
        let _ = writeln!(lines, "{name} = {}", quote_setting(value));
        lines
    });
    let _ = write!(text, "\n# {title}\n{lines}");
}
