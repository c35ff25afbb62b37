//! What a node remembers between decisions.
//!
//! The agent and the simulator hold a [`Memory`], which changes only through [`Memory::observe`] and
//! [`Memory::record`]. Both therefore run the same bookkeeping.
//!
//! An *epoch* is a numbered period in which only one node, its *lease holder*, may be primary.
//!
//! The *lease* is its time-limited permission to write. A *job* is a long operation on the data directory, such as a
//! copy or rewind. The *client gate* is open while this node accepts writes.

use super::streaming::{Streaming, StreamingState};
use super::tenure;
use super::{CopySource, Effect, LeaseView, RestoredData, StallDetector, StandbyLiveness};
use agent_core::cluster::{ClusterState, RestorePhase, SyncRule};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::time::MonoTime;
use agent_core::view::{ClusterView, PgObservation, REPORT_MAX_AGE, Server, StandbyView};
use pg_formats::Lsn;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a proposal may take to reach the log.
pub const PROPOSAL_LIFETIME: Duration = Duration::from_secs(5);

/// After this many failed rewinds in one epoch, the node is reinitialized.
const MAX_REWIND_FAILURES: u32 = 3;
/// A first commit is usually acknowledged within this time, in which the logins of other nodes would only delay it.
const FIRST_COMMIT_LATE_AFTER: Duration = Duration::from_millis(500);

/// The state that the agent keeps between decisions. Losing the parts that are not stored on disk causes only delays,
/// and is never unsafe.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeMemory {
    /// The epoch in which this agent has started to accept writes.
    pub client_gate_epoch: Option<Epoch>,
    /// The data is known to be in the timeline history of this epoch's lease holder. Stored on disk.
    pub lineage: Option<Epoch>,
    /// A rewind was started and has not succeeded, so the server must not be started. Stored on disk.
    pub rewind_incomplete: bool,
    /// The data was rewound or restored and has not been consistent since, so it needs WAL from an upstream. Stored on
    /// disk.
    pub needs_wal: bool,
    /// The data was found to have diverged from this epoch's lease holder.
    pub diverged: Option<Epoch>,
    /// Rewinding to this epoch's lease holder failed repeatedly for a permanent cause, so the node must be
    /// reinitialized.
    pub rewind_failed: Option<Epoch>,
    /// During a change of the synchronous rule: the new rule, and the LSN of the WAL marker written after every WAL
    /// sender was notified of it.
    pub sync_mark: Option<(SyncRule, Lsn)>,
    /// Former rules whose `SyncDone` has no change number and may still arrive, each with the time until which it may.
    pub unnumbered_confirmations: Vec<(SyncRule, MonoTime)>,
    /// When each missing member of the synchronous set last confirmed WAL.
    pub absent_since: BTreeMap<NodeId, MonoTime>,
    /// Tracks which standbys are still confirming WAL.
    pub standby_liveness: StandbyLiveness,
    /// Since when this standby has not been streaming although it has an upstream.
    pub not_streaming_since: Option<MonoTime>,
    /// Since when copies of logical slots have been ready for a restart of this standby.
    pub slots_ready_since: Option<MonoTime>,
    /// Since when as many other nodes have reported a running standby as a commit needs.
    pub enough_standbys_since: Option<MonoTime>,
    /// Detects that a server which is not serving makes no progress.
    pub stall: StallDetector,
    /// The postmaster whose shutdown the agent has turned into a fast one.
    pub hastened_postmaster: Option<i32>,
    /// The switchover whose preparatory checkpoint has completed.
    pub checkpoint_for: Option<RequestId>,
    /// Since when a newly started agent has been waiting for a lease for the primary that it found running.
    pub adopting_since: Option<MonoTime>,
    /// When the last attempt of a long job, such as a copy or rewind, failed. The next one is delayed.
    pub job_failed_at: Option<MonoTime>,
    /// The number of consecutive failures of long jobs.
    pub jobs_failed: u32,
    /// The sources from which a copy has failed in this epoch.
    pub failed_copy_sources: BTreeSet<CopySource>,
    /// The agent's incarnation: a counter of its starts.
    pub incarnation: u64,
    /// The rolling restart for which this node's server was last started.
    pub restarted_for: Option<RequestId>,
    /// The switchover for which the primary was restarted within its epoch.
    pub restarted_in_place: Option<RequestId>,
    /// Whether a server that is running at bootstrap is adopted without a restart.
    pub adopts_running_server: bool,
    /// Whether an operator has requested a reinitialization.
    pub reinit_requested: bool,
    /// Set if the data directory is, or is being replaced by, that of an in-place restore. Stored on disk.
    pub restored: Option<RestoredData>,
    /// Since when an in-place restore has been past its first phase, so that the standbys must be stopped too.
    pub restoring_since: Option<MonoTime>,
    /// The agent stopped the server and has not started it since.
    pub stopped_by_agent: bool,
    /// Another agent has reported that this node was removed from the cluster.
    pub removed: bool,
    /// The last error of each side task that is failing, such as applying passwords.
    pub failing_effects: BTreeMap<Effect, String>,
    /// The epoch in which the standby last forgot the timelines after its end of WAL.
    pub forgot_timelines_in: Option<Epoch>,
    /// The epoch after which the node, by then in a standby cluster, has removed the former primary's logical slots.
    pub removed_slots_of: Option<Epoch>,
    /// Since when the server has been observed as a primary.
    pub primary_since: Option<MonoTime>,
    /// Since when this lease holder's promoted or restarted server has been waiting for its first commit.
    pub first_commit_pending_since: Option<MonoTime>,
    pub(super) streaming: StreamingState,
    /// The epoch of the last observation.
    epoch: Epoch,
    /// The copy of what is on disk. `apply_stored` derives `lineage`, `rewind_incomplete` and `needs_wal` from it.
    stored: DataState,
    /// This agent is running a rewind, so that `stored.broken` does not mean an interrupted one.
    is_rewinding: bool,
    rewind_failures: RewindFailures,
    /// The source of the last copy, kept until the standby streams steadily.
    unproven_source: Option<CopySource>,
}

