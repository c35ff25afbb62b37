//! Serves timeline history files to a standby's `restore_command`, without making it wait. A file that is neither in
//! `pg_wal` nor in the cache is fetched in the background, and the request fails meanwhile.

use super::{FetchError, Fetcher, Outcome};
use crate::cluster_view::ArchiveView;
use crate::wal::local_wal;
use pg_formats::{TimelineHistory, TimelineId};
use repository::WalName;
use std::sync::Arc;

impl Fetcher {
    /// Serves a history file only once all history files that lead to the cluster's timeline are available. The server
    /// probes consecutive timeline numbers, stops at the first missing file, and follows the last one that it found.
    pub(super) fn history_for_standby(self: &Arc<Self>, timeline: TimelineId, view: &ArchiveView) -> Outcome {
        let Some(history) = self.complete_history_after(timeline, view) else {
            return Err(Arc::new(FetchError::BeingFetched));
        };
        if history.end_of(timeline).is_none() {
            // The timeline number is unused, or was reserved for a promotion that never happened, so its file may not
            // exist. Serve a placeholder.
            return Ok(Some(Arc::new(TimelineHistory::PLACEHOLDER.as_bytes().to_vec())));
        }
        let name = WalName::History(timeline);
        self.cached(name).map(Some).ok_or_else(|| {
            self.start_fetch(name);
            Arc::new(FetchError::BeingFetched)
        })
    }

    /// Returns the history of the cluster's timeline, if it and the histories of all ancestors after `timeline` are
    /// available. Starts fetching any that are not.
    fn complete_history_after(
        self: &Arc<Self>,
        timeline: TimelineId,
        view: &ArchiveView,
    ) -> Option<TimelineHistory> {
        let history = self.available_history(view.timeline)?;
        let mut is_complete = true;
        // Do not stop at the first missing file, so that all of them start to be fetched at once.
        for switch in &history.switches {
            if switch.timeline > timeline && self.available_history(switch.timeline).is_none() {
                is_complete = false;
            }
        }
        is_complete.then_some(history)
    }

    /// Returns a history from `pg_wal` or the cache. Otherwise starts fetching it.
    fn available_history(self: &Arc<Self>, timeline: TimelineId) -> Option<TimelineHistory> {
        let name = WalName::History(timeline);
        let local = local_wal::history(&self.config.data_dir, timeline).map(|(history, _)| history);
        local.or_else(|| match self.cached(name) {
            Some(content) => TimelineHistory::parse(timeline, &String::from_utf8_lossy(&content)),
            None => {
                self.start_fetch(name);
                None
            }
        })
    }
}
