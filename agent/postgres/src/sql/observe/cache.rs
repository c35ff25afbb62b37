//! Holds the facts that the agent remembers between two observations (polls) of its local server.
//!
//! The `Observer` reaches them as its `memory`. Code that starts, reconfigures or promotes the server also stores facts
//! here, for later observations to use.

use super::disk::DiskObservation;
use super::receiver::ReceiverSettings;
use super::unchanged::Baseline;
use crate::Observer;
use crate::configuration::pending_restart::PendingRestart;
use crate::data_directory::control_file::StandbyLimits;
use crate::data_directory::wal_reset::ResetDetector;
use crate::processes::binary_updates::InstalledFiles;
use crate::processes::write_progress::WriteProgress;
use parking_lot::Mutex;
use pg_formats::{Position, TimelineId};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicI32;
use std::time::Instant;

/// State that is kept between observations. Where a field stores a process ID, its fact holds only for that postmaster.
#[derive(Default)]
pub(crate) struct ObservationCache {
    /// The postmaster that has replayed all WAL that was on disk at its start.
    pub(super) caught_up: AtomicI32,
    pub(super) replay_timeline: Mutex<Option<(i32, super::replay_timeline::ReplayTimeline)>>,
    pub(super) resets: ResetDetector,
    pub(super) receiver: Mutex<ReceiverSettings>,
    /// The postmaster to which a session has been opened.
    pub(super) connected: AtomicI32,
    /// A postmaster, and its `server_version_num`.
    pub(super) version: Mutex<Option<(i32, u32)>>,
    /// The settings that wait for a restart.
    pub(crate) pending: PendingRestart,
    /// The binary and libraries on disk, which may differ from those of the running server.
    pub(crate) installed: InstalledFiles,
    /// The last observation of the disk, and its time. It is reported while the disk does not respond.
    pub(super) last_disk: Mutex<Option<(Instant, DiskObservation)>>,
    /// The last complete observation, if the server responded promptly.
    pub(super) baseline: Mutex<Option<Baseline>>,
    /// This node's WAL position at the time when it was granted the primary role.
    pub(crate) granted: Mutex<Option<Position>>,
    /// The postmaster and timeline of a requested promotion.
    promoting: Mutex<Option<(i32, TimelineId)>>,
    /// The operator's settings that have no effect, each with the reason.
    pub(super) ineffective_settings: Mutex<Vec<String>>,
    /// The parameters whose lowered value takes effect only when the primary is restarted in place.
    pub(super) lowered: Mutex<Vec<String>>,
    /// The standby limits in the control file when the configuration was last written. They are the parameters, such as
    /// `max_connections`, that must not be lower on a standby than on its primary.
    limits: Mutex<Option<StandbyLimits>>,
    /// The error with which the server has rejected the agent's sessions since it started.
    pub(crate) denied: Mutex<Option<String>>,
    /// The server's log files and their sizes when it was started.
    logs: Mutex<Vec<(PathBuf, u64)>>,
    /// A postmaster, and the progress of its startup process and checkpointer.
    pub(super) progress: Mutex<Option<(i32, WriteProgress)>>,
    /// Allows one disk access at a time, so that a hung disk does not exhaust the blocking threads.
    pub(super) disk: Arc<tokio::sync::Mutex<()>>,
}

impl ObservationCache {
    pub(crate) fn is_promoting(&self, postmaster: i32, timeline: TimelineId) -> bool {
        *self.promoting.lock() == Some((postmaster, timeline))
    }

    pub(crate) fn set_promoting(&self, postmaster: i32, timeline: TimelineId) {
        *self.promoting.lock() = Some((postmaster, timeline));
    }

    pub(crate) fn record_log_sizes(&self, logs: Vec<(PathBuf, u64)>) {
        *self.logs.lock() = logs;
    }

    pub(crate) fn log_sizes_at_start(&self) -> Vec<(PathBuf, u64)> {
        self.logs.lock().clone()
    }

    pub(crate) fn set_limits(&self, limits: Option<StandbyLimits>) {
        *self.limits.lock() = limits;
    }

    /// Stores the operator's `settings` that have no effect. `lowered` names the parameters that take effect when the
    /// primary is restarted in place.
    pub(crate) fn set_without_effect(&self, settings: Vec<String>, lowered: Vec<String>) {
        *self.ineffective_settings.lock() = settings;
        *self.lowered.lock() = lowered;
    }

    /// Makes the next observation query the settings that need a restart.
    pub(crate) fn settings_changed(&self) {
        self.pending.invalidate();
    }
}

impl Observer<'_> {
    /// Returns the `server_version_num` of the running server once it has answered, and otherwise that of the binaries.
    /// They differ between a package upgrade and the next restart.
    pub(crate) fn server_version(self) -> u32 {
        let running = self.instance.process().pid();
        match *self.memory.version.lock() {
            Some((postmaster, version)) if running == Some(postmaster) => version,
            _ => self.instance.version_num(),
        }
    }

    /// Returns whether the primary has changed a standby limit, such as `max_connections`, since this standby's
    /// configuration was written. The operator's value may now apply, or need a restart.
    #[must_use]
    pub fn limits_have_changed(self) -> bool {
        let control = self
            .memory
            .last_disk
            .lock()
            .as_ref()
            .and_then(|(_, disk)| disk.control);
        let written = self.memory.limits.lock();
        written.is_some_and(|written| control.is_some_and(|control| control.limits != written))
    }
}