/// The number of failed rewinds in an epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct RewindFailures {
    epoch: Epoch,
    count: u32,
}

/// The facts about the data directory that the agent stores on disk, in this format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataState {
    /// The epoch (a numbered period with one primary) whose timeline history the data directory is known to follow.
    pub lineage: Option<Epoch>,
    /// A rewind or copy was started and has not finished.
    pub broken: bool,
    /// The data was rewound or restored, and needs more WAL to become consistent. Omitted when false, because older
    /// agents reject the field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rewound: bool,
}

/// What the node loop has seen in one iteration.
pub struct Observation<'a> {
    pub me: NodeId,
    pub state: &'a ClusterState,
    pub pg: &'a PgObservation,
    pub lease: &'a LeaseView,
    /// The remaining time of the lease.
    pub lease_left: Duration,
    pub reports: &'a ClusterView,
    /// How long the startup process and the checkpointer have done no work.
    pub idle: Duration,
    /// An action is in progress, so `pg` may show a partial change.
    pub is_busy: bool,
    /// Another agent has reported that this node was removed.
    pub is_removed: bool,
    pub now: MonoTime,
}

/// The result of an action, a job or an operator's request.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// These facts were written to disk.
    Stored(DataState),
    /// The marker of an in-place restore was stored or removed.
    RestoreMarked(Option<RestoredData>),
    /// The data counts as broken on disk from now on, but not in this agent's decisions until the job has ended.
    RewindBegan,
    Rewound,
    /// A rewind has failed for a cause that a new copy would remove.
    RewindFailed(Epoch),
    FoundDiverged(Epoch),
    /// The data directory is a new copy. A source of `None` is the primary.
    Copied(Option<CopySource>),
    CopyFailed(Option<CopySource>),
    DataSetAside,
    /// The files of the timelines after the standby's end of WAL were set aside.
    TimelinesForgotten,
    /// The logical slots from before the cluster became a standby cluster were removed.
    StrandedSlotsRemoved,
    JobSucceeded,
    JobFailed,
    StartFailed,
    /// The server was started, or it runs and nothing is left to retry.
    Running,
    /// The coming start belongs to this rolling restart.
    Restarting(Option<RequestId>),
    RestartedInPlace(RequestId),
    StoppedByAgent,
    /// The shutdown of this postmaster was turned into a fast one.
    ShutdownHastened(Option<i32>),
    /// The node accepts writes in this epoch, or in none.
    ClientGate(Option<Epoch>),
    /// The WAL marker for a new synchronous rule was written at this LSN.
    SyncMarked(SyncRule, Lsn),
    /// The primary is ready for this switchover, or for none.
    Prepared(Option<RequestId>),
    ReinitRequested(bool),
    /// A server that is running at bootstrap may be adopted without a restart.
    AdoptionAllowed,
    /// A side task has failed with this error, or has succeeded.
    SideTask(Effect, Option<String>),
}

