//! The replicated state of scheduled jobs, such as backups. Each job runs on one node at a time.
//!
//! A job becomes due at the times of its schedule, or when a run is requested. A request uses its own time as the due
//! time. Each due time can have several attempts, and is *handled* once it is completed or skipped.
//!
//! A *claim* assigns a run to a node, as a compare-and-set on the replicated state. Before the node publishes its
//! result, it must *seal* the claim: commit a command that succeeds only if the claim is still its own. A node whose
//! run was reassigned meanwhile therefore discards its work.
//!
//! The stored format and the public event and error IDs say `duty` for a job and `order` for a request.

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, ComparisonRecord, EventKind, MemberKind, Settings};
use crate::ids::NodeId;
use crate::time::WallTime;
use crate::wire_names::wire_names;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The number of finished runs that are retained.
const MAX_RECORDS: usize = 50;

/// The kind of a scheduled job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobKind {
    /// A base backup into every repository.
    Backup,
    /// A test restore into a temporary directory.
    Drill,
    /// Logical dumps into every repository.
    Dump,
    /// Removal of the objects that the repositories' retention policies no longer require.
    Expire,
    /// Verification of a part of every repository.
    Verify,
}

wire_names!(JobKind {
    Backup => "backup",
    Drill => "drill",
    Dump => "dump",
    Expire => "expire",
    Verify => "verify",
});

/// A run of a job that a node has claimed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRun {
    pub kind: JobKind,
    /// The ID of the run and of its result, such as a backup.
    pub id: String,
    pub node: NodeId,
    /// The start counter of the node's agent. A restarted agent has a different one, and does not continue the run.
    pub incarnation: u64,
    /// The scheduled time that this run belongs to.
    pub due: WallTime,
    /// The attempt number, from 1 for each due time.
    pub attempt: u32,
    pub claimed_at: WallTime,
    /// Whether the node has confirmed that it still has the claim, and so may publish its result.
    #[serde(default)]
    pub sealed: bool,
}

/// How a run ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobOutcome {
    Done,
    /// The node reported a failure.
    Failed,
    /// The node stopped reporting the run.
    Lost,
    /// The job was not started, or not retried.
    Skipped,
    /// The job completed but found a problem. It is not retried.
    Alarm,
}

/// A finished run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRecord {
    pub kind: JobKind,
    /// Empty if no run was started.
    pub id: String,
    /// The node's name; empty if no run was started.
    pub node: String,
    /// The scheduled time; `None` for a run that an operator started.
    pub due: Option<WallTime>,
    pub attempt: u32,
    pub began: WallTime,
    pub ended: WallTime,
    pub outcome: JobOutcome,
    /// A message for operators.
    pub text: String,
    /// The backups that a successful drill restored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drilled: Vec<DrilledBackup>,
    /// The interrupted backup that this run completed. The backup keeps that ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed: Option<String>,
}

impl JobRecord {
    /// Returns the ID under which the result is stored in the repository.
    #[must_use]
    pub fn result_id(&self) -> &str {
        self.resumed.as_ref().unwrap_or(&self.id)
    }
}

/// A backup that a drill has restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrilledBackup {
    /// The configured name of the backup's repository.
    pub repository: String,
    /// `newest` if this was the repository's latest backup, otherwise `older`.
    pub which: String,
    pub backup: String,
    /// The time of the latest recovered commit, by the primary's clock.
    pub reached: Option<WallTime>,
}

/// A request to run a job outside its schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRequest {
    /// The time of the request. The job is due from then until it has completed.
    pub at: WallTime,
    /// The reason, for operators.
    pub why: String,
}

/// The replicated state of all scheduled jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledJobs {
    pub running: BTreeMap<JobKind, JobRun>,
    /// When each schedule took effect. Earlier due times are not caught up.
    pub since: BTreeMap<JobKind, WallTime>,
    /// The latest due time that was completed or skipped.
    pub handled: BTreeMap<JobKind, WallTime>,
    /// The latest successful run of each job.
    pub last_done: BTreeMap<JobKind, JobRecord>,
    /// Pending requests outside the schedule.
    #[serde(rename = "ordered", default)]
    pub requested: BTreeMap<JobKind, JobRequest>,
    /// The latest finished runs, oldest first.
    pub records: VecDeque<JobRecord>,
    /// At most one for the backups, and one for each standby. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub comparisons: Vec<ComparisonRecord>,
}

/// A change to the state of the scheduled jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "kebab-case")]
pub enum JobCommand {
    /// The coordinator, on the Raft leader, assigns the run `job` to a node.
    Claim {
        #[serde(rename = "duty")]
        job: JobRun,
    },
    /// The node confirms that it still has the claim, just before it publishes its result.
    Seal { kind: JobKind, id: String, node: NodeId },
    /// A claimed run, or one that an operator started, has ended.
    End { record: JobRecord },
    /// Requests a run as soon as possible.
    #[serde(rename = "order")]
    Request {
        kind: JobKind,
        why: String,
        at: WallTime,
    },
    /// Skips a due time.
    Skip {
        kind: JobKind,
        due: WallTime,
        why: String,
        at: WallTime,
    },
    /// A restored backup or a standby was compared with the primary. Requires feature level 4.
    Compared { record: ComparisonRecord },
}

