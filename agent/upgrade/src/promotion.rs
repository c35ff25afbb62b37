//! A promotion in the history of the old or the new cluster of a major upgrade, with the facts that decide whether
//! logical replication between them survived it.
//!
//! A cluster records each promotion as an `EpochRecord`, whose `why` describes the cause.

use agent_core::cluster::{Cause, EpochRecord};
use agent_core::time::WallTime;
use proto::control as wire;

/// One entry of a cluster's history.
#[derive(Debug, Clone, Default)]
pub(super) struct Promotion {
    pub timeline: u32,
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
            at: record.granted_at,
            clean_switchover: matches!(record.cause, Cause::Switchover | Cause::Start)
                && EpochRecord::continues_clean_shutdown(&record.why, record.position.map(|it| it.lsn)),
            lossy: record.may_have_lost_bytes.is_some()
                || matches!(record.cause, Cause::Restore | Cause::Recovery),
        }
    }
}

impl From<&wire::EpochRecord> for Promotion {
    fn from(record: &wire::EpochRecord) -> Promotion {
        let cause = Cause::from_name(&record.cause);
        Promotion {
            timeline: record.timeline,
            at: WallTime(record.granted_at_unix_ms),
            clean_switchover: matches!(cause, Some(Cause::Switchover | Cause::Start))
                && EpochRecord::continues_clean_shutdown(
                    &record.why,
                    record.lsn.as_ref().and_then(|it| it.parse().ok()),
                ),
            lossy: record.may_have_lost_bytes.is_some()
                || matches!(cause, Some(Cause::Restore | Cause::Recovery)),
        }
    }
}