/// A [`NodeMemory`] that others can only read.
#[derive(Debug, Clone, Default)]
pub struct Memory(NodeMemory);

impl std::ops::Deref for Memory {
    type Target = NodeMemory;

    fn deref(&self) -> &NodeMemory {
        &self.0
    }
}

impl Memory {
    /// Returns the memory of an agent at its start number `incarnation`, from what it has stored.
    #[must_use]
    pub fn new(incarnation: u64, stored: DataState, restored: Option<RestoredData>) -> Memory {
        let mut memory = NodeMemory {
            incarnation,
            restored,
            stored,
            ..NodeMemory::default()
        };
        memory.apply_stored();
        Memory(memory)
    }

    #[must_use]
    pub fn stored(&self) -> DataState {
        self.0.stored
    }

    /// Call this before each decision.
    pub fn observe(&mut self, seen: &Observation<'_>) {
        let Observation {
            state,
            pg,
            lease,
            now,
            ..
        } = *seen;
        let memory = &mut self.0;
        if memory.epoch != state.epoch {
            memory.epoch = state.epoch;
            memory.forget_epoch();
        }
        let is_primary = matches!(pg.server, Server::Primary(_));
        if !seen.is_busy && (is_primary || matches!(pg.server, Server::Standby(_))) {
            memory.stopped_by_agent = false;
        }
        // A WAL marker is valid only for the synchronous rule for which it was written.
        let outdated_mark = memory
            .sync_mark
            .take_if(|(rule, _)| Some(&*rule) != state.sync_rule());
        memory.unnumbered_confirmations.retain(|(_, until)| now < *until);
        // A rule that waits for no standby is safe to confirm at any time.
        if let Some((rule, _)) =
            outdated_mark.filter(|(rule, _)| rule.k > 0 && state.sync_change_number().is_none())
        {
            memory
                .unnumbered_confirmations
                .push((rule, now.plus(PROPOSAL_LIFETIME)));
        }
        memory.removed = seen.is_removed;
        memory.stall.track(pg, lease, seen.idle, now);
        // Returns since when a condition has held without interruption, given the `earlier` result.
        let true_since = |earlier: Option<MonoTime>, holds: bool| holds.then(|| earlier.unwrap_or(now));
        memory.slots_ready_since = true_since(memory.slots_ready_since, pg.missing_slots.at_start);
        memory.primary_since = true_since(memory.primary_since, is_primary);
        // This outlasts the server, because the next grant depends on what the voters have measured.
        let has_run = is_primary || memory.first_commit_pending_since.is_some();
        let is_pending = has_run && memory.lacks_first_commit(state, seen.me);
        memory.first_commit_pending_since = true_since(memory.first_commit_pending_since, is_pending);
        let others = state.data_members().filter(|(node, _)| *node != seen.me);
        let reports = others.filter_map(|(node, _)| seen.reports.fresh(node, now, REPORT_MAX_AGE));
        let has_enough = tenure::missing_standbys(state, reports.map(|it| &**it)) == 0;
        memory.enough_standbys_since = true_since(memory.enough_standbys_since, has_enough);
        let restore = state.restores.running.as_ref();
        let is_restoring = restore.is_some_and(|restore| restore.phase != RestorePhase::Stopping);
        memory.restoring_since = true_since(memory.restoring_since, is_restoring);
        match &pg.server {
            Server::Primary(primary) if state.holder == Some(seen.me) => {
                memory.track_standbys(state, primary, seen.reports, seen.lease_left, now);
                let has_lease = (lease.valid || lease.suspended) && lease.epoch == state.epoch;
                memory.adopting_since = true_since(memory.adopting_since, !has_lease);
            }
            Server::Standby(standby) => memory.track_streaming(standby, now),
            _ => {
                memory.streaming = StreamingState::default();
                memory.not_streaming_since = None;
            }
        }
    }