impl JobKind {
    pub const ALL: [JobKind; 5] = [
        JobKind::Backup,
        JobKind::Drill,
        JobKind::Dump,
        JobKind::Expire,
        JobKind::Verify,
    ];

    /// Returns this job's schedule setting.
    #[must_use]
    pub fn schedule(self, settings: &Settings) -> &str {
        match self {
            JobKind::Backup => &settings.backup_schedule,
            JobKind::Drill => &settings.drill_schedule,
            JobKind::Dump => &settings.dump_schedule,
            JobKind::Expire => &settings.expire_schedule,
            JobKind::Verify => &settings.verify_schedule,
        }
    }

    /// Returns whether the job accesses only repositories, so that the role of its node's server is irrelevant.
    #[must_use]
    pub fn needs_no_server(self) -> bool {
        matches!(self, JobKind::Expire | JobKind::Verify)
    }
}

impl JobCommand {
    pub(super) fn time(&self) -> Option<WallTime> {
        match self {
            JobCommand::Claim { job } => Some(job.claimed_at),
            JobCommand::Seal { .. } => None,
            JobCommand::End { record } => Some(record.ended),
            JobCommand::Compared { record } => Some(record.ended),
            JobCommand::Request { at, .. } | JobCommand::Skip { at, .. } => Some(*at),
        }
    }

    pub(super) fn set_time(&mut self, now: WallTime) {
        match self {
            JobCommand::Claim { job } => job.claimed_at = now,
            JobCommand::Seal { .. } => {}
            JobCommand::End { record } => record.ended = now,
            JobCommand::Compared { record } => record.ended = now,
            JobCommand::Request { at, .. } | JobCommand::Skip { at, .. } => *at = now,
        }
    }
}

impl ScheduledJobs {
    /// Returns the number of finished attempts for this due time.
    #[must_use]
    pub fn attempts(&self, kind: JobKind, due: WallTime) -> u32 {
        self.attempts_for(kind, due)
            .map(|record| record.attempt)
            .max()
            .unwrap_or(0)
    }

    /// Returns the finished runs for this due time, oldest first.
    pub fn attempts_for(&self, kind: JobKind, due: WallTime) -> impl Iterator<Item = &JobRecord> {
        self.records
            .iter()
            .filter(move |record| record.kind == kind && record.due == Some(due))
    }

    /// Returns whether this due time was completed or skipped. A recorded time in the future came from a wrong clock,
    /// and is ignored.
    #[must_use]
    pub fn is_handled(&self, kind: JobKind, due: WallTime, now: WallTime) -> bool {
        self.handled
            .get(&kind)
            .is_some_and(|handled| *handled >= due && *handled <= now)
    }
}

impl ClusterState {
    pub(super) fn apply_job_command(&mut self, change: &JobCommand) -> Outcome {
        match change {
            JobCommand::Claim { job } => self.claim_job(job),
            JobCommand::Seal { kind, id, node } => self.seal_job(*kind, id, *node),
            JobCommand::End { record } => self.end_job(record),
            JobCommand::Compared { record } => self.record_comparison(record),
            JobCommand::Request { kind, why, at } => Ok(self.request_job(*kind, why, *at)),
            JobCommand::Skip { kind, due, why, at } => {
                if self.jobs.is_handled(*kind, *due, *at) {
                    return Ok(Applied::Unchanged);
                }
                if self
                    .jobs
                    .running
                    .get(kind)
                    .is_some_and(|running| running.due == *due)
                {
                    return Err(conflict("duty-claimed", "the job is already running"));
                }
                let record = JobRecord {
                    kind: *kind,
                    id: String::new(),
                    node: String::new(),
                    due: Some(*due),
                    attempt: self.jobs.attempts(*kind, *due),
                    began: *at,
                    ended: *at,
                    outcome: JobOutcome::Skipped,
                    text: why.clone(),
                    drilled: Vec::new(),
                    resumed: None,
                };
                self.jobs.handled.insert(*kind, *due);
                self.record_job_result(record);
                Ok(Applied::Done)
            }
        }
    }

    /// Requests a run as soon as possible, unless one is already requested.
    pub(super) fn request_job(&mut self, kind: JobKind, why: &str, at: WallTime) -> Applied {
        if self.jobs.requested.contains_key(&kind) {
            return Applied::Unchanged;
        }
        self.record_event(at, EventKind::JobRequested(kind), why.to_owned());
        let why = why.to_owned();
        self.jobs.requested.insert(kind, JobRequest { at, why });
        Applied::Done
    }

