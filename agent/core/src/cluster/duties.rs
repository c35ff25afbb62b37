//! Scheduled jobs, each of which runs on one node at a time: their claims and their results.
//!
//! A claim is a compare-and-set on the replicated state. The node must *seal* its claim before it publishes the result,
//! so a node whose claim was reassigned meanwhile discards its work.

use super::apply::{Outcome, conflict};
use super::{Applied, ClusterState, MemberKind, Settings};
use crate::ids::NodeId;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The number of finished runs that are retained.
const RECORDS_KEPT: usize = 50;

/// The kind of a scheduled job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DutyKind {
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

/// A run of a job that a node has claimed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duty {
    pub kind: DutyKind,
    /// The ID of the run and of its result, such as a backup.
    pub id: String,
    pub node: NodeId,
    /// The incarnation of the node's agent. A restarted agent does not continue the run.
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
pub enum DutyOutcome {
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
pub struct DutyRecord {
    pub kind: DutyKind,
    /// Empty if no run was started.
    pub id: String,
    /// The node's name; empty if no run was started.
    pub node: String,
    /// `None` for a run that an operator started.
    pub due: Option<WallTime>,
    pub attempt: u32,
    pub began: WallTime,
    pub ended: WallTime,
    pub outcome: DutyOutcome,
    /// A message for operators.
    pub text: String,
    /// The backups that a successful drill restored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drilled: Vec<Drilled>,
    /// The interrupted backup that this run completed. The backup keeps that ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed: Option<String>,
}

impl DutyRecord {
    /// Returns the ID under which the result is stored in the repository.
    #[must_use]
    pub fn result_id(&self) -> &str {
        self.resumed.as_ref().unwrap_or(&self.id)
    }
}

/// A backup that a drill has restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drilled {
    /// The configured name of the backup's repository.
    pub repository: String,
    /// `newest` or `older`.
    pub which: String,
    pub backup: String,
    /// The time of the latest recovered commit, by the primary's clock.
    pub reached: Option<WallTime>,
}

/// A request to run a job outside its schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DutyOrder {
    /// The time of the request. The job is due from then until it has completed.
    pub at: WallTime,
    /// The reason, for operators.
    pub why: String,
}

/// The replicated state of all scheduled jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duties {
    pub running: BTreeMap<DutyKind, Duty>,
    /// When each schedule took effect. Earlier due times are not caught up.
    pub since: BTreeMap<DutyKind, WallTime>,
    /// The latest due time that was completed or skipped.
    pub handled: BTreeMap<DutyKind, WallTime>,
    pub last_done: BTreeMap<DutyKind, DutyRecord>,
    /// Pending requests outside the schedule.
    #[serde(default)]
    pub ordered: BTreeMap<DutyKind, DutyOrder>,
    /// The latest finished runs, oldest first.
    pub records: VecDeque<DutyRecord>,
}

/// A change to the state of the scheduled jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "kebab-case")]
pub enum DutyChange {
    /// The coordinator assigns a run to a node.
    Claim { duty: Duty },
    /// The node is about to publish its result.
    Seal {
        kind: DutyKind,
        id: String,
        node: NodeId,
    },
    /// A claimed run, or one that an operator started, has ended.
    End { record: DutyRecord },
    /// Requests a run as soon as possible.
    Order {
        kind: DutyKind,
        why: String,
        at: WallTime,
    },
    /// Skips a due time.
    Skip {
        kind: DutyKind,
        due: WallTime,
        why: String,
        at: WallTime,
    },
}

impl DutyKind {
    pub const ALL: [DutyKind; 5] = [
        DutyKind::Backup,
        DutyKind::Drill,
        DutyKind::Dump,
        DutyKind::Expire,
        DutyKind::Verify,
    ];

