//! Verifies the page headers and record checksums of a WAL segment. PostgreSQL takes the first invalid record for the
//! end of the WAL, so recovery would stop there without an error.
//!
//! A segment is a series of pages, each with a header; the first page has a longer one. A record starts with its total
//! length, and may continue across pages and into the next segment. A page that starts with such a continuation has the
//! flag `FIRST_IS_CONTRECORD`, and states how many bytes of the record remain. The check of one segment therefore
//! passes its unfinished record to the check of the next. The layout is that of `xlog_internal.h` and `xlogrecord.h`.

use crate::wal::wal_records::{
    ALIGNMENT, FIRST_IS_CONTRECORD, LONG_HEADER_BYTES, SHORT_HEADER_BYTES, SWITCH, record_type,
};
use pg_formats::Lsn;
use pg_formats::layout::overwrite_contrecord_flag;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// `XLP_ALL_FLAGS`: all valid flags of a page header.
const ALL_FLAGS: u16 = 15;
/// The offset of `xlp_xlog_blcksz` in the first page's long header.
const PAGE_SIZE_OFFSET: usize = 36;
const RECORD_HEADER_BYTES: usize = 24;
/// The offset of the CRC, the last field of a record's header.
const CHECKSUM_OFFSET: usize = 20;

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
    let page_bytes = read_le::<4>(content, PAGE_SIZE_OFFSET) as usize;
    if !page_bytes.is_power_of_two() || !(1 << 10..=1 << 16).contains(&page_bytes) {
        let fault = WalFault::PageHeader;
        return Err(WalDamage { at: start, fault });
    }
    let mut check = SegmentCheck {
        start,
        magic: PageHeader::parse(content).magic,
        previous_timeline: 0,
        unfinished_record: before.filter(|it| it.next_segment == start).map(|it| it.record),
        spare_header: Vec::new(),
    };
    for (index, bytes) in content.chunks(page_bytes).enumerate() {
        let page = Page {
            offset: index * page_bytes,
            header: PageHeader::parse(bytes),
            bytes,
        };
        check.begin_page(&page)?;
        if check.read_records(&page, &mut visit)? == PageEnd::Switch {
            return Ok(None);
        }
    }
    let next_segment = check.lsn(content.len());
    Ok(check
        .unfinished_record
        .map(|record| OpenRecord { next_segment, record }))
}

/// `XLogPageHeaderData`.
struct PageHeader {
    magic: u16,
    flags: u16,
    timeline: u32,
    address: Lsn,
    /// The remaining length of the record that continues on this page.
    continuation_bytes: usize,
}

impl PageHeader {
    fn parse(page: &[u8]) -> PageHeader {
        PageHeader {
            magic: read_le::<2>(page, 0) as u16,
            flags: read_le::<2>(page, 2) as u16,
            timeline: read_le::<4>(page, 4) as u32,
            address: Lsn(read_le::<8>(page, 8)),
            continuation_bytes: read_le::<4>(page, 16) as usize,
        }
    }

    fn continues_record(&self) -> bool {
        self.flags & FIRST_IS_CONTRECORD != 0
    }

    fn abandons_record(&self) -> bool {
        self.flags & overwrite_contrecord_flag(self.magic) != 0
    }
}

struct Page<'a> {
    /// The page's offset in its segment.
    offset: usize,
    header: PageHeader,
    bytes: &'a [u8],
}

impl Page<'_> {
    fn is_first(&self) -> bool {
        self.offset == 0
    }

    fn header_bytes(&self) -> usize {
        if self.is_first() {
            LONG_HEADER_BYTES
        } else {
            SHORT_HEADER_BYTES
        }
    }

    /// Returns whether offset `at` follows the end of a record from the previous segment, and that end is short enough
    /// to belong to a switch record.
    fn may_follow_switch(&self, at: usize) -> bool {
        self.is_first()
            && self.header.continues_record()
            && self.header.continuation_bytes < RECORD_HEADER_BYTES
            && at <= LONG_HEADER_BYTES + RECORD_HEADER_BYTES
    }
}

