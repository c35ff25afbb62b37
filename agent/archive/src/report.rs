//! Builds this node's archive report, which the cluster uses to assign backups and for metrics.
//!
//! Two loops run side by side: one counts the WAL files that wait to be archived, and one searches the archive for gaps.
//! Each holds the `Archive` only while it works, and ends once the archive is dropped.

use super::{Archive, wal::ready_queue};
use agent_core::time::WallTime;
use agent_core::view::{ArchiveReport, Recoverable};
use agent_ports::wall_time::{now, now_ms};
use repository::{
    BackupMetadata, Chains, Error, GapSearch, IncarnationKey, Inventory, Repository, WindowTimes,
    readable_backups, windows,
};
use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The minimum interval between two reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between two searches for gaps.
const GAP_SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of backup end times in a report. The newest are kept.
const MAX_REPORTED_BACKUPS: usize = 32;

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
    let mut next_search_at = None;
    // The state of the search in each repository, which is kept between searches.
    let mut searches = BTreeMap::new();
    let (mut seen_backup_event, mut seen_maintenance) = (0, (0, None));
    while let Some(archive) = archive.upgrade() {
        // Search again as soon as a backup has completed. The lease holder (`is_holder`) is the primary.
        let view = (archive.view)();
        // Store the latest backup event, and test whether it differs from the previous one.
        if std::mem::replace(&mut seen_backup_event, view.last_backup_event) != seen_backup_event {
            next_search_at = None;
        }
        // Expiration and verification also change or find what the cache of complete directories would hide.
        let mut requests = archive.searches.requested.subscribe();
        let requested = *requests.borrow_and_update();
        if std::mem::replace(&mut seen_maintenance, (requested, view.last_maintenance)) != seen_maintenance {
            searches.clear();
            next_search_at = None;
        }
        if !view.is_holder {
            next_search_at = None;
            archive.reports.send_if_modified(|report| {
                report.missing_segments.take().is_some() | std::mem::take(&mut report.search_failed)
            });
        } else if next_search_at.is_none_or(|next_search_at| Instant::now() >= next_search_at) {
            let begun = Instant::now();
            view.differences.mark_backups(&archive).await;
            let found = search_gaps(&archive, &mut searches).await;
            // Spend about 2% of the time on searches that succeed. The first one also fills the caches.
            let interval = match found {
                Some(_) => (50 * begun.elapsed()).clamp(GAP_SEARCH_INTERVAL, 10 * GAP_SEARCH_INTERVAL),
                None => (10 * begun.elapsed()).clamp(3 * REPORT_INTERVAL, 20 * REPORT_INTERVAL),
            };
            next_search_at = Some(Instant::now() + interval);
            archive.reports.send_modify(|report| {
                report.missing_segments = found.as_ref().and_then(|found| found.missing_segments);
                report.search_failed = found.is_none();
                if let Some(found) = found {
                    report.had_gaps = found.missing_segments > Some(0);
                    report.unreadable_backups = found.unreadable_backups;
                    report.recoverable = found.recoverable;
                    report.listed_at = Some(agent_ports::wall_time::stamp());
                    report.damaged_nodes = found.damaged_nodes;
                    report.unreliable_backup = found.unreliable_backup;
                    report.damaged_objects = found.damaged_objects;
                }
            });
        }
        archive.searches.done.send_replace(requested);
        drop(archive);
        let _ = tokio::time::timeout(REPORT_INTERVAL, requests.changed()).await;
    }
}

