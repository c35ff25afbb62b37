//! Polls the repositories until they have the WAL of a stored backup, or archiving has stalled.

use super::BackupJob;
use crate::backup::archiving::{self, ArchivingError, StallTimer};
use crate::backup::backup_wal_wait::BackupWalStatus;
use crate::backup::error::{BackupError, SwitchWalError};
use repository::{BackupMetadata, IncarnationKey, Repository};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// After this long, a WAL switch is requested to close the segment that contains the backup's end.
const SWITCH_AFTER: Duration = Duration::from_secs(1);
/// After this long, the archivers are asked why the WAL has not arrived.
const DIAGNOSE_AFTER: Duration = Duration::from_secs(3);
const MIN_POLL_DELAY: Duration = Duration::from_millis(200);
/// Each poll lists the repository, so the interval grows by this step, up to the maximum.
const POLL_INTERVAL_STEP: Duration = Duration::from_secs(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);

impl BackupJob {
    /// Waits until every repository has the WAL up to the backup's end, without which the backup is unusable.
    pub(super) async fn wait_for_wal(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
        entry: &BackupMetadata,
    ) -> Result<(), BackupError> {
        let begun = Instant::now();
        let mut poller = Poller::new(self.archive.pusher.archived(), begun);
        let mut switch = WalSwitch::NotRequested;
        loop {
            poller.note_archived_files();
            let checked_at = Instant::now();
            let (repository, gap) = match self.check_wal(repositories, incarnation, entry).await? {
                BackupWalStatus::Archived => return Ok(()),
                BackupWalStatus::Missing {
                    repository,
                    gap,
                    stored,
                } => {
                    poller.note_stored_segments(stored);
                    (repository, gap)
                }
                // Fail now, so that this backup does not delay the next one.
                BackupWalStatus::Lost(why) => {
                    return Err(BackupError::WalLost {
                        backup: entry.id.clone(),
                        why,
                        scheduled: self.scheduled.is_some(),
                    });
                }
            };
            // A slow check has waited out an outage of the store, from which the archivers need time to recover.
            if checked_at.elapsed() >= MAX_POLL_INTERVAL {
                poller.restart_timer();
            }
            if !matches!(switch, WalSwitch::Done) && begun.elapsed() >= SWITCH_AFTER {
                switch = match self.switch_wal().await {
                    Ok(()) => WalSwitch::Done,
                    Err(error) => WalSwitch::Failed(error),
                };
            }
            let obstacle = match begun.elapsed() >= DIAGNOSE_AFTER {
                true => archiving::obstacle(&self.archive).await,
                false => None,
            };
            let cause = known_cause(obstacle.as_ref(), &switch);
            // The next attempt of a scheduled backup reuses the stored data.
            if poller.timer.has_expired(obstacle.is_some(), Instant::now()) {
                return Err(BackupError::WalNotArchived {
                    repository,
                    first: gap.first,
                    last: gap.last,
                    cause: cause.unwrap_or_else(|| "no archiver reports an error".to_owned()),
                });
            }
            self.update_progress(|progress| {
                progress.message = format!("{} to {} in {repository}", gap.first, gap.last);
                if let Some(cause) = &cause {
                    progress.message += &format!(" ({cause})");
                }
            });
            poller.wait_for_next_poll().await;
        }
    }
}

/// The request that the primary close the segment that contains the backup's end.
enum WalSwitch {
    NotRequested,
    Failed(SwitchWalError),
    Done,
}

fn known_cause(obstacle: Option<&ArchivingError>, switch: &WalSwitch) -> Option<String> {
    match (obstacle, switch) {
        (Some(obstacle), _) => Some(obstacle.to_string()),
        (None, WalSwitch::Failed(error)) => Some(format!("could not switch WAL on the primary: {error}")),
        (None, WalSwitch::NotRequested | WalSwitch::Done) => None,
    }
}

/// Paces the polls, and restarts `timer` whenever archiving advances.
struct Poller {
    timer: StallTimer,
    interval: Duration,
    /// The number of files that this node has archived.
    archived_files: watch::Receiver<u64>,
    seen_archived_files: u64,
    seen_stored_segments: Option<usize>,
}

impl Poller {
    fn new(archived_files: watch::Receiver<u64>, now: Instant) -> Poller {
        let seen_archived_files = *archived_files.borrow();
        Poller {
            timer: StallTimer::start(now),
            interval: POLL_INTERVAL_STEP,
            archived_files,
            seen_archived_files,
            seen_stored_segments: None,
        }
    }

    fn restart_timer(&mut self) {
        self.timer = StallTimer::start(Instant::now());
    }

    /// Archiving an earlier backlog also counts as progress, although those segments are not listed.
    fn note_archived_files(&mut self) {
        let archived_files = *self.archived_files.borrow();
        if archived_files != self.seen_archived_files {
            self.restart_timer();
        }
        self.seen_archived_files = *self.archived_files.borrow_and_update();
    }

    fn note_stored_segments(&mut self, stored: usize) {
        if self.seen_stored_segments != Some(stored) {
            self.seen_stored_segments = Some(stored);
            self.restart_timer();
        }
    }

    /// Each poll lists the repository, so this ends early only when this node has archived a file.
    async fn wait_for_next_poll(&mut self) {
        tokio::time::sleep(MIN_POLL_DELAY).await;
        let notified = tokio::time::timeout(self.interval, self.archived_files.changed()).await;
        // A closed channel returns at once, so sleep instead.
        if matches!(notified, Ok(Err(_))) {
            tokio::time::sleep(self.interval).await;
        }
        self.interval = (self.interval + POLL_INTERVAL_STEP).min(MAX_POLL_INTERVAL);
    }
}
