//! Builds this node's archive report, which the cluster uses to assign backups and for metrics.
//!
//! Two loops run side by side: one counts the WAL files that wait to be archived, and one searches the archive for gaps.
//! Each holds the `Archive` only while it works, and ends once the archive is dropped.

use super::cluster_view::ArchiveView;
use super::repository_health::{Caches, Health};
use super::{Archive, wal::ready_queue};
use agent_core::time::WallTime;
use agent_core::view::ArchiveReport;
use agent_ports::wall_time::now;
use std::sync::Weak;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The minimum interval between two reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between two searches for gaps.
const GAP_SEARCH_INTERVAL: Duration = Duration::from_secs(60);

/// Counts the requests for a complete search, and those that are done.
#[derive(Default)]
pub(super) struct Searches {
    requested: watch::Sender<u64>,
    done: watch::Sender<u64>,
}

impl Searches {
    /// Has the primary list the repositories again, and waits for that.
    pub(super) async fn repeat(&self) {
        self.requested.send_modify(|count| *count += 1);
        let requested = *self.requested.borrow();
        // The sender is in `self`.
        let _ = self.done.subscribe().wait_for(|done| *done >= requested).await;
    }
}

/// Reports the WAL files that are waiting to be archived, and the archiving counters.
pub(super) async fn report_backlog(archive: Weak<Archive>) {
    while let Some(archive) = archive.upgrade() {
        let (data_dir, begun) = (archive.config.data_dir.clone(), Instant::now());
        if let Ok(waiting) = tokio::task::spawn_blocking(move || ready_queue::ready_files(&data_dir)).await {
            let oldest = ready_queue::oldest(&waiting, now());
            let counters = archive.pusher.counters();
            archive.reports.send_modify(|report| {
                report.counted_at = Some(agent_ports::wall_time::stamp());
                report.ready = waiting.len() as u64;
                report.oldest_ready_ms =
                    oldest.map(|(_, age)| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
                report.archived = counters.archived;
                report.failed = counters.failed;
                report.archiving_error = counters.current_error();
                // A command that was removed reports no more results, so its error ends when its file is archived.
                let still_waits =
                    |error: &String| waiting.iter().any(|it| error.contains(&it.name.to_string()));
                report.command_error = counters.command_error.clone().filter(still_waits);
                report.quarantined = counters.quarantined;
                report.damaged = counters.damaged;
                report.discarded = counters.discarded;
                report.lacks_key = archive.repository_set.lacks_key();
                report.repository_errors = archive.repository_set.errors();
            });
        }
        drop(archive);
        // Pause ten times as long as the listing took, within limits.
        tokio::time::sleep((10 * begun.elapsed()).clamp(REPORT_INTERVAL, 10 * REPORT_INTERVAL)).await;
    }
}

/// Reports gaps in the WAL archive and the recoverable period. Only the primary's node searches for them.
pub(super) async fn report_gaps(archive: Weak<Archive>) {
    let mut searcher = GapSearcher::default();
    while let Some(archive) = archive.upgrade() {
        let view = (archive.view)();
        let mut requests = archive.searches.requested.subscribe();
        let requested = *requests.borrow_and_update();
        searcher.note_changes(&view, requested);
        if !view.is_holder {
            searcher.next_search_at = None;
            archive.reports.send_if_modified(clear_search_result);
        } else if searcher.is_due() {
            searcher.search(&archive, &view).await;
        }
        archive.searches.done.send_replace(requested);
        drop(archive);
        let _ = tokio::time::timeout(REPORT_INTERVAL, requests.changed()).await;
    }
}

#[derive(Default)]
struct GapSearcher {
    /// `None` if a search is due immediately.
    next_search_at: Option<Instant>,
    caches: Caches,
    seen_backup_event: u64,
    seen_requests: u64,
    seen_maintenance: Option<WallTime>,
}

impl GapSearcher {
    /// Makes a search due after a backup, after repository maintenance, or on request.
    fn note_changes(&mut self, view: &ArchiveView, requests: u64) {
        if self.seen_backup_event != view.last_backup_event {
            self.seen_backup_event = view.last_backup_event;
            self.next_search_at = None;
        }
        // Expiration and verification also change or find what the cache of complete directories would hide.
        if self.seen_requests != requests || self.seen_maintenance != view.last_maintenance {
            self.seen_requests = requests;
            self.seen_maintenance = view.last_maintenance;
            self.caches = Caches::default();
            self.next_search_at = None;
        }
    }

    fn is_due(&self) -> bool {
        self.next_search_at.is_none_or(|at| Instant::now() >= at)
    }

    async fn search(&mut self, archive: &Archive, view: &ArchiveView) {
        let begun = Instant::now();
        view.differences.mark_backups(archive).await;
        let found = Health::search(archive, &mut self.caches).await;
        // Spend about 2% of the time on searches that succeed. The first one also fills the caches.
        let interval = match found {
            Some(_) => (50 * begun.elapsed()).clamp(GAP_SEARCH_INTERVAL, 10 * GAP_SEARCH_INTERVAL),
            None => (10 * begun.elapsed()).clamp(3 * REPORT_INTERVAL, 20 * REPORT_INTERVAL),
        };
        self.next_search_at = Some(Instant::now() + interval);
        archive.reports.send_modify(|report| report_health(report, found));
    }
}

/// Returns whether the report has changed.
fn clear_search_result(report: &mut ArchiveReport) -> bool {
    let had_result = report.missing_segments.is_some() || report.search_failed;
    report.missing_segments = None;
    report.search_failed = false;
    had_result
}

/// `found` is `None` after a failed search, which keeps the earlier findings except the number of missing segments.
fn report_health(report: &mut ArchiveReport, found: Option<Health>) {
    report.missing_segments = found.as_ref().map(|found| found.missing_segments);
    report.search_failed = found.is_none();
    if let Some(found) = found {
        report.had_gaps = found.missing_segments > 0;
        report.unreadable_backups = found.unreadable_backups;
        report.recoverable = found.recoverable;
        report.listed_at = Some(agent_ports::wall_time::stamp());
        report.damaged_nodes = found.damaged_nodes;
        report.unreliable_backup = found.unreliable_backup;
        report.damaged_objects = found.damaged_objects;
    }
}
