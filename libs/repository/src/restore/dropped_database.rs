//! Detects a recovery target that would leave a database half dropped.
//!
//! `DROP DATABASE` is not transactional: it marks the database invalid and removes its files before it commits. So a
//! target shortly before that commit, such as the statement's time in the server log, restores a database that cannot be
//! used.

use crate::backup::backup_metadata::BackupMetadata;
use crate::restore::restore_plan::PlanError;
use crate::restore::stop_search::History;
use crate::wal::snapshot_records::Snapshot;
use crate::wal::transaction_records::ended_transaction;
use crate::wal::wal_records::{changed_database, record_type, xid};
use pg_formats::Lsn;
use std::collections::{BTreeMap, BTreeSet};

/// `RM_HEAP_ID` with `XLOG_HEAP_DELETE` and `XLOG_HEAP_INPLACE`.
const HEAP_DELETE: (u8, u8) = (10, 0x10);
const HEAP_INPLACE: (u8, u8) = (10, 0x70);
const RM_DBASE_ID: u8 = 4;

/// Checks that a recovery of `backup` up to `last_record` does not replay the beginning of a `DROP DATABASE` without its
/// commit. Unreadable WAL is left to the recovery to report. The error names the latest LSN that keeps the database.
pub(crate) async fn check_unfinished_drop(
    history: &History<'_, '_>,
    backup: &BackupMetadata,
    last_record: Lsn,
) -> Result<(), PlanError> {
    let oldest = history.index_of(backup.start);
    let mut first = history.index_of(last_record);
    let mut open = OpenTransactions::default();
    while first > oldest && !open.began_in_range() {
        let visit = |at: Lsn, record: &[u8]| (at > last_record).then_some(()).or_else(|| open.visit(record));
        drop(history.scan(first..first + 1, visit).await);
        // A drop can also begin in the preceding segment, just before it gets its transaction ID.
        first -= 1;
    }
    let mut search = DropSearch::new(last_record, backup.server_version, history.segment_bytes());
    let visit = |at: Lsn, record: &[u8]| (at >= backup.start).then(|| search.visit(at, record))?;
    let found = history.scan(first..usize::MAX, visit).await;
    found.ok().flatten().unwrap_or(Ok(()))
}

/// Tells how far back the transactions that are open at the target can have begun. Records may be visited in any order.
#[derive(Default)]
struct OpenTransactions {
    snapshots: Vec<Vec<u32>>,
    ended: BTreeSet<u32>,
}

impl OpenTransactions {
    fn visit(&mut self, record: &[u8]) -> Option<()> {
        self.ended.extend(ended_transaction(record));
        self.snapshots
            .extend(Snapshot::parse(record).and_then(|it| it.running));
        None
    }

    fn began_in_range(&self) -> bool {
        let has_ended = |running: &Vec<u32>| running.iter().all(|xid| self.ended.contains(xid));
        self.snapshots.iter().any(has_ended)
    }
}

/// A drop marks the database's row in place, deletes it at once, waits for a checkpoint, and then removes the files.
struct DropSearch {
    last_record: Lsn,
    server_version: u32,
    /// The position by which an update before the target has been followed by its deletion, if at all.
    deletion_due: Lsn,
    previous: Option<Lsn>,
    /// The record before the last in-place update of a shared catalog, if recovery replays that. Vacuum writes them too.
    before_update: Option<Lsn>,
    /// The open transactions that have deleted from a shared catalog after such an update, each with `before_update`.
    deleting: BTreeMap<u32, Lsn>,
    /// The open transactions that have removed a database's files, each with the record before its first effect.
    dropping: BTreeMap<u32, Lsn>,
}

impl DropSearch {
    fn new(last_record: Lsn, server_version: u32, segment_bytes: u64) -> DropSearch {
        DropSearch {
            last_record,
            server_version,
            deletion_due: Lsn(last_record.0.saturating_add(segment_bytes)),
            previous: None,
            before_update: None,
            deleting: BTreeMap::new(),
            dropping: BTreeMap::new(),
        }
    }

    /// Examines the next record. Returns the result of the search once it is known.
    fn visit(&mut self, at: Lsn, record: &[u8]) -> Option<Result<(), PlanError>> {
        let (kind, xid) = (record_type(record)?, xid(record)?);
        let has_stopped = at > self.last_record;
        let before = self.previous.replace(at).filter(|_| !has_stopped);
        let is_shared = || changed_database(record, self.server_version) == Some(0);
        // `XLOG_DBASE_DROP`. ALTER DATABASE SET TABLESPACE writes it after its commit, without a transaction ID.
        let removal = (
            RM_DBASE_ID,
            if self.server_version >= 150_000 {
                0x20
            } else {
                0x10
            },
        );
        if kind == HEAP_INPLACE && is_shared() {
            self.before_update = before;
        } else if kind == HEAP_DELETE && is_shared() {
            self.deleting.remove(&xid);
            self.deleting.extend(self.before_update.map(|it| (xid, it)));
        } else if kind == removal && xid != 0 {
            let first_effect = self.deleting.remove(&xid).or(before);
            self.dropping.extend(first_effect.map(|it| (xid, it)));
        } else if let Some(ended) = ended_transaction(record) {
            self.deleting.remove(&ended);
            if !has_stopped {
                self.dropping.remove(&ended);
            }
        }
        if !has_stopped {
            return None;
        }
        if let Some(&before) = self.dropping.values().min() {
            return Some(Err(PlanError::WithinDropDatabase { before }));
        }
        self.before_update.take_if(|_| at > self.deletion_due);
        (self.deleting.is_empty() && self.before_update.is_none()).then_some(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::snapshot_records::snapshot_record;
    use crate::wal::wal_records::tests::record;

    fn of_transaction(mut record: Vec<u8>, xid: u8) -> Vec<u8> {
        record[4] = xid;
        record
    }

    /// Searches records at the LSNs 1, 2, 3 and so on: `.` is unrelated, `i` updates in place, `x` deletes, `d` drops, `m`
    /// removes the files of a moved database, `C` is the drop's commit, and `c` another one.
    fn search(records: &str, last_record: u64) -> Option<u64> {
        let mut search = DropSearch::new(Lsn(last_record), 160_000, 2);
        let shared = |(rmid, info)| [&record(rmid, info, &[])[..24], &[0; 16]].concat();
        let found = records.chars().zip(1_i64..).find_map(|(kind, at)| {
            let bytes = match kind {
                'i' => shared(HEAP_INPLACE),
                'x' => shared(HEAP_DELETE),
                'd' | 'm' => record(RM_DBASE_ID, 0x20, &[]),
                'c' | 'C' => record(1, 0, &at.to_le_bytes()),
                _ => record(10, 0, &[]),
            };
            let xid = u8::from(matches!(kind, 'x' | 'd' | 'C'));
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
        assert_eq!(search("cicxixdC", 4), None, "vacuum wrote the first update");
        assert_eq!(search("c.mc", 3), None);
    }

    #[test]
    fn the_search_goes_back_until_a_snapshot_has_no_open_transaction() {
        let mut open = OpenTransactions::default();
        open.visit(&snapshot_record(7, false, 9));
        assert!(!open.began_in_range());
        open.visit(&of_transaction(record(1, 0, &[0; 8]), 7));
        assert!(open.began_in_range());
    }
}
