//! Checks that the WAL which a backup needs can reach the repositories.
//!
//! A backup without its WAL cannot be restored. So no backup starts unless its server and the primary both archive, a
//! manual backup does not start while archiving fails, and a finished backup stops waiting when archiving is stuck.

use crate::Archive;
use crate::backup::backups::BackupJob;
use crate::wal::ready_queue;
use agent_ports::PortError;
use proto::archive::ArchiveStatus;
use std::time::{Duration, Instant};
use tonic::Code;

/// How long a backup waits while archiving makes no progress for an unknown reason.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// How long it waits while an archiver also keeps failing.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a failing archiver has to recover before a manual backup is refused.
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Why the WAL of a backup is not archived.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArchivingError {
    #[error("WAL archiving is not in effect on node \"{node}\"")]
    Off { node: String },
    #[error("the primary has no repository")]
    NoRepositoryOnPrimary,
    #[error("this is a standby cluster")]
    StandbyCluster,
    #[error("WAL archiving is failing on node \"{node}\": {error}")]
    Failing { node: String, error: String },
    #[error("could not check WAL archiving on node \"{node}\": {source}")]
    Unknown { node: String, source: PortError },
}

impl ArchivingError {
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            ArchivingError::Off { .. } => {
                "Run \"pgctl restart --pending\" to enable archive_mode. If no restart is pending, remove the archive \
                 settings made with ALTER SYSTEM."
            }
            ArchivingError::StandbyCluster => "Back up the source cluster instead.",
            ArchivingError::NoRepositoryOnPrimary => ADD_REPOSITORY,
            ArchivingError::Failing { .. } => "Check \"pgctl wal status\".",
            ArchivingError::Unknown { .. } => "Check the node with \"pgctl list\".",
        }
    }
}

/// The hint for a node without a repository.
pub(crate) const ADD_REPOSITORY: &str = "Add [[archive.repositories]] to node.toml on every data node, restart the \
                                         agents, and run \"pgctl restart --pending\".";

/// Fails unless this node's server archives WAL, and the primary is not known not to.
pub(crate) async fn require_enabled(archive: &Archive) -> Result<(), ArchivingError> {
    if (archive.view)().is_standby_cluster {
        return Err(ArchivingError::StandbyCluster);
    }
    let node = archive.config.node.clone();
    match archive.source.is_archiving().await {
        Ok(true) => primary_status(archive).await.map(drop),
        Ok(false) => Err(ArchivingError::Off { node }),
        Err(source) => Err(ArchivingError::Unknown { node, source }),
    }
}

