//! Archiving statistics since the agent started, the cluster events that archiving raises, and the archiving error
//! type.

use crate::Archive;
use crate::wal::discarded_wal::propose;
use agent_core::cluster::{Command, EventKind};
use agent_ports::Consensus;
use repository::{Error, PutOutcome, WalName};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use units::HumanDuration;

/// The minimum interval between reports of damage and repairs to the cluster.
const EVENT_INTERVAL: Duration = Duration::from_secs(10);

/// Archiving counters and the most recent events.
#[derive(Debug, Default, Clone)]
pub(crate) struct ArchiveCounters {
    pub archived: u64,
    /// The part of `archived` that the repositories already had, or that did not need to be stored.
    pub already_archived: u64,
    pub failed: u64,
    /// The failures caused by a conflict with an archived file of the same name. The new file is put into quarantine.
    pub quarantined: u64,
    /// Damaged WAL segments, and backups with damaged pages.
    pub damaged: u64,
    /// Segments that were dropped unarchived because `wal_queue_max_bytes` was exceeded.
    pub discarded: u64,
    /// The kinds and texts of events that are not yet recorded in the cluster state.
    pub events: Vec<(EventKind, String)>,
    /// The file name, and the Unix time in milliseconds.
    pub last_archived: Option<(String, u64)>,
    /// The error message, and the Unix time in milliseconds.
    pub last_error: Option<(String, u64)>,
    /// The error of the operator's archive command, unless its last run succeeded.
    pub command_error: Option<String>,
    /// The last file that was reported as blocking the archiver.
    pub blocked_by: Option<String>,
}

impl ArchiveCounters {
    /// Returns the last error, unless a file has been archived since.
    pub(crate) fn current_error(&self) -> Option<String> {
        let (error, failed_ms) = self.last_error.as_ref()?;
        let is_current = self
            .last_archived
            .as_ref()
            .is_none_or(|(_, archived_ms)| archived_ms < failed_ms);
        is_current.then(|| error.clone())
    }

    pub(crate) fn record_archived(&mut self, name: WalName, stored: PutOutcome, now_ms: u64) {
        self.archived += 1;
        self.already_archived += u64::from(matches!(
            stored,
            PutOutcome::AlreadyStored | PutOutcome::Superseded(_)
        ));
        self.last_archived = Some((name.to_string(), now_ms));
    }

    pub(crate) fn record_discarded(&mut self, error: &PushError, now_ms: u64) {
        self.discarded += 1;
        self.last_error = Some((format!("WAL segment discarded: {error}"), now_ms));
    }

    pub(crate) fn record_failure(&mut self, error: &PushError, now_ms: u64) {
        self.failed += 1;
        self.quarantined += u64::from(matches!(error, PushError::Repository(Error::Conflict { .. })));
        self.last_error = Some((error.to_string(), now_ms));
    }
}

/// Records damage and repairs as cluster events, until the archive is dropped.
pub(crate) async fn publish_events(archive: Weak<Archive>, consensus: Arc<dyn Consensus>) {
    loop {
        let Some(archive) = archive.upgrade() else { return };
        let mut by_kind: BTreeMap<_, (EventKind, Vec<String>)> = BTreeMap::new();
        for (kind, text) in archive.pusher.take_events() {
            let (_, texts) = by_kind.entry(kind.name()).or_insert((kind, Vec::new()));
            texts.push(text);
        }
        for (kind, texts) in by_kind.into_values() {
            let text = match texts.as_slice() {
                [first, more @ ..] if !more.is_empty() => format!("{first} (and {} more)", more.len()),
                single => single.concat(),
            };
            let note = |at| Command::note(kind, text.clone(), at);
            // If the event was not committed, queue it again for the next round.
            if !propose(&consensus, note).await {
                archive.pusher.record(kind, text);
            }
        }
        drop(archive);
        tokio::time::sleep(EVENT_INTERVAL).await;
    }
}

/// The hint in errors about a file that cannot be archived.
const REMEDY: &str = "see \"Rejected WAL files\" in docs/repository-maintenance.md";

/// The reason why a file was not archived.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PushError {
    #[error(transparent)]
    Repository(#[from] Error),
    /// The content does not match the name. The source names the file and the mismatch.
    #[error("{0}, and not every repository has an intact copy; {REMEDY}")]
    Rejected(#[source] Arc<Error>),
    #[error("invalid WAL file name \"{0}\"; {REMEDY}")]
    InvalidName(String),
    #[error("could not read WAL file \"{name}\": {error}; {REMEDY}")]
    Read { name: String, error: std::io::Error },
    #[error("cannot archive WAL file \"{name}\" yet: a later timeline is reserved but has not started")]
    TimelinePending { name: String },
    #[error("cannot archive WAL file \"{0}\": its timeline was started by a promotion outside pgctl")]
    ForeignTimeline(String),
    #[error("data directory of this node is not readable yet")]
    NoIdentity,
    #[error("the agent has not loaded its cluster ID yet")]
    NoClusterId,
    #[error("archiving of WAL file \"{name}\" timed out during server shutdown; the file is kept")]
    ShuttingDown { name: String },
    #[error("WAL archiving timed out after {}", HumanDuration(*.0))]
    Timeout(Duration),
    #[error("repository \"{0}\": no upload of WAL has ended for {time}", time = HumanDuration(super::stalls::STALL_TIME))]
    Stalled(String),
    #[error("WAL archiving was interrupted")]
    Interrupted,
}

impl PushError {
    /// Whether this one file is the cause, so that every retry fails in the same way.
    pub(crate) fn is_about_file(&self) -> bool {
        match self {
            PushError::Rejected(_)
            | PushError::InvalidName(_)
            | PushError::Repository(Error::Conflict { .. } | Error::Damaged { .. }) => true,
            // PostgreSQL removes the status file of a segment that no longer exists.
            PushError::Read { error, .. } => error.kind() != std::io::ErrorKind::NotFound,
            _ => false,
        }
    }

    /// Returns the repository that currently rejects all writes, if that is the cause.
    pub(crate) fn failing_repository(&self) -> Option<&str> {
        match self {
            // These errors concern only one file.
            PushError::Repository(Error::Conflict { .. } | Error::Refused { .. } | Error::Damaged { .. }) => {
                None
            }
            PushError::Repository(error) => error.repository(),
            PushError::Stalled(repository) => Some(repository),
            _ => None,
        }
    }
}
