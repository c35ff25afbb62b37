//! The status of the running step. It is kept only in this node's memory.

/// A snapshot of the running step's progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct StepStatus {
    pub step: u32,
    /// What the step is doing, such as `running` or `waiting-for-lock`. Empty if no step is running.
    pub activity: &'static str,
    pub detail: String,
    /// The number of attempts to acquire the locks.
    pub tries: u32,
    /// The longest observed wait of another session for this step, in milliseconds.
    pub stall_ms: u64,
    /// Rows updated so far. This and the following fields apply only to a backfill.
    pub rows: u64,
    pub rows_total: u64,
    pub rows_per_s: u64,
    pub eta_s: Option<u64>,
}