    /// Updates the memory with the result of an action.
    pub fn record(&mut self, outcome: Outcome, now: MonoTime) {
        let memory = &mut self.0;
        match outcome {
            Outcome::Stored(stored) => memory.stored = stored,
            Outcome::RestoreMarked(restored) => memory.restored = restored,
            Outcome::RewindBegan => memory.is_rewinding = true,
            Outcome::Rewound => memory.diverged = None,
            Outcome::RewindFailed(epoch) => memory.count_rewind_failure(epoch),
            Outcome::FoundDiverged(epoch) => {
                // If the data counted as compatible, it was rewound or seemed not to need that, and is still beyond
                // the fork. That counts as a failed rewind.
                if memory.lineage == Some(epoch) {
                    memory.count_rewind_failure(epoch);
                }
                memory.diverged = Some(epoch);
            }
            Outcome::Copied(source) => {
                memory.unproven_source = source;
                memory.rewind_failures.count = 0;
                memory.diverged = None;
                memory.rewind_failed = None;
            }
            Outcome::CopyFailed(source) => memory.failed_copy_sources.extend(source),
            Outcome::DataSetAside => {
                // Failed rewinds are no reason to delay the copy. A copy that never streamed steadily counts as failed.
                memory.reinit_requested = false;
                memory.job_failed_at = None;
                memory.failed_copy_sources.extend(memory.unproven_source.take());
            }
            Outcome::JobSucceeded => {
                memory.is_rewinding = false;
                memory.job_failed_at = None;
                memory.jobs_failed = 0;
            }
            Outcome::JobFailed => {
                memory.is_rewinding = false;
                memory.job_failed_at = Some(now);
                memory.jobs_failed = memory.jobs_failed.saturating_add(1);
            }
            Outcome::TimelinesForgotten => memory.forgot_timelines_in = Some(memory.epoch),
            Outcome::StrandedSlotsRemoved => memory.removed_slots_of = Some(memory.epoch),
            Outcome::StartFailed => memory.job_failed_at = Some(now),
            Outcome::Running => memory.job_failed_at = None,
            Outcome::Restarting(request) => memory.restarted_for = request,
            Outcome::RestartedInPlace(switchover) => {
                // The standbys were not absent while there was no server to connect to.
                memory.forget_epoch();
                memory.restarted_in_place = Some(switchover);
            }
            Outcome::StoppedByAgent => memory.stopped_by_agent = true,
            Outcome::ShutdownHastened(postmaster) => memory.hastened_postmaster = postmaster,
            Outcome::ClientGate(epoch) => memory.client_gate_epoch = epoch,
            Outcome::SyncMarked(rule, lsn) => memory.sync_mark = Some((rule, lsn)),
            Outcome::Prepared(switchover) => memory.checkpoint_for = switchover,
            Outcome::ReinitRequested(is_requested) => memory.reinit_requested = is_requested,
            Outcome::AdoptionAllowed => memory.adopts_running_server = true,
            Outcome::SideTask(effect, Some(error)) => drop(memory.failing_effects.insert(effect, error)),
            Outcome::SideTask(effect, None) => drop(memory.failing_effects.remove(&effect)),
        }
        memory.apply_stored();
    }
}