    /// Returns the name used in settings and events.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            DutyKind::Backup => "backup",
            DutyKind::Drill => "drill",
            DutyKind::Dump => "dump",
            DutyKind::Expire => "expire",
            DutyKind::Verify => "verify",
        }
    }

    /// Returns this job's schedule setting.
    #[must_use]
    pub fn schedule(self, settings: &Settings) -> &str {
        match self {
            DutyKind::Backup => &settings.backup_schedule,
            DutyKind::Drill => &settings.drill_schedule,
            DutyKind::Dump => &settings.dump_schedule,
            DutyKind::Expire => &settings.expire_schedule,
            DutyKind::Verify => &settings.verify_schedule,
        }
    }

    /// Returns whether the job accesses only repositories, so that the role of its node's server is irrelevant.
    #[must_use]
    pub fn needs_no_server(self) -> bool {
        matches!(self, DutyKind::Expire | DutyKind::Verify)
    }
}

impl DutyChange {
    pub(super) fn time(&self) -> Option<WallTime> {
        match self {
            DutyChange::Claim { duty } => Some(duty.claimed_at),
            DutyChange::Seal { .. } => None,
            DutyChange::End { record } => Some(record.ended),
            DutyChange::Order { at, .. } | DutyChange::Skip { at, .. } => Some(*at),
        }
    }

    pub(super) fn stamp(&mut self, now: WallTime) {
        match self {
            DutyChange::Claim { duty } => duty.claimed_at = now,
            DutyChange::Seal { .. } => {}
            DutyChange::End { record } => record.ended = now,
            DutyChange::Order { at, .. } | DutyChange::Skip { at, .. } => *at = now,
        }
    }
}

impl Duties {
    /// Returns the number of finished attempts for this due time.
    #[must_use]
    pub fn attempts(&self, kind: DutyKind, due: WallTime) -> u32 {
        self.attempts_for(kind, due)
            .map(|record| record.attempt)
            .max()
            .unwrap_or(0)
    }

    /// Returns the finished runs for this due time, oldest first.
    pub fn attempts_for(&self, kind: DutyKind, due: WallTime) -> impl Iterator<Item = &DutyRecord> {
        self.records
            .iter()
            .filter(move |record| record.kind == kind && record.due == Some(due))
    }

    /// Returns whether this due time was completed or skipped. A recorded time in the future came from a wrong clock,
    /// and is ignored.
    #[must_use]
    pub fn is_handled(&self, kind: DutyKind, due: WallTime, now: WallTime) -> bool {
        self.handled
            .get(&kind)
            .is_some_and(|handled| *handled >= due && *handled <= now)
    }
}

impl ClusterState {
    pub(super) fn change_duty(&mut self, change: &DutyChange) -> Outcome {
        match change {
            DutyChange::Claim { duty } => self.claim_duty(duty),
            DutyChange::Seal { kind, id, node } => self.seal_duty(*kind, id, *node),
            DutyChange::End { record } => self.end_duty(record),
            DutyChange::Order { kind, why, at } => Ok(self.order_duty(*kind, why, *at)),
            DutyChange::Skip { kind, due, why, at } => {
                if self.duties.is_handled(*kind, *due, *at) {
                    return Ok(Applied::Unchanged);
                }
                if self
                    .duties
                    .running
                    .get(kind)
                    .is_some_and(|running| running.due == *due)
                {
                    return Err(conflict("duty-claimed", "the job is already running"));
                }
                let record = DutyRecord {
                    kind: *kind,
                    id: String::new(),
                    node: String::new(),
                    due: Some(*due),
                    attempt: self.duties.attempts(*kind, *due),
                    began: *at,
                    ended: *at,
                    outcome: DutyOutcome::Skipped,
                    text: why.clone(),
                    drilled: Vec::new(),
                    resumed: None,
                };
                self.duties.handled.insert(*kind, *due);
                self.keep_record(record);
                Ok(Applied::Done)
            }
        }
    }

    /// Requests a run as soon as possible, unless one is already requested.
    pub(super) fn order_duty(&mut self, kind: DutyKind, why: &str, at: WallTime) -> Applied {
        if self.duties.ordered.contains_key(&kind) {
            return Applied::Unchanged;
        }
        self.record(at, &format!("{}-ordered", kind.name()), why.to_owned());
        let why = why.to_owned();
        self.duties.ordered.insert(kind, DutyOrder { at, why });
        Applied::Done
    }

