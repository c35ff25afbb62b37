//! The mutable state of the driver, the part of the agent that observes the local server and executes decisions. It is
//! grouped by the part of the driver that maintains it. An epoch is a numbered period with at most one primary.
//!
//! Invariants:
//!
//! * One lock protects all of [`DriverState`], so a decision or a report sees the groups at a single moment.
//! * No method here blocks or does I/O, because the node loop takes that lock in every iteration.

mod applied;
mod copy;
mod explanation;
mod primary;
mod reinit;
mod restart;
mod streaming;
mod wal_scan;
mod work;

pub(super) use reinit::ReinitRequest;
pub(super) use work::BackgroundTask;

use super::data_state::DataState;
use super::restore_marker::RestoreMarker;
use agent_core::cluster::SyncRule;
use agent_core::ids::Epoch;
use agent_core::time::MonoTime;
use agent_decide::node::{CopySource, NodeMemory, StandbyLiveness};
use pg_formats::Lsn;
use streaming::Streaming;

/// The state that the driver's tasks share. Its methods are the changes that span several groups.
#[derive(Default)]
pub(super) struct DriverState {
    /// The facts that `agent_decide::node` needs from one decision to the next.
    pub memory: NodeMemory,
    pub applied: applied::AppliedState,
    pub copy: copy::CopyState,
    pub explanation: explanation::Explanation,
    pub primary: primary::PrimaryState,
    pub reinit: reinit::ReinitState,
    pub restart: restart::RestartState,
    pub streaming: streaming::StreamingState,
    pub wal_scan: wal_scan::LatestWalScan,
    pub work: work::WorkState,
    /// The marker of an in-place restore, as stored on disk. `memory.restored` mirrors it.
    restore_marker: Option<RestoreMarker>,
}

impl DriverState {
    /// Returns the state at the start of the agent, from what the state directory records. `incarnation` is the number
    /// of this start.
    pub fn new(incarnation: u64, stored: DataState, restore_marker: Option<RestoreMarker>) -> DriverState {
        let mut state = DriverState::default();
        state.memory.incarnation = incarnation;
        state.set_data_state(stored);
        state.set_restore_marker(restore_marker);
        state
    }

    /// Updates the copy in memory. The caller has already stored `data_state`.
    pub fn set_data_state(&mut self, data_state: DataState) {
        self.memory.lineage = data_state.lineage;
        self.memory.rewind_incomplete = data_state.broken;
        self.memory.needs_wal = data_state.rewound;
    }

    /// Returns the facts about the data directory that are stored on disk: the epoch whose primary it follows
    /// (`lineage`), whether a rewind or copy was interrupted (`broken`), and whether it needs WAL to become consistent
    /// (`rewound`).
    pub fn data_state(&self) -> DataState {
        DataState {
            lineage: self.memory.lineage,
            broken: self.memory.rewind_incomplete,
            rewound: self.memory.needs_wal,
        }
    }

    /// Forgets the WAL position that standbys must confirm to complete a change of the synchronous standbys, unless it
    /// was recorded for `rule`.
    pub fn retain_sync_mark_for(&mut self, rule: Option<&SyncRule>) {
        if self
            .memory
            .sync_mark
            .as_ref()
            .is_some_and(|(marked_rule, _)| Some(marked_rule) != rule)
        {
            self.memory.sync_mark = None;
        }
    }

    pub fn restore_marker(&self) -> Option<&RestoreMarker> {
        self.restore_marker.as_ref()
    }

    /// Updates the copy in memory. The caller has already stored or removed the marker file.
    pub fn set_restore_marker(&mut self, marker: Option<RestoreMarker>) {
        self.memory.restored = marker.as_ref().map(|marker| marker.data.clone());
        self.restore_marker = marker;
    }

    /// Clears the memory that is valid only within one epoch.
    pub fn reset_epoch_memory(&mut self) {
        self.memory.absent_since.clear();
        self.memory.standby_liveness = StandbyLiveness::default();
        self.memory.not_streaming_since = None;
        self.memory.adopting_since = None;
        self.memory.sync_mark = None;
        self.memory.failed_copy_sources.clear();
    }

    /// Records an observation of the local standby.
    pub fn track_standby(&mut self, now: MonoTime, has_upstream: bool, is_streaming: bool, wal_end: Lsn) {
        let streaming = self.streaming.observe(now, has_upstream, is_streaming, wal_end);
        if streaming == Streaming::Steady {
            // Reset these here, because a standby cluster never has the epoch change that would reset them.
            self.copy.record_steady_streaming();
            self.memory.failed_copy_sources.clear();
        }
        self.memory.not_streaming_since = match streaming {
            Streaming::Steady | Streaming::NoUpstream => None,
            Streaming::Advancing => Some(now),
            Streaming::Stalled => self.memory.not_streaming_since.or(Some(now)),
        };
    }

    /// Forgets the observations of the local standby.
    pub fn reset_standby(&mut self) {
        self.streaming = Default::default();
        self.memory.not_streaming_since = None;
    }

    /// Counts a failed job, which delays the next attempt.
    pub fn record_job_failure(&mut self, now: MonoTime) {
        self.memory.job_failed_at = Some(now);
        self.memory.jobs_failed = self.memory.jobs_failed.saturating_add(1);
    }

    /// Counts a failed rewind. After too many in one epoch, the node is reinitialized.
    pub fn record_rewind_failure(&mut self, epoch: Epoch) {
        if self.copy.count_rewind_failure(epoch) {
            self.memory.rewind_failed = Some(epoch);
        }
    }

    /// Records that the data directory is a new copy from `source`, or from the primary if that is `None`.
    pub fn record_copy(&mut self, source: Option<CopySource>) {
        self.copy.record_copy(source);
        self.memory.diverged = None;
        self.memory.rewind_failed = None;
    }
}
