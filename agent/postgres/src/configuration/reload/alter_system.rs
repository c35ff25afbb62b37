//! Reverts `ALTER SYSTEM` changes to managed settings, which cannot be forbidden before version 17.
//!
//! This precedes each reload. Otherwise the agent's own signal would activate such a value, and an empty
//! `synchronous_standby_names` releases every waiting commit at once.

use super::SQL_TIMEOUT;
use crate::configuration::ManagedSetting;
use crate::configuration::conf::settings_in;
use crate::configuration::conf_text::quote_name;
use crate::configuration::consumer_block;
use crate::configuration::owned_settings::same_value;
use crate::{Instance, PgError, Reloader};

impl Reloader<'_> {
    /// Resets each of the `wanted` settings to which `postgresql.auto.conf` gives another value. Returns whether there
    /// was one. It does not reload.
    pub(super) async fn revert_alter_system(self, wanted: &[ManagedSetting]) -> Result<bool, PgError> {
        let altered = self
            .instance
            .run_blocking(|instance| Ok(settings_in(&instance.data_dir().join("postgresql.auto.conf"))))
            .await?;
        let mut reverted = false;
        for setting in wanted {
            let Some(value) = altered.get(setting.name) else {
                continue;
            };
            if *value == setting.value || same_value(&setting.value, value) {
                continue;
            }
            let sql = format!("ALTER SYSTEM RESET {}", quote_name(setting.name));
            let queries = self.instance.control_queries();
            queries
                .control_rows("revert an ALTER SYSTEM change", &sql, SQL_TIMEOUT)
                .await?;
            tracing::warn!(
                name = setting.name,
                value,
                "reverted an ALTER SYSTEM change to a setting managed by the agent"
            );
            reverted = true;
        }
        Ok(reverted)
    }

    /// Returns whether `ALTER SYSTEM` has replaced the `recovery_end_command` that blocks logical consumers.
    ///
    /// # Errors
    /// Fails if the data directory does not respond.
    pub async fn is_consumer_block_lifted(self) -> Result<bool, PgError> {
        let is_lifted = |instance: &Instance| {
            let conf = instance.conf_state().last_conf();
            Ok(conf.is_some_and(|conf| instance.config_files().is_consumer_block_lifted(&conf)))
        };
        self.instance.run_blocking(is_lifted).await
    }

    /// If so, puts that command back into effect, followed by the one from `ALTER SYSTEM`.
    ///
    /// # Errors
    /// Fails if the files cannot be written, or the server does not respond.
    pub async fn restore_consumer_block(self) -> Result<(), PgError> {
        let conf = self.instance.conf_state().last_conf();
        let (Some(conf), true) = (conf, self.is_consumer_block_lifted().await?) else {
            return Ok(());
        };
        let adopt = move |instance: &Instance| instance.config_files().adopt_end_command(&conf);
        self.instance.run_blocking(adopt).await?;
        let name = consumer_block::PARAMETER;
        let (queries, sql) = (
            self.instance.control_queries(),
            format!("ALTER SYSTEM RESET {name}"),
        );
        queries
            .control_rows("move an ALTER SYSTEM change", &sql, SQL_TIMEOUT)
            .await?;
        tracing::info!(name, "moved a setting from ALTER SYSTEM to postgresql.conf");
        self.reload_configuration().await
    }
}