    fn claim_duty(&mut self, duty: &Duty) -> Outcome {
        if let Some(running) = self.duties.running.get(&duty.kind) {
            return Err(conflict(
                "duty-claimed",
                format!(
                    "node \"{}\" is already running job \"{}\"",
                    self.name_of(running.node),
                    running.id
                ),
            ));
        }
        let order = self.duties.ordered.get(&duty.kind);
        let ordered = order.is_some_and(|order| order.at == duty.due);
        if !ordered && self.duties.is_handled(duty.kind, duty.due, duty.claimed_at) {
            return Err(conflict(
                "duty-done",
                "the job for that scheduled time was already handled",
            ));
        }
        let data = |id| {
            self.members
                .get(&id)
                .is_some_and(|member| member.kind == MemberKind::Data)
        };
        if !data(duty.node) {
            return Err(conflict(
                "not-a-data-node",
                "only a data node can run a scheduled job",
            ));
        }
        let duty = Duty {
            sealed: false,
            ..duty.clone()
        };
        let text = format!(
            "job \"{}\" on node \"{}\", attempt {}",
            duty.id,
            self.name_of(duty.node),
            duty.attempt
        );
        let kind = format!("{}-begins", duty.kind.name());
        let at = duty.claimed_at;
        self.duties.running.insert(duty.kind, duty);
        self.record(at, &kind, text);
        Ok(Applied::Done)
    }

    fn seal_duty(&mut self, kind: DutyKind, id: &str, node: NodeId) -> Outcome {
        match self.duties.running.get_mut(&kind) {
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

    fn end_duty(&mut self, record: &DutyRecord) -> Outcome {
        let running = self.duties.running.get(&record.kind);
        let ends_running = running.is_some_and(|running| running.id == record.id);
        if !ends_running && record.due.is_some() {
            return Ok(Applied::Unchanged);
        }
        if ends_running {
            self.duties.running.remove(&record.kind);
        }
        if record.outcome == DutyOutcome::Done {
            self.duties.last_done.insert(record.kind, record.clone());
        }
        if let Some(due) = record.due
            && matches!(record.outcome, DutyOutcome::Done | DutyOutcome::Alarm)
        {
            self.duties.handled.insert(record.kind, due);
            // A run that began before the request does not satisfy it. Neither does a manual run, which may cover less.
            let order = self.duties.ordered.get(&record.kind);
            if order.is_some_and(|order| record.began >= order.at) {
                self.duties.ordered.remove(&record.kind);
            }
        }
        self.keep_record(record.clone());
        Ok(Applied::Done)
    }

    /// Ends a running job without another attempt for its scheduled time or request.
    pub(super) fn cancel_job(&mut self, job: &Duty, why: &str, at: WallTime) -> Applied {
        self.duties.running.remove(&job.kind);
        self.duties.handled.insert(job.kind, job.due);
        if self
            .duties
            .ordered
            .get(&job.kind)
            .is_some_and(|order| order.at == job.due)
        {
            self.duties.ordered.remove(&job.kind);
        }
        self.keep_record(DutyRecord {
            kind: job.kind,
            id: job.id.clone(),
            node: self.name_of(job.node),
            due: Some(job.due),
            attempt: job.attempt,
            began: job.claimed_at,
            ended: at,
            outcome: DutyOutcome::Skipped,
            text: why.to_owned(),
            drilled: Vec::new(),
            resumed: None,
        });
        Applied::Done
    }

    fn keep_record(&mut self, record: DutyRecord) {
        let what = match record.outcome {
            DutyOutcome::Done => "complete",
            DutyOutcome::Failed => "failed",
            DutyOutcome::Lost => "lost",
            DutyOutcome::Skipped => "skipped",
            DutyOutcome::Alarm => "alarm",
        };
        let words = [record.result_id(), record.node.as_str(), record.text.as_str()];
        let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
        self.record(
            record.ended,
            &format!("{}-{what}", record.kind.name()),
            words.join(": "),
        );
        self.duties.records.push_back(record);
        while self.duties.records.len() > RECORDS_KEPT {
            self.duties.records.pop_front();
        }
    }

    /// Restarts each changed schedule from `at`.
    pub(super) fn reschedule(&mut self, before: &Settings, at: WallTime) {
        for kind in DutyKind::ALL {
            if kind.schedule(before) != kind.schedule(&self.settings) {
                self.duties.since.insert(kind, at);
            }
        }
    }
}
