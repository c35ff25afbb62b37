//! Finds the WAL segment at which the search for an unfinished `DROP DATABASE` must start.
//!
//! A drop can stall for any time, so this reads backward from the recovery target until every transaction that was
//! running there is known not to be a drop, or to have begun within the WAL that was read. Segments are identified by
//! their index in `History`, the list of archived segments in replay order.

use super::{RM_HEAP_ID, running_transactions};
use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::restore::stop_search::History;
use crate::wal::transaction_records::ended_transaction;
use crate::wal::wal_records::{changed_relation, record_type, xid};
use pg_formats::Lsn;
use std::collections::BTreeSet;

/// Reads backward from `last_record`. Returns the index of a segment before which no unfinished drop can have begun.
pub(super) async fn first_segment_to_search(
    history: &History<'_, '_>,
    backup: &BackupMetadata,
    last_record: Lsn,
) -> Result<usize, Error> {
    let oldest = history.index_of(backup.start);
    let mut first = history.index_of(last_record);
    let mut suspects = Suspects::default();
    while first > oldest && suspects.may_have_begun_earlier() {
        let visit = |at: Lsn, record: &[u8]| {
            if at <= last_record {
                suspects.visit(record, backup.server_version);
            }
            (at >= last_record).then_some(())
        };
        history.scan(first..first + 1, visit).await?;
        // A drop can also begin in the preceding segment, just before it gets its transaction ID.
        first -= 1;
    }
    Ok(first)
}

/// Tracks the transactions that may be dropping a database at the target, and began before the visited records. The
/// records may come in any order.
#[derive(Default)]
pub(super) struct Suspects {
    /// The transactions that every snapshot record (`XLOG_RUNNING_XACTS`) lists. `None` until there is such a record.
    always_running: Option<BTreeSet<u32>>,
    /// The transactions that are no unfinished drop: they have ended, or changed something other than a shared catalog.
    ruled_out: BTreeSet<u32>,
}

impl Suspects {
    pub(super) fn visit(&mut self, record: &[u8], server_version: u32) {
        if let Some(ended) = ended_transaction(record) {
            self.ruled_out.insert(ended);
        } else if changes_unshared_table(record, server_version) {
            self.ruled_out.extend(xid(record));
        }
        if let Some(running) = running_transactions(record) {
            let suspects = self
                .always_running
                .get_or_insert_with(|| running.iter().copied().collect());
            suspects.retain(|xid| running.contains(xid));
        }
    }

    /// Drops the suspects that are ruled out, and returns whether a drop may have begun before the visited records.
    pub(super) fn may_have_begun_earlier(&mut self) -> bool {
        if let Some(suspects) = &mut self.always_running {
            suspects.retain(|xid| !self.ruled_out.contains(xid));
            self.ruled_out.clear();
        }
        self.always_running
            .as_ref()
            .is_none_or(|suspects| !suspects.is_empty())
    }
}

/// Returns whether the record changes a table that is not a shared catalog. Shared catalogs have the database OID 0.
fn changes_unshared_table(record: &[u8], server_version: u32) -> bool {
    let is_heap_change = record_type(record).is_some_and(|(rmid, _)| rmid == RM_HEAP_ID);
    is_heap_change && changed_relation(record, server_version).is_some_and(|it| it.database != 0)
}
