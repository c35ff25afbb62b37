//! The replicated state of rollouts: schema changes that are executed in resumable steps.
//!
//! The *executor*, a task of the primary's agent, runs the steps. An *epoch* is one term of a primary, so a changed
//! epoch means that a failover may have lost steps.
//!
//! The database is the authority on which steps have taken effect. It has a progress row for each, written in the
//! step's transaction if there is one. The replicated state holds the plan, the current attempt and the last known
//! progress.

use crate::ids::{Epoch, NodeId, RequestId};
use crate::time::WallTime;
use crate::wire_names::wire_names;
use serde::{Deserialize, Serialize};
use units::Size;

/// The maximum number of steps in a rollout.
pub const ROLLOUT_STEPS_MAX: usize = 200;
/// The maximum total size of a plan's text. The plan is part of every snapshot of the replicated state.
pub const ROLLOUT_BYTES_MAX: usize = 64 << 10;
/// The maximum length of a stored message, in characters.
pub(super) const MESSAGE_MAX: usize = 2_000;
/// The number of finished rollouts that are retained, without their steps.
pub(super) const MAX_PAST_ROLLOUTS: usize = 30;

/// Used to omit newer fields from the serialized form unless they are set. Agents of feature level 0 ignore such
/// fields.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The steps and limits of a rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutPlan {
    /// The names of the scripts, for display.
    pub name: String,
    pub database: String,
    pub steps: Vec<RolloutStep>,
    #[serde(default)]
    pub limits: RolloutLimits,
    /// The blocking sessions that the rollout may cancel.
    #[serde(default)]
    pub cancel_only: CancelFilter,
}

/// Restricts which blocking sessions a rollout may cancel. If both lists are empty, it may cancel any session that is
/// not exempt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelFilter {
    /// Sessions with one of these login roles may be canceled.
    pub roles: Vec<String>,
    /// Sessions with one of these `application_name` values may be canceled.
    pub applications: Vec<String>,
}

impl CancelFilter {
    /// Returns whether a session may be canceled.
    #[must_use]
    pub fn allows(&self, role: &str, application: &str) -> bool {
        let is_unrestricted = self.roles.is_empty() && self.applications.is_empty();
        is_unrestricted
            || self.roles.iter().any(|name| name == role)
            || self.applications.iter().any(|name| name == application)
    }
}

/// Limits on a rollout's impact on other sessions and on replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutLimits {
    /// How long a step may try to acquire its locks, in seconds.
    pub lock_budget_s: u64,
    /// Cancel sessions that have held a conflicting lock for this many seconds; 0 never cancels.
    pub cancel_blockers_s: u64,
    /// A backfill (a batched `UPDATE`) pauses while a standby lags by more than this.
    pub lag_bytes: u64,
    /// A backfill pauses while a standby's replay lag or a commit's wait exceeds this.
    pub lag_ms: u64,
    /// The target duration of one backfill batch.
    pub batch_ms: u64,
}

impl Default for RolloutLimits {
    fn default() -> RolloutLimits {
        RolloutLimits {
            lock_budget_s: 1800,
            cancel_blockers_s: 0,
            lag_bytes: 64 << 20,
            lag_ms: 1500,
            batch_ms: 50,
        }
    }
}

/// One step of a rollout. It is either atomic or resumable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutStep {
    /// The statements. Several statements run in one transaction.
    pub sql: Vec<String>,
    /// The script's `SET` statements that apply to this step.
    #[serde(default)]
    pub settings: Vec<String>,
    pub class: StepClass,
    /// The strongest known lock on each relation: the relation's SQL name, and the mode as in `pg_locks`.
    #[serde(default)]
    pub locks: Vec<(String, String)>,
    /// Whether the step waits for its locks without a timeout, because its waiting blocks no other session.
    #[serde(rename = "patient")]
    pub may_wait_for_locks: bool,
    /// The statements that revert the step; empty if there are none. `CREATE INDEX CONCURRENTLY` is reverted without
    /// them.
    #[serde(default)]
    pub undo: Vec<String>,
    /// The step's line in the script.
    #[serde(default)]
    pub line: u32,
    /// The number of preceding steps that belong to the same statement of the script. If this step is rejected they are
    /// reverted, because the original statement would have changed nothing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub parts_before: u32,
}

