//! Translates a restore plan into PostgreSQL's `recovery_target` settings.

use crate::restore::restore_plan::{RecoveryTarget, RestorePlan};
use crate::timestamp;
use crate::wal::inventory::Inventory;

impl RestorePlan {
    /// The server settings that select the recovery target and its timeline.
    #[must_use]
    pub fn target_settings(&self, inventory: &Inventory) -> Vec<(&'static str, String)> {
        // The server rejects a timeline number without a history file. Such a timeline is the backup's own.
        // Timeline 1 never has a history file, and needs none.
        let has_history = self.timeline.0 == 1 || inventory.histories.contains_key(&self.timeline);
        let timeline = if has_history {
            self.timeline.to_string()
        } else {
            "current".to_owned()
        };
        let target = match &self.server_target() {
            RecoveryTarget::Latest => None,
            RecoveryTarget::Immediate => Some(("recovery_target", "immediate".to_owned())),
            RecoveryTarget::Time(us) => Some(("recovery_target_time", timestamp::format_micros(*us))),
            RecoveryTarget::Lsn(lsn) => Some(("recovery_target_lsn", lsn.to_string())),
            RecoveryTarget::Xid(xid) => Some(("recovery_target_xid", xid.to_string())),
            RecoveryTarget::Name(name) => Some(("recovery_target_name", name.clone())),
        };
        // A target that was resolved to a record (`stop`) already names the last record to replay.
        let is_exclusive = self.exclusive && self.stop.is_none();
        let inclusive = if is_exclusive { "off" } else { "on" };
        let mut settings = Vec::new();
        if let Some(target) = target {
            settings.push(target);
            settings.push(("recovery_target_inclusive", inclusive.to_owned()));
        }
        settings.push(("recovery_target_timeline", timeline));
        settings
    }
}
