//! Verifies the page headers and record checksums of a WAL segment. PostgreSQL takes the first invalid record for the
//! end of the WAL, so recovery would stop there without an error.
//!
//! A segment is a series of pages, each with a header; the first page has a longer one. A record starts with its total
//! length, and may continue across pages and into the next segment. A page that starts with such a continuation has the
//! flag `FIRST_IS_CONTRECORD`, and states how many bytes of the record remain. The check of one segment therefore
//! passes its unfinished record to the check of the next. The layout is that of `xlog_internal.h` and `xlogrecord.h`.

use crate::wal::wal_records::{
    ALIGNMENT, FIRST_IS_CONTRECORD, LONG_HEADER_BYTES, SHORT_HEADER_BYTES, record_type,
};
use pg_formats::Lsn;
use pg_formats::layout::overwrite_contrecord_flag;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// `XLP_ALL_FLAGS`: all valid flags of a page header.
const ALL_FLAGS: u16 = 15;
const RECORD_HEADER_BYTES: usize = 24;
/// The offset of the CRC, the last field of a record's header.
const CHECKSUM_OFFSET: usize = 20;
/// The resource manager ID and record type of a WAL switch (`RM_XLOG_ID`, `XLOG_SWITCH`). The rest of its segment is
/// never read.
const SWITCH: (u8, u8) = (0, 0x40);

/// The first position at which recovery would stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("WAL is damaged at {at}: {fault}")]
pub struct WalDamage {
    pub at: Lsn,
    pub fault: WalFault,
}

/// The kind of damage. An incomplete segment also ends with an invalid length or page header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WalFault {
    #[error("incorrect record checksum")]
    Checksum,
    #[error("invalid record length")]
    Length,
    #[error("invalid page header")]
    PageHeader,
}

/// The checksum state of a record that is being read. `left` is its number of unread bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RecordState {
    /// `None` if the record began in a segment that was not checked.
    start: Option<Lsn>,
    header: Vec<u8>,
    /// The CRC of the bytes after the header.
    checksum: u32,
    left: usize,
}

impl RecordState {
    /// `header` is a buffer to reuse.
    fn new(start: Option<Lsn>, left: usize, mut header: Vec<u8>) -> RecordState {
        header.clear();
        RecordState {
            start,
            header,
            checksum: 0,
            left,
        }
    }

    /// Consumes the record's next bytes: they first complete the header, and the rest goes into the CRC.
    fn read(&mut self, bytes: &[u8]) {
        let (header, data) = bytes.split_at(
            bytes
                .len()
                .min(RECORD_HEADER_BYTES.saturating_sub(self.header.len())),
        );
        self.header.extend_from_slice(header);
        self.checksum = crc32c::crc32c_append(self.checksum, data);
        self.left -= bytes.len();
    }

    /// Checks the CRC, which covers the record's data first and then its header up to the CRC field.
    fn is_intact(&self) -> bool {
        let parts = self.header.split_at_checked(CHECKSUM_OFFSET);
        parts.is_some_and(|(covered, stored)| {
            crc32c::crc32c_append(self.checksum, covered).to_le_bytes() == stored
        })
    }
}

/// The beginning of a record that continues in the next segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenRecord {
    /// The LSN at which the segment with the continuation begins.
    next_segment: Lsn,
    record: RecordState,
}

/// Reads a little-endian integer of `BYTES` bytes at offset `at`, or 0 if it is out of range.
fn read_le<const BYTES: usize>(bytes: &[u8], at: usize) -> u64 {
    let field = bytes.get(at..).and_then(<[u8]>::first_chunk::<BYTES>);
    field.map_or(0, |field| {
        field
            .iter()
            .rev()
            .fold(0, |sum, byte| sum << 8 | u64::from(*byte))
    })
}

/// Checks the segment that begins at `start`, and returns the record that continues in the next segment, if any.
/// `before` is the result for the previous segment; without it, a record that began there is skipped.
///
/// # Errors
/// Returns the first damage.
pub fn check_records(
    start: Lsn,
    content: &[u8],
    before: Option<OpenRecord>,
) -> Result<Option<OpenRecord>, WalDamage> {
    check_and_visit_records(start, content, before, |_| {})
}