/// Returns the part of the report that describes the reachable repositories. The recoverable period is that of the first
/// one that has any.
async fn search_gaps(
    archive: &Archive,
    searches: &mut BTreeMap<String, (GapSearch, WindowTimes)>,
) -> Option<ArchiveReport> {
    let incarnation = archive.incarnation_key().ok()?;
    let segment_bytes = archive.source.segment_bytes()?;
    // This stays `None` unless at least one repository can be listed.
    let mut found: Option<ArchiveReport> = None;
    // The first element of the pair lists the repositories that could be opened.
    for opened in archive.repository_set.usable(&incarnation).await.0 {
        let (search, times) = searches
            .entry(format!("{}/{incarnation}", opened.plain.id()))
            .or_insert_with(|| {
                opened.plain.recheck_cached_backups();
                Default::default()
            });
        let listed = async {
            Ok::<_, Error>((
                readable_backups(&opened.plain, &incarnation).await?,
                repository::damaged_objects(&opened.plain, &incarnation).await?,
                search
                    .inventory(&opened.plain, &incarnation, segment_bytes)
                    .await?,
            ))
        };
        match listed.await {
            Ok(((backups, unreadable), damaged, archived)) => {
                let report = found.get_or_insert_default();
                if let Some(last) = unreadable.last() {
                    report.unreadable_backups =
                        Some(format!("{} backups cannot be read: {last}", unreadable.len()));
                }
                if let Some(first) = damaged.first() {
                    let (name, count) = (opened.plain.name(), damaged.len());
                    report.damaged_objects = Some(format!(
                        "repository \"{name}\" has {count} damaged objects (first: {first})"
                    ));
                } else if let Some(backup) = backups
                    .iter()
                    .find(|it| it.marks.contains(&repository::Mark::FailedVerification))
                {
                    let (name, id) = (opened.plain.name(), &backup.id);
                    report.damaged_objects = Some(format!(
                        "backup \"{id}\" in repository \"{name}\" is damaged or incomplete"
                    ));
                }
                // A later backup of a node replaces what an earlier one has found there.
                let damage = backups.iter().map(|it| (&it.node, it.damage.first()));
                let damage = damage.collect::<BTreeMap<_, _>>().into_iter();
                report
                    .damaged_nodes
                    .extend(damage.filter_map(|(node, text)| Some((node.clone(), text?.clone()))));
                let chains = Chains::new(&backups);
                let verdict = |backup: &BackupMetadata| chains.unreliable(&backup.id);
                if let Some(verdict) = backups.last().and_then(verdict) {
                    report.unreliable_backup =
                        Some(format!("repository \"{}\": {verdict}", opened.plain.name()));
                }
                let mut gaps = archived.reportable_gaps(&backups);
                gaps.retain(|gap| !archived.may_be_in_flight(gap, now_ms(), opened.plain.upload_time()));
                *report.missing_segments.get_or_insert(0) += gaps.iter().map(|gap| gap.segments).sum::<u64>();
                let reliable: Vec<_> = backups
                    .iter()
                    .filter(|it| verdict(it).is_none())
                    .cloned()
                    .collect();
                // Only the headers of all objects would show which of them a damaged data key makes useless.
                let has_keys = !damaged.iter().any(|key| key.starts_with(&incarnation.keys()));
                if report.recoverable.is_none() && has_keys {
                    report.recoverable =
                        latest_period(&opened.plain, &incarnation, &reliable, &archived, times).await;
                }
            }
            Err(error) => tracing::warn!(%error, "could not check the WAL archive for gaps"),
        }
    }
    found
}

/// Returns the newest period to which point-in-time recovery is possible.
async fn latest_period(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &[BackupMetadata],
    archived: &Inventory,
    times: &mut WindowTimes,
) -> Option<Recoverable> {
    let mut window = windows(backups, archived)
        .into_iter()
        .max_by_key(|window| (window.timeline, window.from_ms))?;
    let time = |ms: i64| WallTime(ms.unsigned_abs());
    // Report the end times of the newest backups within that period.
    let backups_in_window = backups.iter().filter(|entry| window.backups.contains(&entry.id));
    let mut end_times: Vec<WallTime> = backups_in_window.map(|entry| time(entry.ended_ms)).collect();
    end_times.drain(..end_times.len().saturating_sub(MAX_REPORTED_BACKUPS));
    Box::pin(times.read(repository, incarnation, archived, &mut window)).await;
    Some(Recoverable {
        from: time(window.from_ms),
        to: window
            .last_commit_us
            .map(|it| time(it / 1_000))
            .max(end_times.last().copied()),
        backups: end_times,
    })
}
