//! Reverts `ALTER SYSTEM` changes to managed settings, which cannot be forbidden before version 17.
//!
//! This precedes each reload. Otherwise the agent's own signal would activate such a value, and an empty
//! `synchronous_standby_names` releases every waiting commit at once.

use super::SQL_TIMEOUT;
use crate::configuration::ManagedSetting;
use crate::configuration::conf::settings_in;
use crate::configuration::conf_text::quote_name;
use crate::configuration::owned_settings::same_value;
use crate::{PgError, Reloader};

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
}