/// Like [`check_records`], and passes the header of each record that it reads to `visit`, at least once. A header that
/// continues in the next segment is incomplete, and that of a record from an unchecked segment is arbitrary.
pub(crate) fn check_and_visit_records(
    start: Lsn,
    content: &[u8],
    before: Option<OpenRecord>,
    mut visit: impl FnMut(&[u8]),
) -> Result<Option<OpenRecord>, WalDamage> {
    let mut spare_header = Vec::new();
    let mut unfinished_record = before.filter(|it| it.next_segment == start).map(|it| it.record);
    let lsn = |offset: usize| Lsn(start.0 + offset as u64);
    // The page size, `xlp_xlog_blcksz`, is in the first page's long header.
    let page_bytes = read_le::<4>(content, 36) as usize;
    if !page_bytes.is_power_of_two() || !(1 << 10..=1 << 16).contains(&page_bytes) {
        let fault = WalFault::PageHeader;
        return Err(WalDamage { at: start, fault });
    }
    let mut timeline = 0;
    for (index, page) in content.chunks(page_bytes).enumerate() {
        let offset = index * page_bytes;
        // Check the page header. It has the magic number at byte 0, the flags at 2, the timeline at 4, the page address
        // at 8, and the remaining length of a continued record at 16. The timeline must never decrease.
        let (flags, continuation_bytes) = (read_le::<2>(page, 2) as u16, read_le::<4>(page, 16) as usize);
        let continues = flags & FIRST_IS_CONTRECORD != 0;
        // The magic number must be that of the first page. `replace` stores this page's timeline and returns the
        // previous page's, which must not be greater.
        let is_valid = read_le::<2>(page, 0) == read_le::<2>(content, 0)
            && flags & !ALL_FLAGS == 0
            && std::mem::replace(&mut timeline, read_le::<4>(page, 4)) <= timeline
            && read_le::<8>(page, 8) == lsn(offset).0
            && match &unfinished_record {
                // An unfinished record must continue with the expected length, or be marked as abandoned. Without one,
                // only the first page may start with a continuation.
                Some(record) if continues => record.left == continuation_bytes,
                Some(_) => flags & overwrite_contrecord_flag(read_le::<2>(page, 0) as u16) != 0,
                None => !continues || index == 0,
            };
        if !is_valid {
            let at = unfinished_record
                .and_then(|record| record.start)
                .unwrap_or(lsn(offset));
            let fault = WalFault::PageHeader;
            return Err(WalDamage { at, fault });
        }
        // Read the page's records. A continuation without a known beginning gets a state without a `start`.
        unfinished_record = continues.then(|| {
            unfinished_record.unwrap_or_else(|| RecordState::new(None, continuation_bytes, Vec::new()))
        });
        let mut at = if index == 0 {
            LONG_HEADER_BYTES
        } else {
            SHORT_HEADER_BYTES
        };
        while at < page.len() {
            let mut record = match (unfinished_record.take(), read_le::<4>(page, at) as usize) {
                (Some(record), _) => record,
                (None, length) if length >= RECORD_HEADER_BYTES => {
                    RecordState::new(Some(lsn(offset + at)), length, std::mem::take(&mut spare_header))
                }
                // Zeros follow the end of a record that began in an unchecked segment. That end was short enough to
                // belong to a switch record, after which the segment is empty.
                (None, 0)
                    if index == 0
                        && continues
                        && continuation_bytes < RECORD_HEADER_BYTES
                        && at <= LONG_HEADER_BYTES + RECORD_HEADER_BYTES =>
                {
                    return Ok(None);
                }
                (None, _) => {
                    let (at, fault) = (lsn(offset + at), WalFault::Length);
                    return Err(WalDamage { at, fault });
                }
            };
            let end = page.len().min(at.saturating_add(record.left));
            record.read(&page[at..end]);
            visit(&record.header);
            at = end.next_multiple_of(ALIGNMENT);
            // Carry an unfinished record to the next page. A finished one can be checked only if its start was seen.
            match record.start {
                _ if record.left > 0 => unfinished_record = Some(record),
                Some(at) if !record.is_intact() => {
                    let fault = WalFault::Checksum;
                    return Err(WalDamage { at, fault });
                }
                Some(_) if record_type(&record.header) == Some(SWITCH) => return Ok(None),
                // The record is intact, or began in an unchecked segment.
                _ => spare_header = record.header,
            }
        }
    }
    let next_segment = lsn(content.len());
    Ok(unfinished_record.map(|record| OpenRecord { next_segment, record }))
}

/// Returns the same result as [`check_records`], given `standalone_result`, its result without `before`. `head` returns
/// up to the given number of bytes from the start of the segment. Usually only the first pages are needed.
pub(crate) fn check_continuation<'a, E>(
    start: Lsn,
    head: impl FnOnce(usize) -> Result<Cow<'a, [u8]>, E>,
    before: Option<OpenRecord>,
    standalone_result: Result<Option<OpenRecord>, WalDamage>,
) -> Result<Result<Option<OpenRecord>, WalDamage>, E> {
    let Some(open) = &before else {
        return Ok(standalone_result);
    };
    // Only the record that continues from the previous segment is still unchecked. Doubling its remaining length allows
    // for page headers, and rounding up to a multiple of 64 KiB gives whole pages of any page size.
    let wanted_bytes = match standalone_result {
        Ok(_) => (open.record.left.saturating_mul(2) | 0xffff).saturating_add(1),
        Err(_) => usize::MAX,
    };
    let head = head(wanted_bytes)?;
    let result = check_records(start, &head, before);
    let is_whole_segment = head.len() < wanted_bytes;
    Ok(if is_whole_segment {
        result
    } else {
        result.and(standalone_result)
    })
}

#[cfg(test)]
pub(crate) mod tests;
