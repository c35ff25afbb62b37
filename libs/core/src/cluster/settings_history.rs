//! The history of the cluster settings, so that a change can be reviewed and rolled back.

use super::{ClusterState, Settings};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};

const MAX_VERSIONS: usize = 20;

/// One version of the cluster's settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsVersion {
    pub settings: Settings,
    /// The user who made the change; empty if that was not recorded.
    pub by: String,
    /// `None` for the version from before the history was kept.
    pub at: Option<WallTime>,
}

impl ClusterState {
    /// Adds the current settings to the history, and returns a description of the changes since `before`.
    pub(super) fn record_settings_change(&mut self, before: Settings, by: &str, at: WallTime) -> String {
        let changes = before.changes_to(&self.settings);
        let changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
        if self.past_settings.is_empty() {
            self.past_settings.push_back(SettingsVersion {
                settings: before,
                by: String::new(),
                at: None,
            });
        }
        self.past_settings.push_back(SettingsVersion {
            settings: self.settings.clone(),
            by: by.to_owned(),
            at: Some(at),
        });
        while self.past_settings.len() > MAX_VERSIONS {
            self.past_settings.pop_front();
        }
        let by = match by {
            "" => String::new(),
            by => format!(", by {by}"),
        };
        format!("version {}{by}: {}", self.settings.version, changes.join("; "))
    }
}