/// The kind of a step, which determines how it resumes after an interruption. Names are in SQL syntax.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum StepClass {
    /// One transaction, which also writes the progress row.
    #[default]
    Transaction,
    /// `CREATE INDEX CONCURRENTLY`. `definition` is the text after the table name.
    CreateIndex {
        table: String,
        index: String,
        unique: bool,
        definition: String,
        /// Skip the step if the table no longer exists.
        #[serde(default)]
        if_exists: bool,
    },
    /// `DROP INDEX CONCURRENTLY`.
    DropIndex { index: String, if_exists: bool },
    /// `REINDEX CONCURRENTLY` of an index or a table.
    Reindex { relation: String },
    /// `DETACH PARTITION CONCURRENTLY`.
    Detach { parent: String, child: String },
    /// An `UPDATE` in batches, in primary key order.
    Backfill {
        table: String,
        /// The `SET` clause.
        set: String,
        /// The `WHERE` condition; empty for all rows.
        filter: String,
    },
    /// A statement that cannot run in a transaction and is safe to repeat, such as `VACUUM`.
    Outside,
}

/// The phase of a rollout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutPhase {
    #[default]
    Running,
    /// Paused by an operator. A running step that cannot be interrupted cleanly finishes first.
    Paused,
    /// The server rejected a step. `resume` retries it.
    Failed,
    /// The interrupted step is being cleaned up. With `undo`, the completed steps are reverted too.
    Aborting {
        undo: bool,
    },
    Done,
    Aborted,
}

// The name does not include `undo`, so a parsed phase says nothing about it.
wire_names!(RolloutPhase {
    Running => "running",
    Paused => "paused",
    Failed => "failed",
    Aborting { undo: false } => "aborting",
    Done => "done",
    Aborted => "aborted",
});

impl RolloutPhase {
    /// Returns whether the phase is final.
    #[must_use]
    pub fn has_ended(self) -> bool {
        matches!(self, RolloutPhase::Done | RolloutPhase::Aborted)
    }
}

/// The state of a rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The request that started the rollout.
    pub id: RequestId,
    pub plan: RolloutPlan,
    pub phase: RolloutPhase,
    /// The reports of the completed steps, in order.
    pub done: Vec<StepReport>,
    /// Set if an executor may have started the next step.
    pub intent: Option<StepIntent>,
    /// The epoch in which the progress rows of the completed steps were last found in the database.
    pub verified: Epoch,
    /// The reason for the current phase.
    pub message: String,
    pub since: WallTime,
    pub ended: Option<WallTime>,
    /// The schema's fingerprint at completion.
    pub fingerprint: String,
    /// A description of the changes of an aborted step that could not be reverted.
    #[serde(default)]
    pub left: String,
}

/// Records that a step was started, and so may have taken effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepIntent {
    /// The index of the step, from 0.
    pub step: u32,
    pub epoch: Epoch,
    pub node: NodeId,
    /// The number of attempts, including this one.
    pub attempt: u32,
}

/// The measurements of a completed step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepReport {
    /// The epoch in which the step's effect was observed.
    pub epoch: Epoch,
    /// The duration of the last attempt.
    pub took_ms: u64,
    /// The longest time that another session was observed waiting for the step.
    pub stall_ms: u64,
    /// The longest time that the step waited for or held blocking locks. This is an upper bound for any session's wait.
    pub held_ms: u64,
    /// The number of attempts to acquire the locks.
    pub tries: u32,
    /// The number of rows that a backfill updated.
    pub rows: u64,
    /// Additional information for display.
    pub note: String,
}

/// A rollout that has ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastRollout {
    pub id: RequestId,
    pub name: String,
    pub database: String,
    pub phase: RolloutPhase,
    pub steps: u32,
    pub steps_done: u32,
    /// The longest time that another session was observed waiting for a step.
    pub stall_ms: u64,
    pub message: String,
    pub since: WallTime,
    pub ended: Option<WallTime>,
    /// The schema's fingerprint at completion.
    pub fingerprint: String,
}

/// The rollouts of a cluster. Only one runs at a time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollouts {
    /// The running or latest rollout. Its steps are kept until the next one starts, so that they can be repeated if a
    /// failover loses them.
    pub current: Option<Rollout>,
    /// Earlier rollouts, oldest first.
    pub past: std::collections::VecDeque<PastRollout>,
}

/// A change to a rollout. Variants with an `epoch` come from the executor on that epoch's primary, and are accepted
/// only while it is the current epoch. The others come from an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "act", rename_all = "kebab-case")]
pub enum RolloutCommand {
    Start {
        plan: RolloutPlan,
    },
    Pause {
        id: RequestId,
    },
    Resume {
        id: RequestId,
    },
    Abort {
        id: RequestId,
        undo: bool,
    },
    /// The step is about to start.
    #[serde(rename = "intend")]
    RecordIntent {
        id: RequestId,
        step: u32,
        epoch: Epoch,
        node: NodeId,
    },
    /// The step is committed, and acknowledged by the synchronous set.
    Done {
        id: RequestId,
        step: u32,
        epoch: Epoch,
        report: StepReport,
    },
    /// The server rejected the step.
    Failed {
        id: RequestId,
        step: u32,
        epoch: Epoch,
        why: String,
        /// Whether the step may have partly taken effect.
        #[serde(default)]
        begun: bool,
    },
    /// The progress rows were checked after an epoch change, and the first `kept` steps are present.
    Verified {
        id: RequestId,
        epoch: Epoch,
        kept: u32,
        /// Whether the other steps were reverted because a part of their statement was rejected. Otherwise a failover
        /// lost them.
        #[serde(rename = "taken_back", default, skip_serializing_if = "is_default")]
        reverted: bool,
    },
    /// The leftovers of an aborted step were removed. `left` describes any that could not be.
    Cleaned {
        id: RequestId,
        step: u32,
        epoch: Epoch,
        #[serde(default)]
        left: String,
    },
    /// The last completed step was reverted.
    Undone {
        id: RequestId,
        step: u32,
        epoch: Epoch,
    },
    /// All steps have completed. `fingerprint` identifies the resulting schema.
    Finished {
        id: RequestId,
        epoch: Epoch,
        fingerprint: String,
    },
    /// The abort has completed.
    Aborted {
        id: RequestId,
        epoch: Epoch,
        message: String,
    },
}

