//! Makes a data directory usable again after `pg_resetwal`, whose control file no standby accepts.

use super::durable_file;
use crate::server::lifecycle::STANDBY_SIGNAL;
use crate::{Lifecycle, PgError, ServerConf};
use agent_core::view::WalReset;
use std::path::Path;

const ACCEPT_SIGNAL: &str = "accept-reset.signal";

pub(crate) fn observe(data_dir: &Path) -> WalReset {
    let path = data_dir.join(ACCEPT_SIGNAL);
    WalReset {
        is_accepted: path.exists(),
        signal_file: path.display().to_string(),
    }
}

impl Lifecycle<'_> {
    /// Runs a reset server in single-user mode, which records its real settings. Returns whether it was reset. The
    /// operator's acceptance applies to one reset only.
    pub(crate) async fn repair_reset(self, conf: &ServerConf) -> Result<bool, PgError> {
        let is_reset = self.instance.run_blocking(|instance| {
            let is_reset = instance.data_directory().existing_control()?.is_reset;
            if is_reset {
                durable_file::remove(&instance.data_dir().join(STANDBY_SIGNAL))?;
            } else if instance.data_dir().join(ACCEPT_SIGNAL).exists() {
                durable_file::remove(&instance.data_dir().join(ACCEPT_SIGNAL))?;
            }
            Ok(is_reset)
        });
        if !is_reset.await? {
            return Ok(false);
        }
        tracing::warn!("starting a data directory whose WAL was reset; it may be inconsistent");
        let (files, data_dir) = (self.instance.config_files(), &self.config.data_dir);
        files.record_limits(data_dir, &files.settings(conf)).await?;
        durable_file::remove(&data_dir.join(ACCEPT_SIGNAL))?;
        Ok(true)
    }
}
