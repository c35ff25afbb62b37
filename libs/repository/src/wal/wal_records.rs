//! Iterates over the records in a WAL segment, and decodes the few fields that pgctl needs. Checksums are not verified.
//!
//! A segment consists of pages, each of which begins with a header. Records start at multiples of `ALIGNMENT`, with
//! their total length in the first four bytes. A record may continue after the next page header, even in the next
//! segment. If the server crashed in the middle of such a record, the next page does not continue it. The record is
//! then called abandoned.

/// The header size of a segment's first page. The other pages have the short header.
pub(crate) const LONG_HEADER_BYTES: usize = 40;
pub(crate) const SHORT_HEADER_BYTES: usize = 24;
/// `XLP_FIRST_IS_CONTRECORD`: the page begins with the continuation of a record.
pub(crate) const FIRST_IS_CONTRECORD: u16 = 1;
/// `XLP_LONG_HEADER`: the page has the long header.
pub(crate) const LONG_HEADER: u16 = 2;
/// The size of a record's header. The next constants are the offsets of its fields.
const RECORD_HEADER_BYTES: usize = 24;
const XID_OFFSET: usize = 4;
const PREVIOUS_OFFSET: usize = 8;
pub(crate) const INFO_OFFSET: usize = 16;
pub(crate) const RMID_OFFSET: usize = 17;
/// The maximum number of bytes returned per record. That covers a tablespace creation, whose path has at most 1024
/// bytes.
const RECORD_MAX: usize = 1200;
pub(crate) const ALIGNMENT: usize = 8;
/// The resource manager ID and record type of a WAL switch (`RM_XLOG_ID`, `XLOG_SWITCH`). The rest of its segment is
/// never read.
pub(crate) const SWITCH: (u8, u8) = (0, 0x40);
/// PostgreSQL's `XLR_BLOCK_ID_*`: the first byte of each subheader, unless that references a data block.
const ID_TOPLEVEL_XID: u8 = 252;
const ID_ORIGIN: u8 = 253;
const ID_DATA_LONG: u8 = 254;
const ID_DATA_SHORT: u8 = 255;

/// The leading bytes of a WAL record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    /// The record's offset in the segment.
    pub offset: usize,
    /// Up to `RECORD_MAX` bytes of the record, or all if it ends a prepared transaction, as far as they are in this segment.
    pub bytes: Vec<u8>,
    /// Whether some of those bytes are in the next segment.
    pub is_truncated: bool,
}

/// Returns a record's resource manager (`xl_rmid`) and its type within that manager.
pub(crate) fn record_type(record: &[u8]) -> Option<(u8, u8)> {
    // The high four bits of `xl_info` hold the type. The low four are generic flags.
    Some((*record.get(RMID_OFFSET)?, record.get(INFO_OFFSET)? & 0xf0))
}

/// Returns the ID of the transaction that wrote the record, or 0 for none.
pub(crate) fn xid(record: &[u8]) -> Option<u32> {
    let field = record.get(XID_OFFSET..)?.first_chunk::<4>()?;
    Some(u32::from_le_bytes(*field))
}

/// Returns the LSN of the record before this one.
pub(crate) fn previous_record(record: &[u8]) -> Option<pg_formats::Lsn> {
    let field = record.get(PREVIOUS_OFFSET..)?.first_chunk::<8>()?;
    Some(pg_formats::Lsn(u64::from_le_bytes(*field)))
}

/// Returns the replication origin of a record that references no data blocks, such as a commit.
pub(crate) fn origin(record: &[u8]) -> Option<u16> {
    match record.get(RECORD_HEADER_BYTES..)? {
        [ID_ORIGIN, low, high, ..] => Some(u16::from_le_bytes([*low, *high])),
        _ => None,
    }
}

