//! Finds the limits, such as `max_connections`, that a recovery needs. pgctl can restart its own servers with higher ones,
//! but a server that the user starts must have them from the beginning.

use crate::backup::backup_metadata::BackupMetadata;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::planner::read_archived;
use crate::restore::restore_plan::{PlanError, RecoveryTarget, RestorePlan};
use crate::restore::stop_search::History;
use crate::wal::inventory::Inventory;
use crate::wal::wal_records::{main_data, record_type};
use futures::FutureExt;
use pg_formats::Lsn;
use pg_formats::layout::LIMITS;
use std::collections::BTreeMap;

/// `RM_XLOG_ID` and `XLOG_PARAMETER_CHANGE`.
const PARAMETER_CHANGE: (u8, u8) = (0, 0x60);

/// Reads the WAL that `plan` replays, and returns the highest value that it sets for each limit. Calls `progress` with
/// the name of each segment.
///
/// # Errors
/// Fails if a segment cannot be read, so that the recovery would fail too.
pub async fn replay_limits(
    repository: &Repository,
    incarnation: &IncarnationKey,
    inventory: &Inventory,
    (plan, backup): (&RestorePlan, &BackupMetadata),
    progress: impl Fn(&str) + Sync,
) -> Result<BTreeMap<&'static str, u32>, PlanError> {
    let read = |segment| read_archived(repository, incarnation, segment).boxed();
    let history = History::new(&read, &progress, inventory, plan.timeline);
    let last = match (plan.stop, &plan.target) {
        (Some(stop), _) => stop.last_record,
        (None, RecoveryTarget::Immediate) => Lsn(backup.stop.0.saturating_sub(1)),
        (None, _) => Lsn(u64::MAX),
    };
    let mut highest = BTreeMap::new();
    let visit = |at: Lsn, record: &[u8]| {
        let is_change = (plan.start..=last).contains(&at) && record_type(record) == Some(PARAMETER_CHANGE);
        let (data, _) = main_data(record).filter(|_| is_change)?;
        for (name, value) in LIMITS.into_iter().zip(data.chunks_exact(4)) {
            let value = u32::from_le_bytes(*value.first_chunk()?);
            let known = highest.entry(name).or_insert(value);
            *known = value.max(*known);
        }
        None::<()>
    };
    let segments = history.index_of(plan.start)..history.index_of(last) + 1;
    let scanned = history.scan(segments, visit).await;
    scanned.map_err(|error| PlanError::UnreadableWal(error.to_string()))?;
    match history.first_unreadable() {
        Some(segment) => Err(PlanError::UnreadableWal(format!(
            "segment {segment} is damaged or missing"
        ))),
        None => Ok(highest),
    }
}
