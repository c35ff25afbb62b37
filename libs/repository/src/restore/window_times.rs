//! Narrows restore windows (the time ranges for point-in-time recovery) to the times that are possible targets.
//!
//! A window is first computed from the end of a backup and the archive time of a segment. The clocks of the backup's
//! node and of the store can differ from the primary's, so this reads the commit records near both ends.

use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::planner::read_archived;
use crate::restore::stop_search::History;
use crate::retention::RestoreWindow;
use crate::wal::inventory::Inventory;
use crate::wal::wal_name::Segment;
use futures::FutureExt;
use pg_formats::Lsn;

/// Reads the commit times at the ends of restore windows.
#[derive(Debug, Default)]
pub struct WindowTimes {
    /// The start of the window that was read last, so that the same WAL is not read again.
    start: Option<WindowStart>,
}

#[derive(Debug, Clone, Copy)]
struct WindowStart {
    /// The end of the window's first backup.
    lsn: Lsn,
    /// The time of the last commit before `lsn`.
    previous_commit_us: Option<i64>,
}

impl WindowTimes {
    /// Adjusts the start time of `window`, and sets the time of its last commit.
    pub async fn read(
        &mut self,
        repository: &Repository,
        incarnation: &IncarnationKey,
        inventory: &Inventory,
        window: &mut RestoreWindow,
    ) {
        let read = |segment| read_archived(repository, incarnation, segment).boxed();
        let history = History::new(&read, &|_| (), inventory, window.timeline);
        if self.start.is_none_or(|start| start.lsn != window.from_lsn) {
            let commit = history.last_commit_in(Lsn(0)..window.from_lsn).await;
            self.start = commit.ok().map(|commit| WindowStart {
                lsn: window.from_lsn,
                previous_commit_us: commit.map(|commit| commit.time_us),
            });
        }
        if let Some(micros) = self.start.and_then(|start| start.previous_commit_us) {
            window.from_ms = window.from_ms.max(micros / 1_000 + 1);
        }
        if let Some(last) = Segment::parse(&window.to) {
            let commit = history.last_commit(window.from_lsn, last.number(history.segment_bytes()));
            window.last_commit_us = commit.await.map(|commit| commit.time_us);
        }
    }
}