    fn claim_job(&mut self, job: &JobRun) -> Outcome {
        if let Some(running) = self.jobs.running.get(&job.kind) {
            return Err(conflict(
                "duty-claimed",
                format!(
                    "node \"{}\" is already running job \"{}\"",
                    self.name_of(running.node),
                    running.id
                ),
            ));
        }
        let request = self.jobs.requested.get(&job.kind);
        // The run serves a pending request if its due time is that request's time. It may then start even if the due
        // time counts as handled.
        let is_requested = request.is_some_and(|request| request.at == job.due);
        if !is_requested && self.jobs.is_handled(job.kind, job.due, job.claimed_at) {
            return Err(conflict(
                "duty-done",
                "the job for that scheduled time was already handled",
            ));
        }
        let is_data_node = |id| {
            self.members
                .get(&id)
                .is_some_and(|member| member.kind == MemberKind::Data)
        };
        if !is_data_node(job.node) {
            return Err(conflict(
                "not-a-data-node",
                "only a data node can run a scheduled job",
            ));
        }
        let job = JobRun {
            sealed: false,
            ..job.clone()
        };
        let text = format!(
            "job \"{}\" on node \"{}\", attempt {}",
            job.id,
            self.name_of(job.node),
            job.attempt
        );
        let kind = EventKind::JobStarted(job.kind);
        let at = job.claimed_at;
        self.jobs.running.insert(job.kind, job);
        self.record_event(at, kind, text);
        Ok(Applied::Done)
    }

    fn seal_job(&mut self, kind: JobKind, id: &str, node: NodeId) -> Outcome {
        match self.jobs.running.get_mut(&kind) {
            Some(running) if running.id == id && running.node == node => {
                running.sealed = true;
                Ok(Applied::Done)
            }
            _ => Err(conflict(
                "duty-taken-over",
                format!("job \"{id}\" is no longer assigned to this node; its result is discarded"),
            )),
        }
    }

    fn end_job(&mut self, record: &JobRecord) -> Outcome {
        let running = self.jobs.running.get(&record.kind);
        let ends_running = running.is_some_and(|running| running.id == record.id);
        // Ignore a late result of a scheduled run that is no longer claimed. A manual run has no due time or claim.
        if !ends_running && record.due.is_some() {
            return Ok(Applied::Unchanged);
        }
        if ends_running {
            self.jobs.running.remove(&record.kind);
        }
        if record.outcome == JobOutcome::Done {
            self.jobs.last_done.insert(record.kind, record.clone());
        }
        if let Some(due) = record.due
            && matches!(record.outcome, JobOutcome::Done | JobOutcome::Alarm)
        {
            self.jobs.handled.insert(record.kind, due);
            // A run that began before the request does not satisfy it. Neither does a manual run, which may cover less.
            let request = self.jobs.requested.get(&record.kind);
            if request.is_some_and(|request| record.began >= request.at) {
                self.jobs.requested.remove(&record.kind);
            }
        }
        self.record_job_result(record.clone());
        Ok(Applied::Done)
    }

    /// Ends a running job without another attempt for its scheduled time or request.
    pub(super) fn cancel_job(&mut self, job: &JobRun, why: &str, at: WallTime) -> Applied {
        self.jobs.running.remove(&job.kind);
        self.jobs.handled.insert(job.kind, job.due);
        if self
            .jobs
            .requested
            .get(&job.kind)
            .is_some_and(|request| request.at == job.due)
        {
            self.jobs.requested.remove(&job.kind);
        }
        self.record_job_result(JobRecord {
            kind: job.kind,
            id: job.id.clone(),
            node: self.name_of(job.node),
            due: Some(job.due),
            attempt: job.attempt,
            began: job.claimed_at,
            ended: at,
            outcome: JobOutcome::Skipped,
            text: why.to_owned(),
            drilled: Vec::new(),
            resumed: None,
        });
        Applied::Done
    }

    fn record_job_result(&mut self, record: JobRecord) {
        let parts = [record.result_id(), record.node.as_str(), record.text.as_str()];
        let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        self.record_event(
            record.ended,
            EventKind::JobEnded(record.kind, record.outcome),
            parts.join(": "),
        );
        self.jobs.records.push_back(record);
        while self.jobs.records.len() > MAX_RECORDS {
            // Frequent jobs must not displace the last outcome of a rare one.
            let records = &self.jobs.records;
            let is_superseded = |index: &usize| {
                let mut later = records
                    .range(index + 1..)
                    .filter(|it| it.outcome != JobOutcome::Skipped);
                self.level < super::CHANGE_LEVEL
                    || records[*index].outcome == JobOutcome::Skipped
                    || later.any(|it| it.kind == records[*index].kind)
            };
            let oldest = (0..records.len()).find(is_superseded).unwrap_or(0);
            self.jobs.records.remove(oldest);
        }
    }

    /// Restarts each changed schedule from `at`.
    pub(super) fn reschedule(&mut self, before: &Settings, at: WallTime) {
        for kind in JobKind::ALL {
            if kind.schedule(before) != kind.schedule(&self.settings) {
                self.jobs.since.insert(kind, at);
            }
        }
    }
}
