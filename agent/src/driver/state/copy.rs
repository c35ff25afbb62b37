//! The history from which the agent decides how to repair a standby's data directory: with a rewind, or with a new copy
//! from a backup or another server.
//!
//! Failed rewinds are counted per epoch, the numbered period in which one node is primary.

use agent_core::ids::Epoch;
use agent_core::restorable_backup::RestorableBackup;
use agent_core::time::MonoTime;
use agent_decide::node::CopySource;
use std::time::Duration;

/// How long the result of a backup search is cached.
const BACKUP_CACHE_TTL: Duration = Duration::from_secs(60);
/// After this many failed rewinds, the node is reinitialized.
const MAX_REWIND_FAILURES: u32 = 3;

/// The results of earlier backup searches, copies and rewinds.
#[derive(Default)]
pub struct CopyState {
    /// The time and result of the last search for a backup.
    backup_search: Option<(MonoTime, Option<RestorableBackup>)>,
    /// The source of the last copy, kept until the standby streams steadily.
    last_source: Option<CopySource>,
    /// The epoch that `rewind_failures` refers to.
    rewind_epoch: Epoch,
    rewind_failures: u32,
}

impl CopyState {
    /// Returns the cached newest backup: `Some(None)` if there is none, or `None` if a search is needed.
    pub fn cached_backup(&self, now: MonoTime) -> Option<Option<RestorableBackup>> {
        let (at, found) = self.backup_search.as_ref()?;
        (now.since(*at) < BACKUP_CACHE_TTL).then(|| found.clone())
    }

    pub fn record_backup_search(&mut self, now: MonoTime, found: Option<RestorableBackup>) {
        self.backup_search = Some((now, found));
    }

    /// Counts a failed rewind. Returns whether [`MAX_REWIND_FAILURES`] have failed in `epoch`.
    pub(super) fn count_rewind_failure(&mut self, epoch: Epoch) -> bool {
        if std::mem::replace(&mut self.rewind_epoch, epoch) != epoch {
            self.rewind_failures = 0;
        }
        self.rewind_failures += 1;
        self.rewind_failures >= MAX_REWIND_FAILURES
    }

    pub(super) fn record_copy(&mut self, source: Option<CopySource>) {
        self.last_source = source;
        self.rewind_failures = 0;
    }

    /// Forgets the last copy and the failed rewinds, because the standby streams steadily.
    pub(super) fn record_steady_streaming(&mut self) {
        self.last_source = None;
        self.rewind_failures = 0;
    }

    /// Removes and returns the source of the last copy, if the standby has not streamed steadily since.
    pub fn take_unproven_source(&mut self) -> Option<CopySource> {
        self.last_source.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_rewind_failures_per_epoch_until_streaming() {
        let mut copy = CopyState::default();
        let exhausted = [1, 1, 2, 2, 2].map(|epoch| copy.count_rewind_failure(Epoch(epoch)));
        assert_eq!(exhausted, [false, false, false, false, true]);
        copy.record_steady_streaming();
        assert!(!copy.count_rewind_failure(Epoch(2)));
    }
}