/// Returns the part of the record's main data (its payload) that is in `record`, and the full length of that data.
/// Returns `None` for a record that references data blocks.
pub(crate) fn main_data(record: &[u8]) -> Option<(&[u8], usize)> {
    let mut rest = record.get(RECORD_HEADER_BYTES..)?;
    // Subheaders follow the record's header. The first byte of each states its kind.
    loop {
        let (kind, after) = rest.split_first()?;
        match *kind {
            // Skip the two-byte replication origin.
            ID_ORIGIN => rest = after.get(2..)?,
            // Skip the four-byte transaction ID.
            ID_TOPLEVEL_XID => rest = after.get(4..)?,
            // A one-byte length precedes the data.
            ID_DATA_SHORT => {
                let (length, after) = after.split_first()?;
                return Some((after, usize::from(*length)));
            }
            // A four-byte length precedes the data.
            ID_DATA_LONG => {
                let (length, after) = after.split_first_chunk::<4>()?;
                return Some((after, usize::try_from(u32::from_le_bytes(*length)).ok()?));
            }
            // Any other value is the ID of a block reference.
            _ => return None,
        }
    }
}

/// The relation to which a block belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Relation {
    /// 0 for a shared catalog.
    pub database: u32,
    pub file_number: u32,
}

/// Returns the relation of the record's first block, if it references one.
pub(crate) fn changed_relation(record: &[u8], server_version: u32) -> Option<Relation> {
    const MAX_BLOCK_ID: u8 = 32;
    const HAS_IMAGE: u8 = 0x10;
    const IMAGE_HAS_HOLE: u8 = 1;
    // The compression flags of a full-page image changed in PostgreSQL 15.
    let compression_flags = if server_version >= 150_000 { 0x1c } else { 0x02 };
    // `XLogRecordBlockHeader` has four bytes. The header of a full-page image may follow, and then the relation.
    let ([id, flags, ..], mut rest) = record.get(RECORD_HEADER_BYTES..)?.split_first_chunk::<4>()?;
    if flags & HAS_IMAGE != 0 {
        // `XLogRecordBlockImageHeader` has five bytes. A compressed image with a hole adds the two-byte hole length.
        let ([.., info], after) = rest.split_first_chunk::<5>()?;
        let has_hole_length = info & IMAGE_HAS_HOLE != 0 && info & compression_flags != 0;
        rest = after.get(if has_hole_length { 2 } else { 0 }..)?;
    }
    let (oids, _) = rest.as_chunks::<4>();
    let [_tablespace, database, file_number] = oids.first_chunk::<3>()?.map(u32::from_le_bytes);
    (*id <= MAX_BLOCK_ID).then_some(Relation {
        database,
        file_number,
    })
}

/// The fields of a page's header that the reader needs.
struct PageHeader {
    flags: u16,
    /// The remaining length of the record that continues on this page.
    continuation_bytes: usize,
}

/// The bytes that were kept while advancing over a record.
struct Consumed {
    bytes: Vec<u8>,
    is_abandoned: bool,
}

/// Reads the records of a segment in order.
pub(crate) struct RecordReader<'a> {
    bytes: &'a [u8],
    page_bytes: usize,
    offset: usize,
}

