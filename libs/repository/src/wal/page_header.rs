//! Checks that a WAL segment matches its file name, using the header of its first page.

use crate::error::{Error, SegmentError};
use crate::wal::wal_name::Segment;
use pg_formats::{Lsn, SystemId};

/// `XLP_LONG_HEADER`: the first page of each segment has the long header.
const LONG_HEADER: u16 = 2;
const HEADER_BYTES: usize = 40;
/// The smallest WAL page size that PostgreSQL can be built with.
const SMALLEST_PAGE: usize = 1024;

/// The fields of a segment's long page header that identify its cluster and size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    pub system_id: SystemId,
    /// The WAL segment size.
    pub segment_bytes: u64,
}

/// Checks that `content` is the complete segment `segment` of the database cluster `system_id`. Rejects files of other
/// clusters, recycled files that have not been written yet, and truncated files.
///
/// # Errors
/// Returns [`Error::Refused`] with the reason.
pub fn check_segment(segment: Segment, system_id: SystemId, content: &[u8]) -> Result<SegmentHeader, Error> {
    let header = parse_header(segment, content).map_err(|why| Error::refused(segment, why))?;
    if header.system_id != system_id {
        let why = SegmentError::OtherSystem {
            found: header.system_id,
            expected: system_id,
        };
        return Err(Error::refused(segment, why));
    }
    Ok(header)
}

/// Whether any page of `content` has the address that it would have in `segment`. A recycled or preallocated file has
/// none.
#[must_use]
pub fn has_pages_of(segment: Segment, segment_bytes: u64, content: &[u8]) -> bool {
    let addresses = (segment.start(segment_bytes).0..=u64::MAX).step_by(SMALLEST_PAGE);
    let mut pages = content.chunks(SMALLEST_PAGE).zip(addresses);
    // Bytes 8 to 15 of a page header are `xlp_pageaddr`.
    pages.any(|(page, address)| page.get(8..16) == Some(&address.to_le_bytes()[..]))
}

fn parse_header(segment: Segment, content: &[u8]) -> Result<SegmentHeader, SegmentError> {
    if content.len() < HEADER_BYTES {
        return Err(SegmentError::TooShort(content.len()));
    }
    let u16_at = |at: usize| u16::from_le_bytes([content[at], content[at + 1]]);
    let u32_at =
        |at: usize| u32::from_le_bytes([content[at], content[at + 1], content[at + 2], content[at + 3]]);
    let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
    // The offsets are those of `XLogLongPageHeaderData`. The magic number is at offset 0.
    let (info, timeline, address) = (u16_at(2), u32_at(4), u64_at(8));
    let (system_id, segment_bytes) = (SystemId(u64_at(24)), u64::from(u32_at(32)));
    if u16_at(0) == 0 || info & LONG_HEADER == 0 {
        return Err(SegmentError::NoHeader);
    }
    if !segment_bytes.is_power_of_two() || !(1 << 20..=1 << 30).contains(&segment_bytes) {
        return Err(SegmentError::InvalidSize(segment_bytes));
    }
    if content.len() as u64 != segment_bytes {
        return Err(SegmentError::Truncated {
            found: content.len(),
            expected: segment_bytes,
        });
    }
    if address != segment.start(segment_bytes).0 {
        return Err(SegmentError::WrongAddress {
            found: Lsn(address),
            expected: segment.start(segment_bytes),
        });
    }
    // The first segment of a timeline begins with pages that were copied from its parent.
    if timeline > segment.timeline.0 {
        return Err(SegmentError::LaterTimeline(timeline));
    }
    Ok(SegmentHeader {
        system_id,
        segment_bytes,
    })
}

#[cfg(test)]
pub(crate) mod tests;
