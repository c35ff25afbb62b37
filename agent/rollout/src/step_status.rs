//! The live progress of the step that a rollout (a multi-step schema change) is executing, as `pgctl ddl status` shows
//! it. It is kept only in the memory of the executing agent, and is not replicated.

/// A snapshot of the running step's progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct StepStatus {
    /// The step's index in the plan, starting at 0.
    pub step: u32,
    /// What the step is doing, such as `running` or `waiting-for-lock`. Empty if no step is running.
    pub activity: &'static str,
    /// Free text about the activity, such as the session that the step is waiting for.
    pub detail: String,
    /// The number of attempts to acquire the locks.
    pub tries: u32,
    /// The longest observed wait of another session for this step, in milliseconds.
    pub stall_ms: u64,
    /// Rows updated so far. This and the following fields apply only to a backfill, which updates a table in batches.
    pub rows: u64,
    pub rows_total: u64,
    pub rows_per_s: u64,
    /// The estimated remaining time, in seconds.
    pub eta_s: Option<u64>,
}
