//! Tracks whether the primary's commits advance, as one observer's probes see them.
//!
//! If they cease, the observer makes one commit itself. The primary fails the probe only if that does not show either.

use super::Probe;
use agent_core::service::CommitProgress;
use agent_core::time::MonoTime;
use std::time::Duration;

/// The observer commits by itself if it has seen no commit for this long. The primary's agent makes one per second.
const COMMIT_AFTER: Duration = Duration::from_millis(1_500);

/// The probe fails if it has seen no commit for this long, plus three times `wal_writer_delay`.
const STALLED_AFTER: Duration = Duration::from_secs(3);

/// The primary's progress when it was last seen to commit.
#[derive(Debug, Clone, Copy)]
struct SeenCommit {
    progress: CommitProgress,
    at: MonoTime,
}

#[derive(Debug, Clone, Default)]
pub(super) struct CommitWatch {
    last_commit: Option<SeenCommit>,
    /// Whether commits have ceased, so that this observer must make one.
    have_ceased: bool,
    /// Whether this observer has made a commit since the last one that it saw.
    has_committed: bool,
}

/// What an answered probe shows about the primary's commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Commits {
    NotStalled,
    /// An earlier probe has committed, but the primary's progress still does not show that.
    Stalled,
}

impl CommitWatch {
    /// Returns whether the next probe must commit.
    pub(super) fn needs_own_commit(&self) -> bool {
        self.have_ceased && !self.has_committed
    }

    /// Records the primary's `progress`, with which it has answered `probe`.
    pub(super) fn record(
        &mut self,
        probe: Probe,
        progress: CommitProgress,
        wal_writer_delay: Duration,
        now: MonoTime,
    ) -> Commits {
        self.has_committed |= probe.commits;
        let without_commit = match self.last_commit {
            Some(last) if !progress.is_beyond(last.progress) => now.since(last.at),
            _ => {
                self.last_commit = Some(SeenCommit { progress, at: now });
                self.has_committed = false;
                Duration::ZERO
            }
        };
        self.have_ceased = without_commit >= COMMIT_AFTER;

        let earlier_commit_is_missing = self.has_committed && !probe.commits;
        if earlier_commit_is_missing && without_commit >= STALLED_AFTER + 3 * wal_writer_delay {
            Commits::Stalled
        } else {
            Commits::NotStalled
        }
    }

    /// Records that the server has rejected a probe, so that its progress is unknown.
    pub(super) fn forget_progress(&mut self) {
        self.last_commit = None;
        self.have_ceased = false;
    }
}
