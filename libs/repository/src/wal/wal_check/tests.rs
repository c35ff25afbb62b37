//! Tests the check of WAL records. Other modules' tests use the fixtures.

use super::*;

const PAGE: usize = 8192;
pub(crate) const SEGMENT: usize = 1 << 20;

/// Returns two segments of timeline 1 that begin at LSN `start`, and the offsets of their records. The record
/// lengths cycle through `lengths`.
pub(crate) fn wal(start: u64, system_id: u64, lengths: &[usize]) -> (Vec<u8>, Vec<usize>) {
    let (mut bytes, mut positions) = (Vec::new(), Vec::new());
    // Writes a page header if a page starts here. `left` is the number of bytes that remain of the current record.
    let begin_page = |bytes: &mut Vec<u8>, left: usize| {
        let at = bytes.len();
        if at.is_multiple_of(PAGE) {
            let is_first = at.is_multiple_of(SEGMENT);
            // The magic number, flags, timeline, page address and remaining length. A segment's first page adds the
            // system identifier, the segment size and the page size.
            bytes.extend(0xD110_u16.to_le_bytes());
            bytes.extend((u16::from(left > 0) | u16::from(is_first) << 1).to_le_bytes());
            bytes.extend(1_u32.to_le_bytes());
            bytes.extend((start + at as u64).to_le_bytes());
            bytes.extend((left as u64).to_le_bytes());
            if is_first {
                bytes.extend(system_id.to_le_bytes());
                bytes.extend([SEGMENT as u32, PAGE as u32].map(u32::to_le_bytes).concat());
            }
        }
    };
    for length in lengths.iter().cycle() {
        if bytes.len() >= 2 * SEGMENT {
            break;
        }
        let mut record = vec![7; *length];
        record[..4].copy_from_slice(&(*length as u32).to_le_bytes());
        let record = reseal(record);
        begin_page(&mut bytes, 0);
        positions.push(bytes.len());
        for (done, byte) in record.iter().enumerate() {
            begin_page(&mut bytes, length - done);
            bytes.push(*byte);
        }
        bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
    }
    bytes.truncate(2 * SEGMENT);
    (bytes, positions)
}

/// Sets the checksum of a record.
pub(crate) fn reseal(mut record: Vec<u8>) -> Vec<u8> {
    let checksum = crc32c::crc32c_append(
        crc32c::crc32c(&record[RECORD_HEADER_BYTES..]),
        &record[..CHECKSUM_OFFSET],
    );
    record[CHECKSUM_OFFSET..RECORD_HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    record
}

/// Checks both segments that `wal` returns.
fn check(bytes: &[u8]) -> Result<(), WalDamage> {
    let open = check_records(Lsn(0), &bytes[..SEGMENT], None)?;
    check_records(Lsn(SEGMENT as u64), &bytes[SEGMENT..], open).map(drop)
}

#[test]
fn locates_damaged_record_even_across_segments() {
    let (intact, positions) = wal(0, 1, &[24, 20_000, 104, 8_120]);
    assert_eq!(check(&intact), Ok(()));
    assert!(check_records(Lsn(SEGMENT as u64), &intact[SEGMENT..], None).is_ok());
    // Damage one byte at a time. The check must report the start of the last record that begins at or before it.
    let in_page_headers = [PAGE, PAGE + 9, 3 * PAGE + 16, SEGMENT + 16];
    let in_records = [40, 61, 5_000, SEGMENT - 1, SEGMENT + 41, SEGMENT + 300_000];
    for at in in_page_headers.into_iter().chain(in_records) {
        let mut damaged = intact.clone();
        damaged[at] ^= 0x10;
        let record = positions.iter().rfind(|start| **start <= at);
        assert_eq!(
            check(&damaged).err().map(|it| it.at.0 as usize),
            record.copied(),
            "{at}"
        );
    }
    let mut zeroed = intact;
    zeroed[positions[9]..SEGMENT].fill(0);
    assert_eq!(check(&zeroed).map_err(|it| it.fault), Err(WalFault::Length));
}

#[test]
fn checking_a_segment_in_advance_gives_the_same_result() {
    for lengths in [&[24, 20_000, 104][..], &[100], &[300_000], &[900_000]] {
        let (intact, _) = wal(0, 1, lengths);
        let before =
            check_records(Lsn(0), &intact[..SEGMENT], None).expect("the first segment should be intact");
        for at in [
            None,
            Some(2),
            Some(16),
            Some(41),
            Some(9_000),
            Some(70_000),
            Some(600_000),
        ] {
            let mut second = intact[SEGMENT..].to_vec();
            at.into_iter().for_each(|at| second[at] ^= 1);
            let start = Lsn(SEGMENT as u64);
            let standalone_result = check_records(start, &second, None);
            let head = |limit: usize| Ok::<_, ()>(Cow::Borrowed(&second[..limit.min(SEGMENT)]));
            assert_eq!(
                check_continuation(start, head, before.clone(), standalone_result),
                Ok(check_records(start, &second, before.clone())),
                "{lengths:?} {at:?}"
            );
        }
    }
}

#[test]
fn a_switch_and_an_abandoned_record_are_not_damage() {
    let (mut switched, _) = wal(0, 1, &[100]);
    test_support::end_wal_segment(&mut switched);
    assert_eq!(check_records(Lsn(0), &switched[..SEGMENT], None), Ok(None));

    // Byte 2 of a page holds its flags, and the flag 2 marks the long header.
    let (mut crashed, _) = wal(0, 1, &[20_000]);
    crashed[SEGMENT + 2] = 2 | overwrite_contrecord_flag(0xD110) as u8;
    test_support::end_wal_segment(&mut crashed[SEGMENT..]);
    assert_eq!(check(&crashed), Ok(()));
    crashed[SEGMENT + 2] = 2;
    assert!(check(&crashed).is_err());
}