impl<'a> RecordReader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> RecordReader<'a> {
        // The page size, `xlp_xlog_blcksz`, is at byte 36 of the first page's header.
        let four_bytes = |at: usize| {
            bytes
                .get(at..at + 4)
                .and_then(|four_bytes| four_bytes.try_into().ok())
        };
        let page_size = four_bytes(36).map_or(0, u32::from_le_bytes);
        let page_size = usize::try_from(page_size).unwrap_or(0);
        // Content that is not a WAL segment has no records.
        let is_segment = page_size.is_power_of_two() && page_size >= 1024;
        RecordReader {
            bytes,
            // For such content, start at the end. The page size of 1024 only keeps the arithmetic valid.
            page_bytes: if is_segment { page_size } else { 1024 },
            offset: if is_segment { 0 } else { bytes.len() },
        }
    }

    /// Reads the header of the page at offset `at`. Beyond the content, its fields are zero.
    fn page_header(&self, at: usize) -> PageHeader {
        let header = self
            .bytes
            .get(at..at + SHORT_HEADER_BYTES)
            .unwrap_or(&[0; SHORT_HEADER_BYTES]);
        // `xlp_info`, the flags, is at byte 2 of the header, and `xlp_rem_len` at byte 16.
        let remaining_length = u32::from_le_bytes([header[16], header[17], header[18], header[19]]);
        PageHeader {
            flags: u16::from_le_bytes([header[2], header[3]]),
            continuation_bytes: usize::try_from(remaining_length).unwrap_or(usize::MAX),
        }
    }

    /// Skips the page header, if positioned at one. Returns `false` if that page does not continue a record.
    fn skip_page_header(&mut self) -> bool {
        if !self.offset.is_multiple_of(self.page_bytes) {
            return true;
        }
        let page_flags = self.page_header(self.offset).flags;
        self.offset += if page_flags & LONG_HEADER != 0 {
            LONG_HEADER_BYTES
        } else {
            SHORT_HEADER_BYTES
        };
        page_flags & FIRST_IS_CONTRECORD != 0
    }

    /// Advances over `length` bytes of one record, skipping page headers and stopping at the end of the segment.
    /// Keeps at most the first `limit` of them.
    fn consume_record_bytes(&mut self, length: usize, limit: usize) -> Consumed {
        let mut taken = Vec::new();
        let mut remaining = length;
        while remaining > 0 && self.offset < self.bytes.len() {
            // At a page boundary in the middle of the record, the new page must be marked as its continuation.
            let expects_continuation = self.offset.is_multiple_of(self.page_bytes) && remaining < length;
            let page_start = self.offset;
            let is_continuation = self.skip_page_header();
            if expects_continuation && !is_continuation {
                // The server crashed within the record, and wrote another one over its remainder.
                self.offset = page_start;
                return Consumed {
                    bytes: taken,
                    is_abandoned: true,
                };
            }
            // Advance to the end of the record or of this page, but keep only the bytes that fit within `limit`.
            let page_end = (self.offset / self.page_bytes + 1) * self.page_bytes;
            let chunk_len = remaining.min(page_end.min(self.bytes.len()).saturating_sub(self.offset));
            let keep_len = chunk_len.min(limit.saturating_sub(taken.len()));
            taken.extend_from_slice(
                self.bytes
                    .get(self.offset..self.offset + keep_len)
                    .unwrap_or_default(),
            );
            self.offset += chunk_len;
            remaining -= chunk_len;
            if chunk_len == 0 {
                break;
            }
        }
        Consumed {
            bytes: taken,
            is_abandoned: false,
        }
    }

    /// Advances past the continuation of the previous segment's last record, and returns its bytes. They are
    /// empty if the segment does not begin with a continuation.
    pub(crate) fn leading_continuation(&mut self) -> Vec<u8> {
        if self.offset >= self.bytes.len() {
            return Vec::new();
        }
        let header = self.page_header(0);
        if header.flags & FIRST_IS_CONTRECORD == 0 {
            return Vec::new();
        }
        self.offset = LONG_HEADER_BYTES;
        let length = header.continuation_bytes;
        self.consume_record_bytes(length, length).bytes
    }

    /// Returns the next record, skipping any that the server abandoned in a crash. Call `leading_continuation` first.
    pub(crate) fn next_record(&mut self) -> Option<Record> {
        loop {
            self.offset = self.offset.next_multiple_of(ALIGNMENT);
            if self.offset >= self.bytes.len() {
                return None;
            }
            self.skip_page_header();
            let length_bytes = self.bytes.get(self.offset..self.offset + 4)?;
            let length =
                u32::from_le_bytes([length_bytes[0], length_bytes[1], length_bytes[2], length_bytes[3]]);
            let length = usize::try_from(length).ok()?;
            // Only zeros follow the last record.
            if length < RECORD_HEADER_BYTES {
                return None;
            }
            if let Some(record) = self.read_record(length) {
                // A standby's copy of the rest of the segment can be that of a recycled file.
                if record_type(&record.bytes) == Some(SWITCH) {
                    self.offset = self.bytes.len();
                }
                return Some(record);
            }
        }
    }

    /// Advances over the record of `length` bytes that starts at the current offset. Returns `None` if it was
    /// abandoned.
    fn read_record(&mut self, length: usize) -> Option<Record> {
        let start = self.offset;
        let mut limit = length.min(RECORD_MAX);
        let Consumed {
            mut bytes,
            is_abandoned,
        } = self.consume_record_bytes(length, limit);
        // The ID of a prepared transaction is near the end of its record, so read all of such a record again.
        if length > limit && super::transaction_records::ends_prepared(&bytes) {
            self.offset = start;
            limit = length;
            bytes = self.consume_record_bytes(length, limit).bytes;
        }
        if is_abandoned {
            return None;
        }
        Some(Record {
            offset: start,
            is_truncated: bytes.len() < limit,
            bytes,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