/// Fails if the archivers of this node and of the primary are failing, and still are after another attempt.
pub(crate) async fn require_working(job: &BackupJob) -> Result<(), ArchivingError> {
    // The cause may be fixed already, but an archiver that has failed sleeps for a minute. A WAL switch wakes it.
    if common_failure(&job.archive).await.is_none() || job.switch_wal().await.is_err() {
        return Ok(());
    }
    let begun = Instant::now();
    while let Some(error) = common_failure(&job.archive).await {
        if begun.elapsed() >= RETRY_TIMEOUT {
            return Err(error);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the local archiver's error, unless the primary's archiver works and so supplies the WAL.
async fn common_failure(archive: &Archive) -> Option<ArchivingError> {
    let local = local_failure(archive).await?;
    match primary_status(archive).await {
        Ok(Some(primary)) => failure(primary).and(Some(local)),
        Ok(None) | Err(_) => Some(local),
    }
}

/// Returns what keeps this node or the primary from archiving right now, if that is known.
pub(crate) async fn obstacle(archive: &Archive) -> Option<ArchivingError> {
    if let Ok(false) = archive.source.is_archiving().await {
        let node = archive.config.node.clone();
        return Some(ArchivingError::Off { node });
    }
    match (local_failure(archive).await, primary_status(archive).await) {
        (Some(error), _) | (None, Err(error)) => Some(error),
        (None, Ok(primary)) => primary.and_then(failure),
    }
}

async fn local_failure(archive: &Archive) -> Option<ArchivingError> {
    let data_dir = archive.config.data_dir.clone();
    let waiting = tokio::task::spawn_blocking(move || ready_queue::ready_files(&data_dir).len()).await;
    let counters = archive.pusher.counters();
    let (last_error, last_error_at_unix_ms) = counters.last_error.unzip();
    failure(ArchiveStatus {
        node: archive.config.node.clone(),
        ready: waiting.ok()? as u64,
        last_error: last_error.unwrap_or_default(),
        last_error_at_unix_ms,
        last_archived_at_unix_ms: counters.last_archived.map(|(_, at)| at),
        ..ArchiveStatus::default()
    })
}

/// Returns the archiver's error if files are waiting and its last attempt failed.
fn failure(status: ArchiveStatus) -> Option<ArchivingError> {
    let is_failing = status.ready > 0 && status.last_error_at_unix_ms > status.last_archived_at_unix_ms;
    is_failing.then_some(ArchivingError::Failing {
        node: status.node,
        error: status.last_error,
    })
}

/// Asks the primary's agent for its status, and fails if the primary does not archive. Returns `None` if this node is
/// the primary, or if no primary responds, as in a standby cluster or during a failover.
async fn primary_status(archive: &Archive) -> Result<Option<ArchiveStatus>, ArchivingError> {
    let view = (archive.view)();
    let Some(primary) = view.holder.filter(|_| !view.is_holder) else {
        return Ok(None);
    };
    match archive.fetcher.peers.status(&primary).await {
        Some(Ok(status)) if status.archiving == Some(false) => Err(ArchivingError::Off { node: status.node }),
        Some(Ok(status)) => Ok(Some(status)),
        Some(Err(error)) if error.code() == Code::FailedPrecondition => {
            Err(ArchivingError::NoRepositoryOnPrimary)
        }
        Some(Err(_)) | None => Ok(None),
    }
}

/// Decides when a backup stops waiting for its WAL.
pub(crate) struct StallTimer {
    last_progress: Instant,
    failing_since: Option<Instant>,
}

impl StallTimer {
    /// Starts the timer, or starts it again after progress.
    pub(crate) fn start(now: Instant) -> StallTimer {
        StallTimer {
            last_progress: now,
            failing_since: None,
        }
    }

    /// Records whether an archiver is failing, and returns whether the wait is over.
    pub(crate) fn has_expired(&mut self, is_failing: bool, now: Instant) -> bool {
        self.failing_since = is_failing.then(|| self.failing_since.unwrap_or(now));
        now >= self.last_progress + STALL_TIMEOUT
            || self
                .failing_since
                .is_some_and(|since| now >= since + FAILURE_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_persistent_failure_shortens_the_wait() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut timer = StallTimer::start(start);
        assert!(!timer.has_expired(true, at(100)));
        assert!(!timer.has_expired(false, at(140)));
        assert!(!timer.has_expired(true, at(150)));
        assert!(timer.has_expired(true, at(180)));
        assert!(StallTimer::start(start).has_expired(false, at(300)));
    }

    #[test]
    fn an_error_before_the_last_success_is_no_failure() {
        let is_failing = |ready, last_error_at_unix_ms, last_archived_at_unix_ms| {
            let status = ArchiveStatus {
                ready,
                last_error_at_unix_ms,
                last_archived_at_unix_ms,
                ..ArchiveStatus::default()
            };
            failure(status).is_some()
        };
        assert!(is_failing(1, Some(2), Some(1)));
        assert!(is_failing(1, Some(2), None));
        assert!(!is_failing(1, Some(1), Some(2)));
        assert!(!is_failing(1, None, None));
        assert!(!is_failing(0, Some(2), Some(1)));
    }
}
