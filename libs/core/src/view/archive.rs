//! What a node reports about WAL archiving and the repositories.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A node's archiving status. It affects backups and the choice among safe failover candidates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveReport {
    /// The number of files waiting to be archived.
    pub ready: u64,
    /// How long the oldest of those files has waited, in milliseconds.
    pub oldest_ready_ms: Option<u64>,
    /// The numbers of files archived, rejected or failed, and quarantined since the agent started.
    pub archived: u64,
    pub failed: u64,
    pub quarantined: u64,
    /// The error of the last attempt to archive a file, unless that attempt succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archiving_error: Option<String>,
    /// The error of the operator's command in `pgctl.archive_command`, unless its last run succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command_error: Option<String>,
    /// The number of segments discarded since the agent started because the queue was too long.
    #[serde(rename = "given_up", default)]
    pub discarded: u64,
    /// Damaged WAL segments, and backups with damaged pages, since the agent started.
    #[serde(default)]
    pub damaged: u64,
    /// The number of segments missing from a repository at the last check. Only the primary's node checks.
    pub missing_segments: Option<u64>,
    /// The IDs of the scheduled jobs that this node is running.
    #[serde(rename = "duties")]
    pub jobs: Vec<String>,
    /// The period that the backups can restore, as of the check that set `missing_segments`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recoverable: Option<Recoverable>,
    /// The time of that check. It remains after the node has stopped being the primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listed_at: Option<crate::time::WallTime>,
    /// As of that check: the damage that each node's newest backup has found in its data, by node name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub damaged_nodes: BTreeMap<String, String>,
    /// As of that check: what speaks against the newest backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreliable_backup: Option<String>,
    /// As of that check: the objects that are known to be damaged, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged_objects: Option<String>,
    /// As of that check: the backups whose metadata cannot be read, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable_backups: Option<String>,
    /// Whether that check found a gap. Unlike `missing_segments`, this outlasts a change of primary.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_gaps: bool,
    /// The age of that check when this report was sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listing_age_s: Option<u64>,
    /// Whether this node is the primary, and its last check has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub search_failed: bool,
    /// When `ready` was counted. Only the node itself uses this.
    #[serde(skip)]
    pub counted_at: Option<crate::time::WallTime>,
    /// Whether that count is overdue, so that any number of files may be waiting.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backlog_unknown: bool,
    /// The node does not have the current encryption key of a repository, so it cannot write to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_key: bool,
    /// The error of each repository that the node cannot open, or that is not the cluster's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repository_errors: Vec<String>,
    /// The cluster secret has changed, and a repository key has not, so the cluster record has no secrets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub withholds_secrets: bool,
    /// Why the primary's agent could not store the current cluster record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record_error: Option<String>,
}

impl ArchiveReport {
    /// Returns the report as it is sent at `now`.
    #[must_use]
    pub fn sent_at(&self, now: crate::time::WallTime) -> ArchiveReport {
        const OVERDUE_MS: u64 = 60_000;
        ArchiveReport {
            backlog_unknown: self
                .counted_at
                .is_some_and(|at| now.0.saturating_sub(at.0) > OVERDUE_MS),
            counted_at: None,
            listing_age_s: self.listed_at.map(|at| now.0.saturating_sub(at.0) / 1000),
            ..self.clone()
        }
    }
}

/// The latest period to which a backup can be recovered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recoverable {
    pub from: crate::time::WallTime,
    pub to: Option<crate::time::WallTime>,
    /// The end times of the latest backups in the period, oldest first.
    pub backups: Vec<crate::time::WallTime>,
}
