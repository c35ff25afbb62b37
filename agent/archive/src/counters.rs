//! What was done since the agent started, for people and for alarms.

use super::Archive;
use super::discarded_wal::propose;
use agent_core::cluster::Command;
use agent_core::units::Span;
use agent_ports::Consensus;
use repository::{Error, Stored, WalName};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How often the cluster is told at most of what was put right.
const TELL: Duration = Duration::from_secs(10);

/// Counts and last events.
#[derive(Debug, Default, Clone)]
pub(super) struct Tally {
    pub archived: u64,
    pub already_there: u64,
    pub failed: u64,
    pub quarantined: u64,
    pub given_up: u64,
    /// What lay damaged in a repository and was put right: for people, until they were told.
    pub mended: Vec<String>,
    /// The name, and when, ms since 1970.
    pub last_archived: Option<(String, u64)>,
    pub last_error: Option<(String, u64)>,
}

impl Tally {
    pub(super) fn archived(&mut self, name: WalName, stored: Stored, now_ms: u64) {
        self.archived += 1;
        self.already_there += u64::from(stored == Stored::Already);
        self.last_archived = Some((name.to_string(), now_ms));
    }

    pub(super) fn gave_up(&mut self, error: &PushError, now_ms: u64) {
        self.given_up += 1;
        self.last_error = Some((format!("WAL segment discarded: {error}"), now_ms));
    }

    pub(super) fn failed(&mut self, error: &PushError, now_ms: u64) {
        self.failed += 1;
        self.quarantined += u64::from(matches!(error, PushError::Repository(Error::Different { .. })));
        self.last_error = Some((error.to_string(), now_ms));
    }
}

/// Tells the cluster of what was put right in a repository, for as long as the archive is there.
pub(super) async fn tell_of_mending(archive: Weak<Archive>, consensus: Arc<dyn Consensus>) {
    loop {
        let Some(archive) = archive.upgrade() else { return };
        let mended = archive.pusher.take_mended();
        if let Some(first) = mended.first() {
            let more = mended.len() - 1;
            let text = match more {
                0 => first.clone(),
                _ => format!("{first} (and {more} more)"),
            };
            let note = |at| Command::Note {
                kind: "wal-mended".to_owned(),
                text,
                at,
            };
            if !propose(&consensus, note).await {
                archive.pusher.give_back_mended(mended);
            }
        }
        drop(archive);
        tokio::time::sleep(TELL).await;
    }
}

/// Why a file was not archived.
#[derive(Debug, thiserror::Error)]
pub(super) enum PushError {
    #[error(transparent)]
    Repository(#[from] Error),
    #[error("invalid WAL file name \"{0}\"")]
    Name(String),
    #[error("could not read WAL file \"{name}\": {error}")]
    Read { name: String, error: std::io::Error },
    #[error("cannot archive WAL file \"{name}\" yet: a later timeline is reserved but has not started")]
    NotKnownYet { name: String },
    #[error("data directory of this node is not readable yet")]
    NoIdentity,
    #[error("the agent has not loaded its cluster ID yet")]
    NoClusterId,
    #[error("archiving of WAL file \"{name}\" timed out during server shutdown; the file is kept")]
    ShuttingDown { name: String },
    #[error("WAL archiving timed out after {}", Span(*.0))]
    Late(Duration),
    #[error("WAL archiving was interrupted")]
    GivenUp,
}

impl PushError {
    /// The repository that does not take anything now, if it is that.
    pub(super) fn broken_repository(&self) -> Option<&str> {
        match self {
            // Something about this one file.
            PushError::Repository(
                Error::Different { .. } | Error::Refused { .. } | Error::Damaged { .. },
            ) => None,
            PushError::Repository(error) => error.repository(),
            _ => None,
        }
    }
}
