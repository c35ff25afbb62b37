//! Caches the search for a backup from which a standby can be restored.

use agent_core::restorable_backup::RestorableBackup;
use agent_core::time::MonoTime;
use std::time::Duration;

const TTL: Duration = Duration::from_secs(60);

/// The time and result of the last search.
#[derive(Default)]
pub struct BackupSearch(Option<(MonoTime, Option<RestorableBackup>)>);

impl BackupSearch {
    /// Returns the newest backup: `Some(None)` if there is none, or `None` if a search is needed.
    pub fn cached(&self, now: MonoTime) -> Option<Option<RestorableBackup>> {
        let (at, found) = self.0.as_ref()?;
        (now.since(*at) < TTL).then(|| found.clone())
    }

    pub fn record(&mut self, now: MonoTime, found: Option<RestorableBackup>) {
        self.0 = Some((now, found));
    }
}
