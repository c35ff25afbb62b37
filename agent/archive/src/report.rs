//! What the cluster is told of this node's archive, for the choice of who takes a backup, and for metrics.

use super::{Archive, ready};
use agent_ports::wall_time::now;
use repository::{inventory, readable_backups};
use std::sync::Weak;
use std::time::{Duration, Instant};

/// The shortest time between two reports.
const EVERY: Duration = Duration::from_secs(1);
/// The same between two searches for gaps, each of which lists all WAL.
const HOLES_EVERY: Duration = Duration::from_secs(900);

/// Reports for as long as the archive exists. A long listing is repeated less often, so its share of the time is bounded.
pub(super) async fn run(archive: Weak<Archive>) {
    tokio::join!(report_backlog(archive.clone()), report_gaps(archive));
}

async fn report_backlog(archive: Weak<Archive>) {
    while let Some(archive) = archive.upgrade() {
        let (data_dir, begun) = (archive.config.data_dir.clone(), Instant::now());
        if let Ok(waiting) = tokio::task::spawn_blocking(move || ready::ready(&data_dir)).await {
            let oldest = ready::oldest(&waiting, now());
            let tally = archive.pusher.tally();
            archive.reports.send_modify(|report| {
                report.ready = waiting.len() as u64;
                report.oldest_ready_ms =
                    oldest.map(|(_, age)| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
                report.archived = tally.archived;
                report.failed = tally.failed;
                report.quarantined = tally.quarantined;
                report.damaged = tally.damaged;
                report.given_up = tally.given_up;
            });
        }
        drop(archive);
        tokio::time::sleep((10 * begun.elapsed()).clamp(EVERY, 10 * EVERY)).await;
    }
}

async fn report_gaps(archive: Weak<Archive>) {
    let mut due = None;
    while let Some(archive) = archive.upgrade() {
        if !(archive.sight)().holds {
            due = None;
            archive
                .reports
                .send_if_modified(|report| report.missing_segments.take().is_some());
        } else if due.is_none_or(|due| Instant::now() >= due) {
            let begun = Instant::now();
            if let Some(missing) = missing_segments(&archive).await {
                archive
                    .reports
                    .send_modify(|report| report.missing_segments = Some(missing));
            }
            due = Some(Instant::now() + HOLES_EVERY.max(200 * begun.elapsed()));
        }
        drop(archive);
        tokio::time::sleep(EVERY).await;
    }
}

/// Of all repositories that can be asked.
async fn missing_segments(archive: &Archive) -> Option<u64> {
    let line = archive.line().ok()?;
    let mut missing = None;
    for opened in archive.doors.usable(&line).await.0 {
        match inventory(&opened.plain, &line).await {
            Ok(there) => {
                let (backups, _) = readable_backups(&opened.plain, &line).await.unwrap_or_default();
                let here: u64 = there
                    .holes_to_report(&backups)
                    .iter()
                    .map(|hole| hole.segments)
                    .sum();
                missing = Some(missing.unwrap_or(0) + here);
            }
            Err(error) => tracing::warn!(%error, "could not check the WAL archive for gaps"),
        }
    }
    missing
}