impl RolloutPlan {
    /// Returns why the plan cannot be stored in the replicated state: it is empty or too large.
    pub(super) fn size_error(&self) -> Option<String> {
        if self.steps.is_empty() {
            return Some("the script contains no statements".to_owned());
        }
        if self.steps.len() > ROLLOUT_STEPS_MAX {
            let count = self.steps.len();
            return Some(format!(
                "the rollout has {count} steps (limit: {ROLLOUT_STEPS_MAX}); split the script"
            ));
        }
        // `class` and `texts` count the bytes of text in a step class and in a list of strings.
        let class = |class: &StepClass| match class {
            StepClass::CreateIndex {
                table,
                index,
                definition,
                ..
            } => table.len() + index.len() + definition.len(),
            StepClass::Backfill { table, set, filter } => table.len() + set.len() + filter.len(),
            StepClass::DropIndex { index, .. } => index.len(),
            StepClass::Reindex { relation } => relation.len(),
            StepClass::Detach { parent, child } => parent.len() + child.len(),
            StepClass::Transaction | StepClass::Outside => 0,
        };
        let texts = |texts: &[String]| texts.iter().map(String::len).sum::<usize>();
        let steps = self.steps.iter().map(|step| {
            let locks: usize = step
                .locks
                .iter()
                .map(|(name, mode)| name.len() + mode.len())
                .sum();
            texts(&step.sql) + texts(&step.settings) + texts(&step.undo) + locks + class(&step.class)
        });
        let filter_bytes = texts(&self.cancel_only.roles) + texts(&self.cancel_only.applications);
        let bytes = self.name.len() + self.database.len() + filter_bytes + steps.sum::<usize>();
        (bytes > ROLLOUT_BYTES_MAX).then(|| {
            format!(
                "the rollout plan is too large ({}, limit: {}); split the script",
                Size(bytes as u64),
                Size(ROLLOUT_BYTES_MAX as u64)
            )
        })
    }
}

impl RolloutStep {
    #[must_use]
    pub fn can_be_undone(&self) -> bool {
        !self.undo.is_empty() || matches!(self.class, StepClass::CreateIndex { .. } | StepClass::Outside)
    }

    /// Returns the start of the step's redacted SQL on one line, at most 100 characters.
    #[must_use]
    pub fn title(&self) -> String {
        let text = redact::sql(&self.sql.join("; "));
        let mut title = String::new();
        for word in text.split_whitespace() {
            if !title.is_empty() {
                title.push(' ');
            }
            title.push_str(word);
            if title.chars().count() > 100 {
                title = title.chars().take(97).collect::<String>() + "...";
                break;
            }
        }
        title
    }
}

impl Rollout {
    /// Returns the index of the next step; the number of steps if all are done.
    #[must_use]
    pub fn next_index(&self) -> u32 {
        u32::try_from(self.done.len()).unwrap_or(u32::MAX)
    }

    #[must_use]
    pub fn next_step(&self) -> Option<&RolloutStep> {
        self.plan.steps.get(self.done.len())
    }

    /// Returns the longest time that any session was observed waiting for a step, in milliseconds.
    #[must_use]
    pub fn longest_stall_ms(&self) -> u64 {
        self.done.iter().map(|step| step.stall_ms).max().unwrap_or(0)
    }

    pub(super) fn summary(&self) -> PastRollout {
        PastRollout {
            id: self.id.clone(),
            name: self.plan.name.clone(),
            database: self.plan.database.clone(),
            phase: self.phase,
            steps: u32::try_from(self.plan.steps.len()).unwrap_or(u32::MAX),
            steps_done: self.next_index(),
            stall_ms: self.longest_stall_ms(),
            message: self.message.clone(),
            since: self.since,
            ended: self.ended,
            fingerprint: self.fingerprint.clone(),
        }
    }
}
