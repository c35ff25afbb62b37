//! Handles a repository that fails or stalls.
//!
//! The server retries one file until every repository has it, so the later files wait in `pg_wal` (the backlog). This
//! module *drains* the backlog into the repositories that work, and discards segments if the backlog exceeds
//! `wal_queue_max_bytes`.

use super::{Attempt, Outcome, Pusher};
use crate::wal::counters::PushError;
use crate::wal::ready_queue::ready_files;
use crate::wal::stalls::STALL_TIME;
use repository::WalName;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often a slow push checks the backlog.
const BACKLOG_POLL: Duration = Duration::from_secs(2);

impl Pusher {
    /// Waits for the push of `name`, unless that takes long while the backlog is over its limit.
    pub(super) async fn wait_within_limit(
        self: &Arc<Self>,
        name: WalName,
        pending: impl Future<Output = Outcome>,
        mut is_over_limit: bool,
    ) -> Attempt {
        let (mut pending, begun) = (std::pin::pin!(pending), Instant::now());
        loop {
            if let Ok(outcome) = tokio::time::timeout(BACKLOG_POLL, &mut pending).await {
                return Attempt {
                    outcome,
                    is_over_limit,
                };
            }
            if begun.elapsed() < STALL_TIME {
                continue;
            }
            let stalled = self.uploads.stalled();
            if let Some(repository) = &stalled {
                self.drain_to_other_repositories(repository);
            }
            let (_, waiting_segments) = self.backlog_after(name);
            is_over_limit = self.exceeds_queue_limit(waiting_segments);
            if is_over_limit {
                let error = stalled.map_or(PushError::Timeout(STALL_TIME), PushError::Stalled);
                return Attempt {
                    outcome: Err(Arc::new(error)),
                    is_over_limit,
                };
            }
        }
    }

    /// Returns whether the waiting segments exceed `wal_queue_max_bytes`. A limit of zero means that there is none.
    pub(super) fn exceeds_queue_limit(&self, waiting_segments: usize) -> bool {
        let limit = (self.view)().queue_max_bytes;
        let bytes = self.source.segment_bytes().unwrap_or(0);
        limit > 0 && (waiting_segments as u64).saturating_mul(bytes) > limit
    }

    /// Discards a segment that could not be archived, and returns whether it did. Only store failures qualify; a
    /// problem with the file itself needs an operator.
    pub(super) async fn try_discard(self: &Arc<Self>, name: WalName, error: &PushError) -> bool {
        let is_store_failure = matches!(error, PushError::Timeout(_)) || error.failing_repository().is_some();
        if !is_store_failure || !matches!(name, WalName::Segment(_)) {
            return false;
        }
        // An upload of this segment may not have begun. The repositories that work must not get a gap.
        if let PushError::Stalled(stalled) = error
            && self.repository_set.count() > 1
            && !self.partly_archived.lock().contains(&name.to_string())
        {
            let excluded = BTreeSet::from([stalled.clone()]);
            let _ = tokio::time::timeout(STALL_TIME, self.push_one(name, &excluded)).await;
        }
        self.record_discard(name, error).await
    }

    /// Durably lists `name` as discarded because of `error`, and returns whether that succeeded.
    async fn record_discard(self: &Arc<Self>, name: WalName, error: &PushError) -> bool {
        let pusher = Arc::clone(self);
        let recorded = tokio::task::spawn_blocking(move || pusher.discard_list.add(&name.to_string())).await;
        match recorded {
            Ok(Ok(())) => {
                tracing::error!(
                    file = %name,
                    %error,
                    "discarded WAL segment because wal_queue_max_bytes is exceeded; the WAL archive now has \
                     a gap, and a full backup will be requested"
                );
                true
            }
            Ok(Err(error)) => {
                tracing::error!(file = %name, %error, "could not record WAL segment as discarded; keeping it");
                false
            }
            Err(_) => false,
        }
    }

    /// Archives the waiting files into the other repositories while `failing` rejects writes. The server is not
    /// informed, and retries each file until all repositories have it.
    pub(super) fn drain_to_other_repositories(self: &Arc<Self>, failing: &str) {
        if self.repository_set.count() > 1 {
            self.drain(Some(failing.to_owned()));
        }
    }

    /// Archives the waiting files into every repository except `failing`.
    pub(super) fn drain(self: &Arc<Self>, failing: Option<String>) {
        if self.is_draining.swap(true, Ordering::Relaxed) {
            return;
        }
        let pusher = Arc::clone(self);
        tokio::spawn(async move {
            pusher.push_waiting_files(BTreeSet::from_iter(failing)).await;
            pusher.is_draining.store(false, Ordering::Relaxed);
        });
    }

    /// Archives each waiting file that no earlier drain has archived, except into the `excluded` repositories.
    async fn push_waiting_files(self: &Arc<Self>, mut excluded: BTreeSet<String>) {
        let waiting = ready_files(&self.config.data_dir);
        let names: BTreeSet<String> = waiting.iter().map(|it| it.name.to_string()).collect();
        self.partly_archived.lock().retain(|name| names.contains(name));
        for ready in waiting {
            let name = ready.name.to_string();
            if self.partly_archived.lock().contains(&name) {
                continue;
            }
            let Err(error) = self.push_one(ready.name, &excluded).await else {
                self.partly_archived.lock().insert(name);
                continue;
            };
            // Exclude any other repository that fails too, and stop when none is left.
            excluded.extend(error.failing_repository().map(str::to_owned));
            if excluded.len() >= self.repository_set.count() {
                break;
            }
        }
    }
}
