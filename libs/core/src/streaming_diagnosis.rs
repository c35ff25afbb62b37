//! Diagnosis of a standby that has an upstream but does not stream from it.
//!
//! PostgreSQL reports the cause only in its log, in localized text. The agent therefore sends the upstream the same
//! requests as the WAL receiver does, so that decisions can rely on error codes instead of messages.
//!
//! Agents exchange these types in their status reports. The serialized names, including those in `serde(rename)` and
//! the tag `is`, are released and cannot change.

use pg_formats::{Lsn, Position, SystemId};
use serde::{Deserialize, Serialize};

/// The results of the diagnosis. A field is empty while its value is unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamingDiagnosis {
    /// The wait event of the startup process, which replays the WAL.
    #[serde(rename = "replay_waits", default)]
    pub replay_wait_event: Option<String>,
    /// Settings that are lower than on the primary. Replay is paused until the server restarts with higher values.
    #[serde(default)]
    pub too_low: Vec<String>,
    /// Set if the running server has a different minor version than the installed binaries.
    #[serde(default)]
    pub outdated: Option<OutdatedBinaries>,
    /// The upstream's response to a replication request.
    #[serde(default)]
    pub answer: Option<UpstreamAnswer>,
    /// The state of this server's replication slot on the upstream.
    #[serde(default)]
    pub slot: Option<UpstreamSlotState>,
    /// The replay progress of a server that does not accept connections yet.
    #[serde(default)]
    pub replays: Option<ReplayProgress>,
    /// The upstream's end of WAL, if its cluster has become a standby cluster, and it can stream or has diverged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub demoted_source_end: Option<Lsn>,
}

impl StreamingDiagnosis {
    /// Returns the LSN after which the upstream has discarded the standby's WAL, if it has.
    #[must_use]
    pub fn discarded_after(&self) -> Option<Lsn> {
        // An upstream that never had the timeline may be outdated. Between two standby clusters, nothing is decided.
        match self.answer {
            Some(UpstreamAnswer::Diverged { at }) if at > Lsn(0) && self.demoted_source_end.is_none() => {
                Some(at)
            }
            _ => None,
        }
    }
}

/// Returns whether a startup process with this wait event has replayed all WAL that it can find.
#[must_use]
pub fn waits_for_wal(wait_event: Option<&str>) -> bool {
    matches!(
        wait_event,
        Some("RecoveryWalStream" | "RecoveryRetrieveRetryInterval")
    )
}

/// The running and the installed version, in the format of `server_version_num`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutdatedBinaries {
    pub runs: u32,
    pub installed: u32,
}

/// Replay progress, taken from the title of the startup process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayProgress {
    /// The start of the segment being replayed.
    pub segment: Position,
    /// How long replay has stayed in that segment.
    #[serde(rename = "unmoved_ms")]
    pub stalled_ms: u64,
}

/// The upstream's response to a request for WAL starting at the standby's end of WAL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum UpstreamAnswer {
    /// No server responded at the upstream's address.
    Unreachable { why: String },
    /// The upstream rejected the replication connection.
    Refused { sqlstate: String, why: String },
    /// The upstream belongs to a different database cluster.
    #[serde(rename = "foreign")]
    OtherCluster { system_id: SystemId },
    /// The upstream has removed the requested WAL. `elsewhere` is whether another node or a repository can supply it.
    WalRemoved { file: String, elsewhere: Option<bool> },
    /// The upstream refused to stream from that position for another reason.
    #[serde(rename = "unwilling")]
    StreamingRefused { sqlstate: String, why: String },
    /// The upstream's history forks from the standby's timeline at `at`, before the standby's end of WAL. `at` is zero
    /// if the history does not include that timeline.
    #[serde(rename = "left")]
    Diverged { at: Lsn },
    /// The upstream is able to stream.
    Streams,
    /// A variant added by a newer agent.
    #[serde(other)]
    Other,
}

/// The state of a replication slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum UpstreamSlotState {
    /// The slot exists and is not in use.
    Free,
    Missing,
    /// A connection is using the slot.
    Active,
    /// The slot was invalidated because its WAL was removed.
    Lost,
    /// A variant added by a newer agent.
    #[serde(other)]
    Other,
}
