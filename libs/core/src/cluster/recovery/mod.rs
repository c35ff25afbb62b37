//! Recovery after the permanent loss of a majority.
//!
//! The *survivors* are the members whose agents respond. Each describes itself in a [`Survey`]. [`plan()`] chooses the
//! state and the data to continue with, and [`Plan::successor`] builds the first state of the new Raft group. An
//! ordinary grant then makes a primary. See section 15 of `docs/safety.md`.

mod notes;
mod plan;
mod refusal;
mod successor;

pub use plan::{Options, Plan, RepositoryWal, newest_state, plan};
pub use refusal::Refusal;

use super::{Cause, ClusterRecord, ClusterState};
use crate::ids::{DataId, Epoch, NodeId};
use crate::timeline_mark::TimelineMarks;
use pg_formats::{Position, TimelineId, TimelineSwitch};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What one survivor has.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Survey {
    /// The index of the last Raft entry in `state`.
    pub applied: u64,
    pub state: ClusterState,
    pub pledge: Epoch,
    /// Whether a Raft leader or a lease shows that a majority was running a moment ago.
    pub sees_majority: bool,
    /// The end of the WAL on this node, or the reason why the node has no usable data.
    pub position: Result<Position, String>,
    /// The end of each ancestor of that position's timeline, oldest first.
    pub forks: Vec<TimelineSwitch>,
    /// The marks in this node's history files.
    #[serde(default)]
    pub marks: TimelineMarks,
    /// Whether the server was writable without a grant.
    pub diverged: bool,
    pub data: Option<DataId>,
    /// The highest timeline number on this node, granted or not.
    pub newest_timeline: Option<TimelineId>,
    /// The last position that the lease holder has reported to this agent.
    pub primary_position: Option<Position>,
    /// The content of each repository, or the reason why this node cannot read it.
    pub repositories: BTreeMap<String, Result<RepositorySurvey, String>>,
}

/// What one repository has, relative to a survivor's data.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RepositorySurvey {
    pub timelines: Vec<TimelineId>,
    /// The marks in the archived history files.
    #[serde(default)]
    pub marks: TimelineMarks,
    /// The end of the archived WAL of the newest granted timeline and its ancestors.
    pub end: Option<Position>,
    /// How far archived WAL continues the survivor's own without a gap; `None` if it does not.
    pub reachable: Option<Position>,
    /// When the latest segment was archived, in Unix milliseconds.
    pub archived_ms: Option<i64>,
    pub record: Option<ClusterRecord>,
}

pub type Surveys = BTreeMap<NodeId, Survey>;

impl Survey {
    /// Returns the end of this node's WAL on each of its timelines, oldest first.
    fn ends(&self) -> impl Iterator<Item = Position> {
        let forks = self.forks.iter().map(|fork| Position {
            timeline: fork.timeline,
            lsn: fork.end,
        });
        forks.chain(self.position.as_ref().ok().copied())
    }

    fn readable_repositories(&self) -> impl Iterator<Item = (&String, &RepositorySurvey)> {
        let all = self.repositories.iter();
        all.filter_map(|(name, survey)| Some((name, survey.as_ref().ok()?)))
    }
}

impl ClusterState {
    /// Returns whether a recovery is waiting for its first grant.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.holder.is_some() && self.history.back().is_some_and(|it| it.cause == Cause::Recovery)
    }

    /// Returns whether a recovery is waiting for `node` to replay its WAL.
    #[must_use]
    pub fn recovers_from(&self, node: NodeId) -> bool {
        self.is_recovering() && self.manual_failover.as_ref().is_some_and(|it| it.to == node)
    }
}
