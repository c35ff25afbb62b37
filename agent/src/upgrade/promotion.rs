//! A promotion in the history of the old or the new cluster of a major upgrade, with the facts that decide whether
//! logical replication between them survived it.
//!
//! A cluster records each promotion as an `EpochRecord`, whose `holder` is the promoted node and whose `why` is a
//! description of the cause.

use agent_core::cluster::{Cause, EpochRecord};
use agent_core::time::WallTime;
use proto::control as wire;

/// One entry of a cluster's history.
#[derive(Debug, Clone, Default)]
pub(super) struct Promotion {
    pub timeline: u32,
    pub node: String,
    pub at: WallTime,
    /// The previous primary shut down cleanly, and this one has all its WAL.
    pub clean_switchover: bool,
    /// Even synchronous commits may be gone: a loss was accepted, or the cluster was restored.
    pub lossy: bool,
}

impl From<&EpochRecord> for Promotion {
    fn from(record: &EpochRecord) -> Promotion {
        Promotion {
            timeline: record.timeline.0,
            node: record.holder_name.clone(),
            at: record.granted_at,
            clean_switchover: record.cause == Cause::Switchover
                && record.why.contains(EpochRecord::CLEAN_SHUTDOWN_MARKER),
            lossy: record.may_have_lost_bytes.is_some() || record.cause == Cause::Restore,
        }
    }
}

impl From<&wire::EpochRecord> for Promotion {
    fn from(record: &wire::EpochRecord) -> Promotion {
        Promotion {
            timeline: record.timeline,
            node: record.holder.clone(),
            at: WallTime(record.granted_at_unix_ms),
            clean_switchover: record.cause == "switchover"
                && record.why.contains(EpochRecord::CLEAN_SHUTDOWN_MARKER),
            lossy: record.may_have_lost_bytes.is_some() || record.cause == "restore",
        }
    }
}
