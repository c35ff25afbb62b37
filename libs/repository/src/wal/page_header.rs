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
pub(crate) mod tests {
    use super::*;

    pub(crate) const MIB: u64 = 1 << 20;

    /// Returns a 1 MiB segment filled with `fill`.
    pub(crate) fn segment_file(segment: Segment, system_id: u64, fill: u8) -> Vec<u8> {
        let mut content = vec![fill; 1 << 20];
        content[0..2].copy_from_slice(&0xD110_u16.to_le_bytes());
        content[2..4].copy_from_slice(&2_u16.to_le_bytes());
        content[4..8].copy_from_slice(&segment.timeline.0.to_le_bytes());
        content[8..16].copy_from_slice(&segment.start(MIB).0.to_le_bytes());
        content[16..24].fill(0);
        content[24..32].copy_from_slice(&system_id.to_le_bytes());
        content[32..36].copy_from_slice(&(1_u32 << 20).to_le_bytes());
        test_support::end_wal_segment(&mut content);
        content[36..40].copy_from_slice(&8192_u32.to_le_bytes());
        content
    }

    #[test]
    fn accepts_only_segment_matching_name_and_cluster() {
        let segment = Segment::parse("000000020000000000000005").expect("the segment name should parse");
        let ours = SystemId(77);
        let good = segment_file(segment, 77, 1);
        let header = SegmentHeader {
            system_id: ours,
            segment_bytes: MIB,
        };
        assert_eq!(
            check_segment(segment, ours, &good).expect("a valid segment should be accepted"),
            header
        );
        let copied = {
            let mut copied = good.clone();
            copied[4] = 1;
            copied
        };
        assert!(
            check_segment(segment, ours, &copied).is_ok(),
            "the first page may be copied from the parent timeline"
        );
        // Byte 2 is in the flags, 4 in the timeline, 10 in the page address, 24 in the system identifier, and 33 in the
        // segment size.
        let with_byte = |at: usize, byte: u8| {
            let mut bad = good.clone();
            bad[at] = byte;
            bad
        };
        for (case, content) in [
            ("another cluster's", with_byte(24, 78)),
            ("a recycled file", with_byte(10, 1)),
            ("no header", with_byte(2, 0)),
            ("not written yet", vec![0; 1 << 20]),
            ("a later timeline's", with_byte(4, 3)),
            ("cut off", good[..good.len() - 1].to_vec()),
            ("empty", Vec::new()),
            ("a strange segment size", with_byte(33, 1)),
        ] {
            assert!(check_segment(segment, ours, &content).is_err(), "{case}");
        }
    }
}
