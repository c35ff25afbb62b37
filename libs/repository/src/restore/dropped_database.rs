//! Detects a recovery target that would leave a database half dropped.
//!
//! `DROP DATABASE` is not transactional: it marks the database invalid and removes its files before it commits. So a
//! target shortly before that commit, such as the statement's time in the server log, restores a database that cannot
//! be used.
//!
//! A drop writes these WAL records, in this order:
//!
//! | Step | Record | `DropEvent` |
//! |---|---|---|
//! | 1 | An in-place update of `pg_database` marks the database invalid. Older servers omit it. | `CatalogUpdated` |
//! | 2 | The row is deleted, immediately afterward. | `RowDeleted` |
//! | 3 | After a checkpoint, the files are removed. | `FilesRemoved` |
//! | 4 | The transaction commits. | `TransactionEnded` |
//!
//! The submodule `search_start` finds how early an unfinished drop can have begun. `DropSearch` reads forward from
//! there. It continues after the target, because only step 3 proves that the earlier records belong to a drop.
//!
//! The *safe target* of a drop is the LSN of the record before the drop's first effect.

mod search_start;

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::restore::plan_error::PlanError;
use crate::restore::stop_search::History;
use crate::wal::snapshot_records::Snapshot;
use crate::wal::transaction_records::ended_transaction;
use crate::wal::wal_records::{Relation, changed_relation, record_type, xid};
use pg_formats::Lsn;
use search_start::first_segment_to_search;
use std::collections::BTreeMap;

/// A WAL record's resource manager ID, and its type within that resource manager.
type RecordKind = (u8, u8);

const RM_HEAP_ID: u8 = 10;
/// `XLOG_HEAP_DELETE` and `XLOG_HEAP_INPLACE`.
const HEAP_DELETE: RecordKind = (RM_HEAP_ID, 0x10);
const HEAP_INPLACE: RecordKind = (RM_HEAP_ID, 0x70);
const RM_DBASE_ID: u8 = 4;

/// Checks that a recovery of `backup` up to `last_record` does not replay the beginning of a `DROP DATABASE` without
/// its commit. A damaged segment is left to the recovery to report. The error names the latest LSN that keeps the
/// database.
pub(crate) async fn check_unfinished_drop(
    history: &History<'_, '_>,
    backup: &BackupMetadata,
    last_record: Lsn,
) -> Result<(), PlanError> {
    let unreadable = |error: Error| PlanError::UnreadableWal(error.to_string());
    let first = first_segment_to_search(history, backup, last_record)
        .await
        .map_err(unreadable)?;
    let mut search = DropSearch::new(last_record, backup.server_version, history.segment_bytes());
    let visit = |at: Lsn, record: &[u8]| {
        if at < backup.start {
            return None;
        }
        search.visit(at, record)
    };
    match history.scan(first..usize::MAX, visit).await.map_err(unreadable)? {
        Some(result) => result,
        // The archive ends without showing an unfinished drop.
        None => Ok(()),
    }
}

/// Returns the resource manager ID and record type of `XLOG_DBASE_DROP`.
fn dbase_drop(server_version: u32) -> RecordKind {
    let info = if server_version >= 150_000 { 0x20 } else { 0x10 };
    (RM_DBASE_ID, info)
}

/// Returns the running transactions, if the record is a snapshot that lists them.
fn running_transactions(record: &[u8]) -> Option<Vec<u32>> {
    Snapshot::parse(record)?.running
}

/// A WAL record that concerns a drop. The module comment lists the steps.
enum DropEvent {
    /// Step 1: an in-place update of this shared catalog.
    CatalogUpdated(Relation),
    /// Step 2: a deletion from the catalog that was updated last.
    RowDeleted,
    /// Step 3: the removal of a database's files.
    FilesRemoved,
    /// Step 4: the commit or abort of this transaction.
    TransactionEnded(u32),
    /// A list of all running transactions.
    Snapshot { running: Vec<u32> },
}

