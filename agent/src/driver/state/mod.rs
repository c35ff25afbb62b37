//! The mutable state of the driver, the part of the agent that observes the local server and executes decisions. It is
//! grouped by the part of the driver that maintains it. An epoch is a numbered period with at most one primary.
//!
//! Invariants:
//!
//! * One lock protects all of [`DriverState`], so a decision or a report sees the groups at a single moment.
//! * No method here blocks or does I/O, because the node loop takes that lock in every iteration.

mod applied;
mod backup_search;
mod explanation;
mod primary;
mod reinit;
mod restart;
mod wal_scan;
mod work;

pub(super) use reinit::ReinitRequest;
pub(super) use work::BackgroundTask;

use super::restore_marker::RestoreMarker;
use agent_core::time::MonoTime;
use agent_decide::node::{DataState, Memory, Outcome};

/// The state that the driver's tasks share.
#[derive(Default)]
pub(super) struct DriverState {
    /// The facts that `agent_decide::node` needs from one decision to the next.
    pub memory: Memory,
    pub applied: applied::AppliedState,
    pub backup_search: backup_search::BackupSearch,
    /// The last postmaster that was recorded as being under the agent's control.
    pub controlled_postmaster: Option<i32>,
    pub explanation: explanation::Explanation,
    /// When and why the latest pledge could not be written.
    pub pledge_error: Option<(MonoTime, String)>,
    pub primary: primary::PrimaryState,
    pub reinit: reinit::ReinitState,
    pub restart: restart::RestartState,
    pub stranded: agent_decide::cluster::StrandedNodes,
    /// The reports of those nodes. Only the observer uses them.
    pub stranded_reports: agent_core::view::ClusterView,
    /// The latest measurement of the primary.
    pub service: Option<agent_core::service::ServiceReport>,
    pub wal_scan: wal_scan::LatestWalScan,
    pub work: work::WorkState,
    /// The marker of an in-place restore, as stored on disk. `memory.restored` mirrors it.
    restore_marker: Option<RestoreMarker>,
}

impl DriverState {
    /// Returns the state at the start of the agent, from what the state directory records. `incarnation` is the number
    /// of this start.
    pub fn new(incarnation: u64, stored: DataState, restore_marker: Option<RestoreMarker>) -> DriverState {
        let restored = restore_marker.as_ref().map(|marker| marker.data.clone());
        DriverState {
            memory: Memory::new(incarnation, stored, restored),
            restore_marker,
            ..DriverState::default()
        }
    }

    pub fn restore_marker(&self) -> Option<&RestoreMarker> {
        self.restore_marker.as_ref()
    }

    /// Updates the copy in memory. The caller has already stored or removed the marker file.
    pub fn set_restore_marker(&mut self, marker: Option<RestoreMarker>, now: MonoTime) {
        let restored = marker.as_ref().map(|marker| marker.data.clone());
        self.memory.record(Outcome::RestoreMarked(restored), now);
        self.restore_marker = marker;
    }
}
