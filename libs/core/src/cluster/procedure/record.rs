//! The record that the replicated state keeps for each procedure: a long operation, such as a switchover or backup.

use super::{Reinit, StepError};
use crate::cluster::JobKind;
use crate::ids::{Epoch, NodeId, RequestId};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The kinds of long operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProcedureKind {
    Switchover,
    ManualFailover,
    Restart,
    /// Replaces a standby's data directory with a new copy.
    Reinit,
    /// An in-place point-in-time recovery.
    Restore,
    /// A schema change in resumable steps.
    Rollout,
    /// A major version upgrade of PostgreSQL.
    Upgrade,
    /// Turns this cluster into a standby cluster of another one.
    SiteFollow,
    /// Promotes a standby cluster.
    SitePromote,
    PasswordRotation,
    /// A scheduled job, such as a backup.
    Job(JobKind),
}

impl ProcedureKind {
    /// The name in `pgctl procedure` and in the metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ProcedureKind::Switchover => "switchover",
            ProcedureKind::ManualFailover => "manual-failover",
            ProcedureKind::Restart => "restart",
            ProcedureKind::Reinit => "reinit",
            ProcedureKind::Restore => "restore",
            ProcedureKind::Rollout => "rollout",
            ProcedureKind::Upgrade => "upgrade",
            ProcedureKind::SiteFollow => "site-follow",
            ProcedureKind::SitePromote => "site-promote",
            ProcedureKind::PasswordRotation => "password-rotation",
            ProcedureKind::Job(job) => job.name(),
        }
    }
}

/// Identifies a procedure. Unlike a record's `id`, the key also exists in clusters whose agents are too old to keep
/// records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcedureKey {
    pub kind: ProcedureKind,
    /// The ID of the request that started the procedure, or the ID of a job. Empty for `SiteFollow` and `SitePromote`,
    /// which do not store their request.
    pub request: String,
}

impl ProcedureKey {
    #[must_use]
    pub fn new(kind: ProcedureKind, request: &RequestId) -> ProcedureKey {
        ProcedureKey {
            kind,
            request: request.0.clone(),
        }
    }
}

/// The lifecycle that all kinds share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProcedureState {
    Scheduled,
    Running,
    Paused,
    /// The next step is an operator's decision, or requires a fix.
    NeedsOperator,
    Succeeded,
    Failed,
    Canceled,
}

impl ProcedureState {
    /// The name in `pgctl procedure` and in the metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ProcedureState::Scheduled => "scheduled",
            ProcedureState::Running => "running",
            ProcedureState::Paused => "paused",
            ProcedureState::NeedsOperator => "needs-operator",
            ProcedureState::Succeeded => "succeeded",
            ProcedureState::Failed => "failed",
            ProcedureState::Canceled => "canceled",
        }
    }
}

/// How a procedure ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcedureOutcome {
    /// `Succeeded`, `Failed` or `Canceled`.
    pub state: ProcedureState,
    pub message: String,
    pub at: WallTime,
}

/// When the first and the latest error of a step were recorded, since the step last made progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorTimes {
    pub first: WallTime,
    pub latest: WallTime,
}

/// One procedure, in progress or ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcedureRecord {
    /// The number that identifies the procedure to operators, counted from 1.
    pub id: u64,
    pub key: ProcedureKey,
    /// The object of the procedure, for display.
    pub subject: String,
    pub started: WallTime,
    /// The current step, or the last one.
    pub step: String,
    pub step_since: WallTime,
    /// Whether an operator has paused it before its next step. Rollouts and upgrades store their own pause.
    pub paused: bool,
    /// Why the last attempt at the current step failed.
    pub error: Option<StepError>,
    /// Valid while `error` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error_times: Option<ErrorTimes>,
    /// Set once a new primary has been chosen and only its promotion is left: the epoch that was granted to that
    /// primary.
    #[serde(rename = "awaits")]
    pub awaited_epoch: Option<Epoch>,
    /// `None` while the procedure is in progress.
    pub outcome: Option<ProcedureOutcome>,
}

/// All procedure records, and the state of reinitializations and password rotations, which older agents do not
/// replicate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Procedures {
    /// The highest record ID assigned so far.
    pub last_id: u64,
    /// Oldest first.
    pub records: Vec<ProcedureRecord>,
    pub reinits: BTreeMap<NodeId, Reinit>,
    /// The password rotation that running servers are still applying.
    pub rotation: Option<RequestId>,
}

impl Procedures {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Procedures::default()
    }

    /// Returns the records of the procedures in progress.
    pub fn unfinished(&self) -> impl Iterator<Item = &ProcedureRecord> {
        self.records.iter().filter(|record| record.outcome.is_none())
    }

    /// Returns the record of a procedure in progress.
    #[must_use]
    pub fn find(&self, key: &ProcedureKey) -> Option<&ProcedureRecord> {
        self.unfinished().find(|record| record.key == *key)
    }

    pub(super) fn find_mut(&mut self, key: &ProcedureKey) -> Option<&mut ProcedureRecord> {
        let mut records = self.records.iter_mut();
        records.find(|record| record.outcome.is_none() && record.key == *key)
    }

    /// Returns whether an operator has paused the procedure.
    #[must_use]
    pub fn is_paused(&self, kind: ProcedureKind, request: &RequestId) -> bool {
        self.unfinished()
            .any(|record| record.paused && record.key.kind == kind && record.key.request == request.0)
    }

    /// Returns the record of the password rotation in progress.
    #[must_use]
    pub fn rotation_record(&self) -> Option<&ProcedureRecord> {
        self.find(&ProcedureKey::new(
            ProcedureKind::PasswordRotation,
            self.rotation.as_ref()?,
        ))
    }
}
