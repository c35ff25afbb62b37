//! Checks that a recovery can pause at its target.
//!
//! PostgreSQL pauses only a server that accepts queries, and otherwise promotes it. Queries need a complete snapshot of
//! the running transactions. The snapshots in the WAL are incomplete (overflowed) while a transaction with more than 64
//! subtransactions is open.

use crate::backup::backup_metadata::BackupMetadata;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::plan_error::PlanError;
use crate::restore::planner::read_archived;
use crate::restore::restore_plan::RestorePlan;
use crate::restore::stop_search::History;
use crate::wal::inventory::Inventory;
use crate::wal::snapshot_records::Snapshot;
use crate::wal::wal_records::record_type;
use futures::FutureExt;
use pg_formats::Lsn;

/// `RM_XLOG_ID` and `XLOG_CHECKPOINT_SHUTDOWN`.
const SHUTDOWN_CHECKPOINT: (u8, u8) = (0, 0);

/// Reads the WAL of `plan` until the server would accept queries. That is usually within the first segment.
///
/// # Errors
/// Fails if that is not before the target.
pub async fn check_pause(
    repository: &Repository,
    incarnation: &IncarnationKey,
    inventory: &Inventory,
    (plan, backup): (&RestorePlan, &BackupMetadata),
) -> Result<(), PlanError> {
    let read = |segment| read_archived(repository, incarnation, segment).boxed();
    let history = History::new(&read, &|_| (), inventory, plan.timeline);
    let replayed = plan.start..=plan.last_replayed(backup);
    let mut standby = Standby::default();
    let visit = |at: Lsn, record: &[u8]| {
        (replayed.contains(&at) && standby.accepts_queries_after(record)).then_some(())
    };
    let segments = history.index_of(*replayed.start())..history.index_of(*replayed.end()) + 1;
    let scanned = history.scan(segments, visit).await;
    let accepts_queries = scanned
        .map_err(|error| PlanError::UnreadableWal(error.to_string()))?
        .is_some();
    let saw_incomplete_snapshot = standby.awaits_xids_before.is_some();
    if saw_incomplete_snapshot && !accepts_queries {
        return Err(PlanError::CannotPause(backup.id.clone()));
    }
    Ok(())
}

/// Simulates when a recovering server starts to accept queries. Follows PostgreSQL's `ProcArrayApplyRecoveryInfo`.
#[derive(Default)]
struct Standby {
    /// The next transaction ID in the first snapshot, if that was incomplete. Once all earlier transactions have ended,
    /// the server accepts queries even without a complete snapshot.
    awaits_xids_before: Option<u32>,
}

impl Standby {
    /// Processes the next record. Returns whether the server accepts queries after replaying it.
    fn accepts_queries_after(&mut self, record: &[u8]) -> bool {
        let Some(snapshot) = Snapshot::parse(record) else {
            return record_type(record) == Some(SHUTDOWN_CHECKPOINT);
        };
        // Transaction IDs wrap around, so they are compared by their difference.
        let have_ended = |next: u32| snapshot.oldest_xid.wrapping_sub(next).cast_signed() >= 0;
        if !snapshot.has_overflowed || self.awaits_xids_before.is_some_and(have_ended) {
            return true;
        }
        self.awaits_xids_before.get_or_insert(snapshot.next_xid);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::snapshot_records::snapshot_record;

    #[test]
    fn an_incomplete_snapshot_lasts_until_its_transactions_have_ended() {
        let opens_at = |snapshots: &[(u32, bool, u32)]| {
            let mut standby = Standby::default();
            let mut records = snapshots.iter().map(|it| snapshot_record(it.0, it.1, it.2));
            records.position(|record| standby.accepts_queries_after(&record))
        };
        assert_eq!(opens_at(&[(7, false, 90)]), Some(0));
        assert_eq!(opens_at(&[(7, true, 90), (89, true, 200)]), None);
        assert_eq!(opens_at(&[(7, true, 90), (89, false, 200)]), Some(1));
        assert_eq!(
            opens_at(&[(7, true, 90), (89, true, 200), (90, true, 300)]),
            Some(2)
        );
        assert_eq!(
            opens_at(&[(u32::MAX - 9, true, u32::MAX), (5, true, 90)]),
            Some(1)
        );
    }
}
