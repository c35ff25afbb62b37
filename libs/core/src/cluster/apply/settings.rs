//! Applies a change of the cluster settings.
//!
//! All agents must be able to read them, so a setting is accepted only from the *feature level* that introduced it.
//! `level` is the cluster's current one: the protocol version that all of its agents understand.

use crate::cluster::outcome::{Applied, Outcome, Rejected, conflict};
use crate::cluster::{AUTO, COMPARISON_LEVEL, ClusterState, EventKind, Settings};
use crate::schedule::TIME_ZONE_LEVEL;
use crate::service::SERVICE_LEVEL;
use crate::time::WallTime;

impl ClusterState {
    /// Replaces the settings, provided that they are based on the current version, are valid, and use nothing that an
    /// agent at the current feature level would not understand. `by` names who made the change.
    pub(in crate::cluster) fn change_settings(
        &mut self,
        settings: &Settings,
        by: &str,
        at: WallTime,
    ) -> Outcome {
        if settings.version != self.settings.version {
            return Err(conflict(
                "settings-changed",
                "the settings were changed concurrently; review them and repeat the change",
            ));
        }
        settings
            .validate()
            .map_err(|error| conflict("bad-settings", error.to_string()))?;
        self.check_agents_support(settings)?;
        let changed = Settings {
            version: settings.version.saturating_add(1),
            ..settings.clone()
        };
        let before = std::mem::replace(&mut self.settings, changed);
        // Restart the job schedules that have changed. From feature level 2 on, also add the settings to their history.
        self.reschedule(&before, at);
        let event_text = match self.level {
            0 | 1 => format!("version {}", self.settings.version),
            _ => self.record_settings_change(before, by, at),
        };
        self.record_event(at, EventKind::SettingsChanged, event_text);
        Ok(Applied::Done)
    }

    /// Rejects settings that an agent at the cluster's feature level would not understand.
    fn check_agents_support(&self, settings: &Settings) -> Result<(), Rejected> {
        if self.level < TIME_ZONE_LEVEL && settings.uses_time_zones() {
            // Older agents reject the same entry in `validate`, with this id.
            return Err(conflict(
                "bad-settings",
                "some agents do not support time zones in schedules; upgrade the agents listed by \
                 \"pgctl status\"",
            ));
        }
        let enables_auto = settings.sync_standbys == AUTO && self.settings.sync_standbys != AUTO;
        if self.level == 0 && enables_auto {
            return Err(conflict(
                "not-understood-by-all",
                "some agents do not support sync_standbys = auto; upgrade the agents listed by \"pgctl \
                 status\"",
            ));
        }
        if self.level < required_level(settings) {
            return Err(conflict(
                "not-understood-by-all",
                "some agents do not support these settings; upgrade the agents listed by \"pgctl status\"",
            ));
        }
        Ok(())
    }
}

/// Returns the lowest feature level whose agents know every setting that `settings` uses.
fn required_level(settings: &Settings) -> u64 {
    if !settings.is_known_to_level_4() {
        SERVICE_LEVEL
    } else if settings.drill_compare_ms > 0 {
        COMPARISON_LEVEL
    } else if !settings.is_known_to_level_1() {
        2
    } else {
        0
    }
}
