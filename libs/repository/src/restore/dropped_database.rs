//! Detects a recovery target that would leave a database half dropped.
//!
//! `DROP DATABASE` is not transactional: it marks the database invalid and removes its files before it commits. So a
//! target shortly before that commit, such as the statement's time in the server log, restores a database that cannot be
//! used.

use crate::backup::backup_metadata::BackupMetadata;
use crate::restore::restore_plan::PlanError;
use crate::restore::stop_search::History;
use crate::wal::transaction_records::commit_time;
use crate::wal::wal_records::{record_type, xid};
use pg_formats::Lsn;

/// `RM_HEAP_ID` and `XLOG_HEAP_INPLACE`.
const HEAP_INPLACE: (u8, u8) = (10, 0x70);
const RM_DBASE_ID: u8 = 4;
/// The tablespace `pg_global` and the database 0, as they appear in a block reference to a shared catalog.
const SHARED_CATALOG: [u8; 8] = [0x80, 6, 0, 0, 0, 0, 0, 0];
/// A record's first block reference ends within this many bytes.
const BLOCK_REFERENCE_END: usize = 48;
/// The most WAL to read, from the segment before the target's.
const MAX_SEARCH_BYTES: u64 = 512 << 20;

/// Checks that a recovery of `backup` up to `last_record` does not replay the beginning of a `DROP DATABASE` without its
/// commit. Unreadable WAL is left to the recovery to report. The error names the latest LSN that keeps the database.
pub(crate) async fn check_unfinished_drop(
    history: &History<'_, '_>,
    backup: &BackupMetadata,
    last_record: Lsn,
) -> Result<(), PlanError> {
    let segment_bytes = history.segment_bytes();
    let from = Lsn(last_record.0.saturating_sub(segment_bytes)).max(backup.start);
    let limit = usize::try_from(MAX_SEARCH_BYTES / segment_bytes).unwrap_or(usize::MAX);
    let first = history.index_of(from);
    let mut search = DropSearch::new(last_record, backup.server_version);
    let visit = |at: Lsn, record: &[u8]| (at >= backup.start).then(|| search.visit(at, record))?;
    let found = history
        .scan(first..first.saturating_add(limit.max(2)), visit)
        .await;
    found.ok().flatten().unwrap_or(Ok(()))
}

struct DropSearch {
    last_record: Lsn,
    /// The record type `XLOG_DBASE_DROP`.
    drop_type: u8,
    previous: Option<Lsn>,
    /// The record before the last in-place update of a shared catalog that recovery replays. Such an update marks a
    /// database invalid. Vacuum writes them too.
    before_update: Option<Lsn>,
    /// The transaction that has removed a database's files, and the record before its first effect.
    dropping: Option<(u32, Lsn)>,
    has_stopped: bool,
}

impl DropSearch {
    fn new(last_record: Lsn, server_version: u32) -> DropSearch {
        DropSearch {
            last_record,
            drop_type: if server_version >= 150_000 { 0x20 } else { 0x10 },
            previous: None,
            before_update: None,
            dropping: None,
            has_stopped: false,
        }
    }

    /// Examines the next record. Returns the result of the search once it is known.
    fn visit(&mut self, at: Lsn, record: &[u8]) -> Option<Result<(), PlanError>> {
        let (previous, kind, xid) = (self.previous.replace(at), record_type(record)?, xid(record)?);
        self.has_stopped = at > self.last_record;
        let head = &record[..record.len().min(BLOCK_REFERENCE_END)];
        if kind == HEAP_INPLACE && head.windows(8).any(|bytes| bytes == SHARED_CATALOG) {
            self.before_update = previous.filter(|_| !self.has_stopped);
        // ALTER DATABASE SET TABLESPACE writes this record after its commit, without a transaction ID.
        } else if kind == (RM_DBASE_ID, self.drop_type) && xid != 0 {
            let before = self
                .before_update
                .take()
                .or(previous.filter(|_| !self.has_stopped));
            self.dropping = before.map(|before| (xid, before));
        } else if commit_time(record).is_some() {
            self.dropping
                .take_if(|(dropper, _)| *dropper == xid && !self.has_stopped);
        }
        let is_decided = self.has_stopped && (self.dropping.is_some() || self.before_update.is_none());
        let error = |(_, before)| Err(PlanError::WithinDropDatabase { before });
        is_decided.then(|| self.dropping.map_or(Ok(()), error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::wal_records::tests::record;

    /// Searches records at the LSNs 1, 2, 3 and so on: `.` is unrelated, `i` invalidates, `d` drops, `m` removes the
    /// files of a moved database, `C` is the drop's commit, and `c` another one.
    fn search(records: &str, last_record: u64) -> Option<u64> {
        let mut search = DropSearch::new(Lsn(last_record), 160_000);
        let found = records.chars().zip(1_i64..).find_map(|(kind, at)| {
            let mut bytes = match kind {
                'i' => record(10, 0x70, &SHARED_CATALOG),
                'd' | 'm' => record(RM_DBASE_ID, 0x20, &[]),
                'c' | 'C' => record(1, 0, &at.to_le_bytes()),
                _ => record(10, 0, &[]),
            };
            bytes[4] = u8::from(matches!(kind, 'd' | 'C'));
            search.visit(Lsn(at.unsigned_abs()), &bytes)
        });
        match found? {
            Err(PlanError::WithinDropDatabase { before }) => Some(before.0),
            _ => None,
        }
    }

    #[test]
    fn only_a_drop_that_is_replayed_without_its_commit_is_found() {
        assert_eq!(search("c.i.dC", 5), Some(2));
        assert_eq!(search("c.i.dC", 3), Some(2), "an LSN before the removal");
        assert_eq!(search("c.i.dC", 2), None, "the suggested target");
        assert_eq!(
            search("c.icdC", 3),
            Some(2),
            "another commit precedes the removal"
        );
        assert_eq!(search("c.dC", 3), Some(2), "older servers do not invalidate");
        assert_eq!(search("cci.dC", 1), None, "recovery stops before the drop");
        assert_eq!(search("c.idCc", 5), None, "the drop has committed");
        assert_eq!(search("cic.idC", 2), None, "vacuum wrote the first update");
        assert_eq!(search("c.mc", 3), None);
    }
}
