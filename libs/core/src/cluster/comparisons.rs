//! The replicated results of comparing restored backups and standbys with the primary.
//!
//! A comparison has a time budget, so it continues where the previous one ended. A *rotation* is the series of
//! comparisons that together read every table once.

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, EventKind};
use crate::ids::NodeId;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};

/// The feature level from which comparisons are recorded, and `drill_compare_ms` can be changed.
pub const COMPARISON_LEVEL: u64 = 4;

/// The database role that reads the tables.
pub const COMPARE_ROLE: &str = "pgctl_compare";

/// A place in the order of a rotation. The default is its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TablePosition {
    /// The OID of the database.
    pub database: u32,
    /// The OID of the table or sequence; 0 for the whole database.
    pub table: u32,
    pub block: u32,
}

/// A table, sequence or index that was found to be wrong.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataDifference {
    pub at: TablePosition,
    /// The full backup that the restored backup is based on; `None` for a standby.
    pub chain: Option<String>,
    /// Names the object and its database.
    pub text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    pub began: WallTime,
    /// The number of objects that could not be compared. A database counts as one.
    pub not_compared: u64,
}

/// What is known about the backups, or about one standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonRecord {
    /// `None` for the backups.
    pub standby: Option<NodeId>,
    /// When the last comparison ended, and its result for operators.
    pub ended: WallTime,
    pub summary: String,
    /// The differences that no later comparison has shown to be repaired.
    pub differences: Vec<DataDifference>,
    /// Where the next comparison begins.
    pub next: TablePosition,
    /// The rotation in progress.
    pub rotation: Option<Rotation>,
    /// The last rotation that was completed without a difference.
    pub completed: Option<Rotation>,
}

impl ClusterState {
    /// Returns the records of the backups and of the current members, each with the name of its subject.
    pub fn comparisons(&self) -> impl Iterator<Item = (String, &ComparisonRecord)> {
        self.jobs.comparisons.iter().filter_map(|record| {
            let subject = match record.standby {
                Some(node) => format!("node {}", self.members.get(&node)?.name),
                None => "backups".to_owned(),
            };
            Some((subject, record))
        })
    }

    /// Returns the members whose data differed from the primary's at their last comparison.
    pub fn differing_nodes(&self) -> impl Iterator<Item = NodeId> {
        let differing = self
            .comparisons()
            .filter(|(_, record)| !record.differences.is_empty());
        differing.filter_map(|(_, record)| record.standby)
    }

    pub(super) fn record_comparison(&mut self, record: &ComparisonRecord) -> Outcome {
        if self.level < COMPARISON_LEVEL {
            return Err(conflict(
                "not-understood-by-all",
                "some agents do not support comparisons; upgrade the agents listed by \"pgctl status\"",
            ));
        }
        let members = &self.members;
        self.jobs.comparisons.retain(|old| {
            old.standby != record.standby && old.standby.is_none_or(|node| members.contains_key(&node))
        });
        self.jobs.comparisons.push(record.clone());
        self.jobs.comparisons.sort_by_key(|record| record.standby);
        let kind = if record.differences.is_empty() {
            EventKind::ComparisonEnded
        } else {
            EventKind::DataDiffers
        };
        self.record_event(record.ended, kind, record.summary.clone());
        Ok(Applied::Done)
    }
}
