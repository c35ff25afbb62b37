//! Tests the WAL record reader. Other modules' tests use the fixtures.

use super::*;

pub(crate) const PAGE: usize = 8192;
pub(crate) const SEGMENT: usize = 3 * PAGE;

/// Returns two segments with these records, preceded by `gap` bytes of filler records.
pub(crate) fn wal(gap: usize, records: &[Vec<u8>]) -> (Vec<u8>, Vec<u8>) {
    let mut bytes: Vec<u8> = Vec::new();
    let all: Vec<Vec<u8>> = filler(gap).into_iter().chain(records.iter().cloned()).collect();
    // Appends a page header. `rest` is the remaining length of the record that continues on the page, or 0. The
    // fields are `xlp_info` at byte 2, `xlp_rem_len` at byte 16 and `xlp_xlog_blcksz` at byte 36.
    let header = |bytes: &mut Vec<u8>, rest: usize| {
        let first = bytes.len().is_multiple_of(SEGMENT);
        let length = if first {
            LONG_HEADER_BYTES
        } else {
            SHORT_HEADER_BYTES
        };
        let mut header = vec![0; length];
        let page_flags = u16::from(rest > 0) * FIRST_IS_CONTRECORD + u16::from(first) * LONG_HEADER;
        header[2..4].copy_from_slice(&page_flags.to_le_bytes());
        header[16..20].copy_from_slice(
            &u32::try_from(rest)
                .expect("the length should fit into a u32")
                .to_le_bytes(),
        );
        if first {
            header[36..40].copy_from_slice(
                &u32::try_from(PAGE)
                    .expect("the page size should fit into a u32")
                    .to_le_bytes(),
            );
        }
        bytes.extend(header);
    };
    for record in &all {
        bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
        for (at, byte) in record.iter().enumerate() {
            if bytes.len().is_multiple_of(PAGE) {
                header(&mut bytes, if at == 0 { 0 } else { record.len() - at });
            }
            bytes.push(*byte);
        }
    }
    bytes.resize(2 * SEGMENT, 0);
    (bytes[..SEGMENT].to_vec(), bytes[SEGMENT..].to_vec())
}

/// Encodes a record of resource manager `rmid` and type `info`, with `data` as its main data.
pub(crate) fn record(rmid: u8, info: u8, data: &[u8]) -> Vec<u8> {
    let mut record = vec![0; RECORD_HEADER_BYTES];
    record[INFO_OFFSET] = info;
    record[RMID_OFFSET] = rmid;
    // 255 announces a one-byte data length, and 254 a four-byte one.
    match u8::try_from(data.len()) {
        Ok(length) => record.extend([255, length]),
        Err(_) => {
            record.push(254);
            record.extend(
                u32::try_from(data.len())
                    .expect("the length should fit into a u32")
                    .to_le_bytes(),
            );
        }
    }
    record.extend(data);
    let length = u32::try_from(record.len()).expect("the length should fit into a u32");
    record[..4].copy_from_slice(&length.to_le_bytes());
    record
}

/// Returns unrelated records that occupy about `bytes`.
pub(crate) fn filler(bytes: usize) -> Vec<Vec<u8>> {
    // A heap record (resource manager 10) of 48 bytes: 24 of header, 2 for the data length, and 22 of data.
    let one = record(10, 0, &[7; 22]);
    assert_eq!(one.len(), 48);
    vec![one; bytes / 48]
}

#[test]
fn no_record_follows_a_switch() {
    let records = [
        record(SWITCH.0, SWITCH.1, &[]),
        record(0, 0x70, b"left in a recycled file"),
    ];
    let (segment, _) = wal(0, &records);
    let mut reader = RecordReader::new(&segment);
    assert!(reader.leading_continuation().is_empty());
    let records = std::iter::from_fn(|| reader.next_record());
    assert_eq!(records.last().and_then(|it| record_type(&it.bytes)), Some(SWITCH));
}