/// Follows drops through the WAL.
struct DropSearch {
    /// The last record that recovery replays.
    last_record: Lsn,
    server_version: u32,
    /// One segment after the target. An in-place update before the target is no drop if no deletion has followed by
    /// then.
    deletion_due: Lsn,
    /// The position of the record that was visited last.
    previous: Option<Lsn>,
    /// Vacuum writes in-place updates too, so this is only a candidate for step 1.
    last_update: Option<CatalogUpdate>,
    /// The safe target of each open transaction that has reached step 2, by transaction ID.
    row_deleted: BTreeMap<u32, Lsn>,
    /// The safe target of each open transaction that has reached step 3, by transaction ID.
    files_removed: BTreeMap<u32, Lsn>,
}

/// An in-place update of a shared catalog.
#[derive(Clone, Copy)]
struct CatalogUpdate {
    /// In a drop, this is `pg_database`.
    catalog: Relation,
    /// `None` if the update is harmless: recovery does not replay it, or no deletion has followed in time.
    safe_target: Option<Lsn>,
}

impl DropSearch {
    fn new(last_record: Lsn, server_version: u32, segment_bytes: u64) -> DropSearch {
        DropSearch {
            last_record,
            server_version,
            deletion_due: Lsn(last_record.0.saturating_add(segment_bytes)),
            previous: None,
            last_update: None,
            row_deleted: BTreeMap::new(),
            files_removed: BTreeMap::new(),
        }
    }

    /// Examines the next record. Returns the result of the search once it is known.
    fn visit(&mut self, at: Lsn, record: &[u8]) -> Option<Result<(), PlanError>> {
        self.track_drops(at, record_type(record)?, xid(record)?, record);
        if at <= self.last_record {
            return None;
        }
        if let Some(&before) = self.files_removed.values().min() {
            return Some(Err(PlanError::WithinDropDatabase { before }));
        }
        if at > self.deletion_due
            && let Some(update) = &mut self.last_update
        {
            update.safe_target = None;
        }
        let may_still_find_drop = !self.row_deleted.is_empty() || self.safe_target_of_update().is_some();
        (!may_still_find_drop).then_some(Ok(()))
    }

    fn safe_target_of_update(&self) -> Option<Lsn> {
        self.last_update?.safe_target
    }

    /// Advances the state of the drops by the record at `at`, which the transaction `xid` wrote.
    fn track_drops(&mut self, at: Lsn, kind: RecordKind, xid: u32, record: &[u8]) {
        let is_replayed = at <= self.last_record;
        let previous = self.previous.replace(at);
        // The target that would avoid this record. `None` if recovery stops before the record anyway.
        let stop_before_record = if is_replayed { previous } else { None };
        match self.classify(kind, xid, record) {
            Some(DropEvent::CatalogUpdated(catalog)) => {
                self.last_update = Some(CatalogUpdate {
                    catalog,
                    safe_target: stop_before_record,
                });
            }
            Some(DropEvent::RowDeleted) => {
                if let Some(safe_target) = self.safe_target_of_update() {
                    self.row_deleted.insert(xid, safe_target);
                }
            }
            Some(DropEvent::FilesRemoved) => {
                if let Some(safe_target) = self.row_deleted.remove(&xid).or(stop_before_record) {
                    self.files_removed.insert(xid, safe_target);
                }
            }
            // A crash ends a transaction without a record.
            Some(DropEvent::Snapshot { running }) => self.row_deleted.retain(|xid, _| running.contains(xid)),
            Some(DropEvent::TransactionEnded(ended)) => {
                self.row_deleted.remove(&ended);
                // An end that recovery does not replay leaves the drop unfinished.
                if is_replayed {
                    self.files_removed.remove(&ended);
                }
            }
            None => {}
        }
    }

    /// Returns what the record means for a drop, if anything.
    fn classify(&self, kind: RecordKind, xid: u32, record: &[u8]) -> Option<DropEvent> {
        let shared_catalog = changed_relation(record, self.server_version).filter(|it| it.database == 0);
        if kind == HEAP_INPLACE
            && let Some(catalog) = shared_catalog
        {
            return Some(DropEvent::CatalogUpdated(catalog));
        }
        let updated_catalog = self.last_update.map(|update| update.catalog);
        if kind == HEAP_DELETE && shared_catalog == updated_catalog {
            return Some(DropEvent::RowDeleted);
        }
        // ALTER DATABASE SET TABLESPACE also removes files, but after its commit and without a transaction ID.
        if kind == dbase_drop(self.server_version) && xid != 0 {
            return Some(DropEvent::FilesRemoved);
        }
        if let Some(running) = running_transactions(record) {
            return Some(DropEvent::Snapshot { running });
        }
        ended_transaction(record).map(DropEvent::TransactionEnded)
    }
}

