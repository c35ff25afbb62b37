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
        let (data, _) = main_data(record).filter(|_| record_type(record) == Some(RUNNING_XACTS))?;
        let ([count, _, overflow, next, oldest, _], xids) = data.as_chunks().0.split_first_chunk()?;
        let xids = xids.get(..usize::try_from(u32::from_le_bytes(*count)).ok()?);
        Some(Snapshot {
            running: xids.map(|xids| xids.iter().copied().map(u32::from_le_bytes).collect()),
            has_overflowed: overflow[0] != 0,
            next_xid: u32::from_le_bytes(*next),
            oldest_xid: u32::from_le_bytes(*oldest),
        })
    }
}

#[cfg(test)]
pub(crate) fn snapshot_record(running: u32, has_overflowed: bool, next_xid: u32) -> Vec<u8> {
    let words = [1, 0, has_overflowed.into(), next_xid, running, 0, running];
    let data = words.map(u32::to_le_bytes);
    crate::wal::wal_records::tests::record(RUNNING_XACTS.0, RUNNING_XACTS.1, data.as_flattened())
}
