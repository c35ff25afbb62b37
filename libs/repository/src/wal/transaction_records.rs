//! Decodes the WAL records that end a transaction: PostgreSQL's `xl_xact_commit` and `xl_xact_abort`.

use crate::wal::wal_records::{main_data, record_type, xid};

/// The resource manager of transactions. Its record types, which follow, share their byte with `HAS_INFO`.
pub(crate) const RM_XACT_ID: u8 = 1;
const COMMIT: u8 = 0;
const ABORT: u8 = 0x20;
const COMMIT_PREPARED: u8 = 0x30;
const ABORT_PREPARED: u8 = 0x40;
/// `XLOG_XACT_HAS_INFO`: the time is followed by the flags below, and then by the parts that they announce.
const HAS_INFO: u8 = 0x80;
const HAS_DBINFO: u32 = 1;
const HAS_SUBXACTS: u32 = 1 << 1;
const HAS_RELFILELOCATORS: u32 = 1 << 2;
const HAS_INVALS: u32 = 1 << 3;
const HAS_ORIGIN: u32 = 1 << 5;
const HAS_GID: u32 = 1 << 7;
const HAS_DROPPED_STATS: u32 = 1 << 8;
/// The size of `xl_xact_stats_item` before PostgreSQL 18, and since.
const STATS_ITEM_BYTES: [usize; 2] = [12, 16];
/// The sizes of the commit time and of the optional parts, or of one item of those that are arrays.
const TIME_BYTES: usize = 8;
const DBINFO_BYTES: usize = 8;
const SUBXACT_BYTES: usize = 4;
const RELFILELOCATOR_BYTES: usize = 12;
const INVAL_BYTES: usize = 16;
const ORIGIN_BYTES: usize = 16;
/// PostgreSQL's timestamp epoch, 2000-01-01, in Unix milliseconds.
pub(crate) const POSTGRES_EPOCH_MS: i64 = 946_684_800_000;

/// Returns the type of a transaction record, such as `COMMIT`, or `None` for any other record.
fn operation(record: &[u8]) -> Option<u8> {
    let (rmid, info) = record_type(record)?;
    (rmid == RM_XACT_ID).then_some(info & !HAS_INFO)
}

/// Returns whether the record is that of `COMMIT PREPARED` or `ROLLBACK PREPARED`.
pub(crate) fn ends_prepared(record: &[u8]) -> bool {
    matches!(operation(record), Some(COMMIT_PREPARED | ABORT_PREPARED))
}

/// The time of a commit or abort record, in Unix microseconds.
pub(crate) fn commit_time(record: &[u8]) -> Option<i64> {
    if !matches!(
        operation(record)?,
        COMMIT | ABORT | COMMIT_PREPARED | ABORT_PREPARED
    ) {
        return None;
    }
    let (data, _) = main_data(record)?;
    let since_postgres_epoch = i64::from_le_bytes(*data.first_chunk::<TIME_BYTES>()?);
    Some(since_postgres_epoch.saturating_add(POSTGRES_EPOCH_MS * 1_000))
}

/// Returns the transaction that the record commits or aborts.
pub(crate) fn ended_transaction(record: &[u8]) -> Option<u32> {
    match operation(record)? {
        COMMIT | ABORT => xid(record),
        COMMIT_PREPARED | ABORT_PREPARED => {
            let (data, length) = main_data(record)?;
            let after_time = data.get(TIME_BYTES..length)?;
            // The ID is in the data, not in the header. The server version is unknown, so try each layout.
            let mut layouts = STATS_ITEM_BYTES.into_iter();
            layouts.find_map(|item_bytes| prepared_transaction(after_time, item_bytes))
        }
        _ => None,
    }
}

/// Returns the leading 32-bit value, and the rest of `data`.
fn split_word(data: &[u8]) -> Option<(u32, &[u8])> {
    let (word, rest) = data.split_first_chunk()?;
    Some((u32::from_le_bytes(*word), rest))
}

/// Returns the ID that follows the record's arrays, if its parts then end exactly where `data` does.
fn prepared_transaction(data: &[u8], stats_item_bytes: usize) -> Option<u32> {
    let (flags, mut rest) = split_word(data)?;
    let has = |flag: u32| flags & flag != 0;
    if has(HAS_DBINFO) {
        rest = rest.get(DBINFO_BYTES..)?;
    }
    let arrays = [
        (HAS_SUBXACTS, SUBXACT_BYTES),
        (HAS_RELFILELOCATORS, RELFILELOCATOR_BYTES),
        (HAS_DROPPED_STATS, stats_item_bytes),
        (HAS_INVALS, INVAL_BYTES),
    ];
    for (_, item_bytes) in arrays.into_iter().filter(|(flag, _)| has(*flag)) {
        let (count, items) = split_word(rest)?;
        let array_bytes = usize::try_from(count).ok()?.checked_mul(item_bytes)?;
        rest = items.get(array_bytes..)?;
    }
    let (xid, mut rest) = split_word(rest)?;
    if has(HAS_GID) {
        // The transaction's name ends with a NUL.
        let name_bytes = rest.iter().position(|byte| *byte == 0)? + 1;
        rest = rest.get(name_bytes..)?;
    }
    let trailing_bytes = if has(HAS_ORIGIN) { ORIGIN_BYTES } else { 0 };
    (rest.len() == trailing_bytes).then_some(xid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::wal_records::RecordReader;
    use crate::wal::wal_records::tests::{record, wal};

    #[test]
    fn a_prepared_transaction_is_found_behind_arrays_of_any_length_and_version() {
        for (stats_item_bytes, count) in STATS_ITEM_BYTES
            .into_iter()
            .flat_map(|it| [(it, 1_u8), (it, 200)])
        {
            let flags = HAS_DBINFO | HAS_DROPPED_STATS | HAS_INVALS | HAS_GID | HAS_ORIGIN;
            let mut data = [&[0; 8][..], &flags.to_le_bytes(), &[5; 8]].concat();
            for item_bytes in [stats_item_bytes, 16] {
                data.extend(u32::from(count).to_le_bytes());
                data.extend(vec![7; usize::from(count) * item_bytes]);
            }
            data.extend([&777_u32.to_le_bytes()[..], b"gid\0", &[0; ORIGIN_BYTES]].concat());
            let (segment, _) = wal(0, &[record(RM_XACT_ID, COMMIT_PREPARED | HAS_INFO, &data)]);
            let read = RecordReader::new(&segment).next_record().unwrap();
            assert_eq!(
                ended_transaction(&read.bytes),
                Some(777),
                "{stats_item_bytes} {count}"
            );
        }
    }
}