#[derive(PartialEq, Eq)]
enum PageEnd {
    /// The WAL continues on the next page.
    Full,
    /// A switch record ends the segment.
    Switch,
}

/// The state that the check of a segment passes from one page to the next.
struct SegmentCheck {
    start: Lsn,
    /// The magic number of the first page.
    magic: u16,
    previous_timeline: u32,
    unfinished_record: Option<RecordState>,
    /// The last record's buffer, for reuse.
    spare_header: Vec<u8>,
}

impl SegmentCheck {
    fn lsn(&self, offset: usize) -> Lsn {
        Lsn(self.start.0 + offset as u64)
    }

    /// Checks the page's header, and determines the record that continues on the page.
    fn begin_page(&mut self, page: &Page<'_>) -> Result<(), WalDamage> {
        if !self.has_valid_header(page) {
            let record_start = self.unfinished_record.as_ref().and_then(|record| record.start);
            return Err(WalDamage {
                at: record_start.unwrap_or(self.lsn(page.offset)),
                fault: WalFault::PageHeader,
            });
        }
        self.previous_timeline = page.header.timeline;
        if !page.header.continues_record() {
            self.unfinished_record = None;
        } else if self.unfinished_record.is_none() {
            self.unfinished_record = Some(RecordState::new(None, page.header.continuation_bytes, Vec::new()));
        }
        Ok(())
    }

    fn has_valid_header(&self, page: &Page<'_>) -> bool {
        let header = &page.header;
        let follows_previous_page = match &self.unfinished_record {
            Some(record) if header.continues_record() => record.left == header.continuation_bytes,
            Some(_) => header.abandons_record(),
            None => !header.continues_record() || page.is_first(),
        };
        header.magic == self.magic
            && header.flags & !ALL_FLAGS == 0
            && header.timeline >= self.previous_timeline
            && header.address == self.lsn(page.offset)
            && follows_previous_page
    }

    fn read_records(&mut self, page: &Page<'_>, visit: &mut impl FnMut(&[u8])) -> Result<PageEnd, WalDamage> {
        let mut at = page.header_bytes();
        while at < page.bytes.len() {
            let mut record = match self.unfinished_record.take() {
                Some(record) => record,
                None => match self.begin_record(page, at)? {
                    Some(record) => record,
                    None => return Ok(PageEnd::Switch),
                },
            };
            let end = page.bytes.len().min(at.saturating_add(record.left));
            record.read(&page.bytes[at..end]);
            visit(&record.header);
            at = end.next_multiple_of(ALIGNMENT);
            if record.left > 0 {
                self.unfinished_record = Some(record);
                continue;
            }
            // A record that began in an unchecked segment cannot be checked.
            if let Some(start) = record.start {
                if !record.is_intact() {
                    return Err(WalDamage {
                        at: start,
                        fault: WalFault::Checksum,
                    });
                }
                if record_type(&record.header) == Some(SWITCH) {
                    return Ok(PageEnd::Switch);
                }
            }
            self.spare_header = record.header;
        }
        Ok(PageEnd::Full)
    }

    /// Starts the record at offset `at` of `page`. Returns `None` for the zeros after a switch record that began in an
    /// unchecked segment.
    fn begin_record(&mut self, page: &Page<'_>, at: usize) -> Result<Option<RecordState>, WalDamage> {
        let start = self.lsn(page.offset + at);
        let length = read_le::<4>(page.bytes, at) as usize;
        if length >= RECORD_HEADER_BYTES {
            let header = std::mem::take(&mut self.spare_header);
            return Ok(Some(RecordState::new(Some(start), length, header)));
        }
        if length == 0 && page.may_follow_switch(at) {
            return Ok(None);
        }
        Err(WalDamage {
            at: start,
            fault: WalFault::Length,
        })
    }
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
