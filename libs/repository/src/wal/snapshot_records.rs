//! Decodes PostgreSQL's `xl_running_xacts`, which an active server writes at each checkpoint and every 15 seconds.

use crate::wal::wal_records::{main_data, record_type};

/// `RM_STANDBY_ID` and `XLOG_RUNNING_XACTS`.
const RUNNING_XACTS: (u8, u8) = (8, 0x10);

/// The transactions that were open at one position.
pub(crate) struct Snapshot {
    /// The top-level transactions, unless they are too many to have been read.
    pub running: Option<Vec<u32>>,
    /// Whether one of them has more subtransactions than the record can list.
    pub has_overflowed: bool,
    pub next_xid: u32,
    pub oldest_xid: u32,
}

impl Snapshot {
    pub(crate) fn parse(record: &[u8]) -> Option<Snapshot> {
        if record_type(record) != Some(RUNNING_XACTS) {
            return None;
        }
        let (data, _) = main_data(record)?;
        // The data is a header of six 32-bit fields, followed by the transaction IDs.
        let (fields, _) = data.as_chunks::<4>();
        let (header, xids) = fields.split_first_chunk::<6>()?;
        let [count, _subxact_count, overflow, next, oldest, _latest_completed] = header;
        let count = usize::try_from(u32::from_le_bytes(*count)).ok()?;
        // `record` may hold only the beginning of a long record.
        let top_level_xids = xids.get(..count);
        Some(Snapshot {
            running: top_level_xids.map(|xids| xids.iter().copied().map(u32::from_le_bytes).collect()),
            // This field is a C `bool`, followed by padding.
            has_overflowed: overflow[0] != 0,
            next_xid: u32::from_le_bytes(*next),
            oldest_xid: u32::from_le_bytes(*oldest),
        })
    }
}

/// Builds a record with the single running transaction `running`.
#[cfg(test)]
pub(crate) fn snapshot_record(running: u32, has_overflowed: bool, next_xid: u32) -> Vec<u8> {
    let words = [1, 0, has_overflowed.into(), next_xid, running, 0, running];
    let data = words.map(u32::to_le_bytes);
    crate::wal::wal_records::tests::record(RUNNING_XACTS.0, RUNNING_XACTS.1, data.as_flattened())
}
