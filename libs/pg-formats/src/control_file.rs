//! The contents of `global/pg_control`.

use super::{Lsn, SystemId, TimelineId};
use serde::{Deserialize, Serialize};

/// The cluster state that `global/pg_control` records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ControlState {
    StartingUp,
    /// A clean shutdown of a primary: its last WAL record is the shutdown checkpoint.
    ShutDown,
    /// A clean shutdown of a standby.
    ShutDownInRecovery,
    ShuttingDown,
    InCrashRecovery,
    InArchiveRecovery,
    InProduction,
}

/// The fields of `pg_control` that decisions depend on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlFile {
    pub system_id: SystemId,
    /// Whether and how the server was shut down.
    pub state: ControlState,
    /// Where the last checkpoint's record starts.
    pub checkpoint: Lsn,
    /// Where redo would start.
    pub redo: Lsn,
    /// The timeline of the last checkpoint.
    pub timeline: TimelineId,
    /// How far recovery must reach before the data is consistent (zero on a primary).
    pub min_recovery: Lsn,
    /// The timeline of `min_recovery`; 0 on a primary, and in reports from agents that omit it.
    #[serde(default)]
    pub min_recovery_timeline: TimelineId,
    /// Whether data checksums are enabled.
    pub checksums: bool,
}

impl ControlFile {
    /// Returns the latest timeline in the control file. A promotion records the new timeline in the minimum recovery
    /// point, whereas the first checkpoint on that timeline may come much later, or never.
    #[must_use]
    pub fn newest_timeline(&self) -> TimelineId {
        self.timeline.max(self.min_recovery_timeline)
    }
}
