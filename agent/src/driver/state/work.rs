//! Tracks the work that runs outside the node loop (the agent's observe, decide and act cycle), and its failures.
//!
//! Invariant: at most one job, and one background task of each kind, runs at a time.

use crate::driver::retry_log::Failures;
use agent_core::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};

/// The running job and background tasks. A job is a long operation on the data directory, such as a rewind.
#[derive(Default)]
pub struct WorkState {
    job: Option<&'static str>,
    tasks: BTreeSet<BackgroundTask>,
    /// The failures of each background task since its last success.
    task_failures: BTreeMap<BackgroundTask, Failures>,
    /// The message of the last failed action or job, for operators.
    pub last_error: Option<String>,
    /// The timeline and replay position, in MiB, up to which a standby's segments are queued for archiving.
    pub segments_queued: Option<(pg_formats::TimelineId, u64)>,
}

impl WorkState {
    /// Returns the name of the running job.
    pub fn job(&self) -> Option<&'static str> {
        self.job
    }

    pub fn has_job(&self) -> bool {
        self.job.is_some()
    }

    /// Registers the job `name`. Returns `false` if a job is already running.
    pub fn begin_job(&mut self, name: &'static str) -> bool {
        let is_idle = self.job.is_none();
        self.job.get_or_insert(name);
        is_idle
    }

    pub fn end_job(&mut self) {
        self.job = None;
    }

    /// Registers a background task. Returns `false` if one of this kind is already running.
    pub fn begin_task(&mut self, kind: BackgroundTask) -> bool {
        self.tasks.insert(kind)
    }

    pub fn end_task(&mut self, kind: BackgroundTask) {
        self.tasks.remove(&kind);
    }

    /// Records a failed attempt, and returns whether the task has been failing for long enough to log a warning.
    pub fn record_task_failure(&mut self, kind: BackgroundTask, started: MonoTime, now: MonoTime) -> bool {
        self.task_failures.entry(kind).or_default().record(started, now)
    }

    pub fn record_task_success(&mut self, kind: BackgroundTask) {
        self.task_failures.remove(&kind);
    }
}

/// An operation that may block for long. It runs outside the node loop, because health checks fail when the loop
/// stalls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackgroundTask {
    /// Makes the new primary's first commit, and then starts accepting writes from clients.
    OpenClientGate,
    /// Records the WAL position that standbys must confirm to complete a synchronous set change.
    MarkSync,
    /// Prepares the primary for a switchover.
    Checkpoint,
    /// Records a new primary's timeline in its control file.
    TimelineCheckpoint,
    /// Proposes a change of the cluster state through Raft.
    Propose,
    /// Maintains the physical replication slots.
    Slots,
    LogicalSlots,
    SearchBackup,
    /// Records that rewound or restored data has become consistent.
    MarkConsistent,
    /// Completes the timeline history in the operator's WAL archive.
    ArchiveHistory,
    /// Updates the list of segments that the operator's `restore_command` may restore.
    ArchiveFilter,
    /// Queues the segments that a standby has replayed, but not queued for archiving.
    ArchiveSegments,
    /// Terminates the sessions that block WAL replay.
    ReplayConflicts,
    /// Restores the agent's lines in a configuration file that was replaced.
    RestoreAgentLines,
    /// Ends the recovery that `pgctl restore` has set up for a standby.
    EndSeeding,
    /// Finds the end of WAL during bootstrap.
    ScanWal,
    /// Records that the running server is under the agent's control.
    RecordControl,
    /// Stops the server so that it cannot acknowledge writes.
    Fence,
}

impl BackgroundTask {
    /// Completes the message "could not ...".
    pub fn action(self) -> &'static str {
        match self {
            BackgroundTask::OpenClientGate => "start accepting writes",
            BackgroundTask::MarkSync => "mark the change of the synchronous set in the WAL",
            BackgroundTask::Checkpoint => "prepare the switchover",
            BackgroundTask::TimelineCheckpoint => "perform a checkpoint on the new timeline",
            BackgroundTask::Propose => "update the cluster state",
            BackgroundTask::Slots => "maintain the physical replication slots",
            BackgroundTask::LogicalSlots => "maintain the logical replication slots",
            BackgroundTask::SearchBackup => "search for a backup",
            BackgroundTask::MarkConsistent => "mark the data directory as consistent",
            BackgroundTask::ArchiveHistory => "archive the timeline history",
            BackgroundTask::ArchiveFilter => "update the filter of restore_command",
            BackgroundTask::ArchiveSegments => "queue the replayed WAL segments for archiving",
            BackgroundTask::ReplayConflicts => "terminate the sessions that block replay",
            BackgroundTask::EndSeeding => "remove what pgctl restore has left in the data directory",
            BackgroundTask::RestoreAgentLines => "restore the agent's lines in the configuration files",
            BackgroundTask::ScanWal => "find the end of WAL",
            BackgroundTask::RecordControl => "record the start of the server",
            BackgroundTask::Fence => "fence the server",
        }
    }
}