impl NodeMemory {
    /// Returns whether the first commit takes so long that the other voters should measure this primary meanwhile.
    #[must_use]
    pub fn first_commit_is_late(&self, now: MonoTime) -> bool {
        self.first_commit_pending_since
            .is_some_and(|since| now.since(since) >= FIRST_COMMIT_LATE_AFTER)
    }

    /// Returns whether the lease holder `me` has made no commit since the grant, or since its restart in place.
    fn lacks_first_commit(&self, state: &ClusterState, me: NodeId) -> bool {
        let restart = state.restart_in_place(me);
        let has_restarted = restart.is_some_and(|it| self.restarted_in_place.as_ref() == Some(&it.request));
        state.holder == Some(me)
            && self.client_gate_epoch != Some(state.epoch)
            && (state.promotion.is_none() || has_restarted)
    }

    /// Returns an observation as the other nodes should see it. Until a rewind ends, the slots' files remain, but
    /// no server will start with them.
    #[must_use]
    pub fn reportable(&self, mut pg: PgObservation) -> PgObservation {
        if self.rewind_incomplete || self.is_rewinding {
            pg.consumer_slots.clear();
        }
        pg
    }

    /// Updates the fields that are derived from `stored`. Call it after `stored` or `is_rewinding` has changed.
    fn apply_stored(&mut self) {
        self.lineage = self.stored.lineage;
        self.rewind_incomplete = self.stored.broken && !self.is_rewinding;
        self.needs_wal = self.stored.rewound;
    }

    /// Clears what is valid only within one epoch.
    fn forget_epoch(&mut self) {
        self.absent_since.clear();
        self.standby_liveness = StandbyLiveness::default();
        self.not_streaming_since = None;
        self.adopting_since = None;
        self.first_commit_pending_since = None;
        self.sync_mark = None;
        self.failed_copy_sources.clear();
    }

    fn track_streaming(&mut self, standby: &StandbyView, now: MonoTime) {
        let is_streaming = standby.receiver.as_ref().is_some_and(|it| it.streaming);
        let wal_end = standby.position.lsn.max(standby.replay);
        let streaming = self
            .streaming
            .observe(now, standby.upstream.is_some(), is_streaming, wal_end);
        if streaming == Streaming::Steady {
            // Reset these here, because a standby cluster never has the epoch change that would reset them.
            self.unproven_source = None;
            self.rewind_failures.count = 0;
            self.failed_copy_sources.clear();
        }
        self.not_streaming_since = match streaming {
            Streaming::Steady | Streaming::NoUpstream => None,
            Streaming::Advancing => Some(now),
            Streaming::Stalled => self.not_streaming_since.or(Some(now)),
        };
    }

    fn count_rewind_failure(&mut self, epoch: Epoch) {
        if self.rewind_failures.epoch != epoch {
            self.rewind_failures = RewindFailures { epoch, count: 0 };
        }
        self.rewind_failures.count += 1;
        if self.rewind_failures.count >= MAX_REWIND_FAILURES {
            self.rewind_failed = Some(epoch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_rewind_failures_per_epoch_until_a_copy() {
        let mut memory = Memory::default();
        let mut record = |outcome| {
            memory.record(outcome, MonoTime(0));
            memory.rewind_failed.is_some()
        };
        let exhausted = [1, 1, 2, 2, 2].map(|epoch| record(Outcome::RewindFailed(Epoch(epoch))));
        assert_eq!(exhausted, [false, false, false, false, true]);
        assert!(!record(Outcome::Copied(None)) && !record(Outcome::RewindFailed(Epoch(2))));
    }

    #[test]
    fn a_rewind_is_incomplete_only_once_its_job_has_ended() {
        let broken = DataState {
            broken: true,
            ..DataState::default()
        };
        let mut memory = Memory::default();
        let incomplete = [Outcome::RewindBegan, Outcome::Stored(broken), Outcome::JobFailed].map(|outcome| {
            memory.record(outcome, MonoTime(0));
            memory.rewind_incomplete
        });
        assert_eq!(incomplete, [false, false, true]);
    }
}