#[cfg(test)]
mod tests {
    use super::search_start::Suspects;
    use super::*;
    use crate::wal::snapshot_records::snapshot_record;
    use crate::wal::wal_records::tests::record;

    fn of_transaction(mut record: Vec<u8>, xid: u8) -> Vec<u8> {
        record[4] = xid;
        record
    }

    fn change((rmid, info): RecordKind, database: u32, file_number: u32) -> Vec<u8> {
        let block = [0, 1664, database, file_number].map(u32::to_le_bytes);
        [&record(rmid, info, &[])[..24], block.as_flattened()].concat()
    }

    /// Searches records at the LSNs 1, 2, 3 and so on: `.` is unrelated, `i` updates in place, `x` deletes there and
    /// `o` elsewhere, `d` drops, `m` removes the files of a moved database, `C` is the drop's commit, and `c` another
    /// one.
    fn search(records: &str, last_record: u64) -> Option<u64> {
        let mut search = DropSearch::new(Lsn(last_record), 160_000, 2);
        let found = records.chars().zip(1_i64..).find_map(|(kind, at)| {
            let bytes = match kind {
                'i' => change(HEAP_INPLACE, 0, 1262),
                'x' => change(HEAP_DELETE, 0, 1262),
                'o' => change(HEAP_DELETE, 0, 1214),
                'd' | 'm' => record(RM_DBASE_ID, 0x20, &[]),
                'c' | 'C' => record(1, 0, &at.to_le_bytes()),
                _ => record(10, 0, &[]),
            };
            let xid = u8::from(matches!(kind, 'x' | 'o' | 'd' | 'C'));
            search.visit(Lsn(at.unsigned_abs()), &of_transaction(bytes, xid))
        });
        match found? {
            Err(PlanError::WithinDropDatabase { before }) => Some(before.0),
            _ => None,
        }
    }

    #[test]
    fn only_a_drop_that_is_replayed_without_its_commit_is_found() {
        assert_eq!(search("c.ixdC", 5), Some(2));
        assert_eq!(search("c.ixdC", 3), Some(2), "an LSN before the deletion");
        assert_eq!(search("c.ixdC", 2), None, "the suggested target");
        assert_eq!(search("c.ix.c.c.c.dC", 6), Some(2), "a long checkpoint");
        assert_eq!(search("c.ix.i.i.dC", 7), Some(2), "vacuum runs meanwhile");
        assert_eq!(search("c.xdC", 4), Some(3), "older servers do not invalidate");
        assert_eq!(search("ccixdC", 1), None, "recovery stops before the drop");
        assert_eq!(search("c.ixdCc", 6), None, "the drop has committed");
        assert_eq!(search("cicoixdC", 4), None, "vacuum wrote the first update");
        assert_eq!(search("c.mc", 3), None);
    }

    #[test]
    fn the_search_goes_back_only_for_a_transaction_that_may_be_a_drop() {
        let goes_back = |records: &[Vec<u8>]| {
            let mut suspects = Suspects::default();
            for record in records.iter().chain([&snapshot_record(7, false, 9)]) {
                suspects.visit(record, 160_000);
            }
            suspects.may_have_begun_earlier()
        };
        let checkpoints = |count| vec![record(0, 0x10, &[]); count];
        assert!(goes_back(&[of_transaction(change(HEAP_DELETE, 0, 1214), 7)]));
        assert!(goes_back(&checkpoints(40)), "a drop can stall for any time");
        assert!(!goes_back(&[of_transaction(change(HEAP_DELETE, 5, 20_000), 7)]));
        assert!(!goes_back(&[of_transaction(record(1, 0, &[0; 8]), 7)]));
        assert!(!goes_back(&[snapshot_record(6, false, 7)]));
    }
}
