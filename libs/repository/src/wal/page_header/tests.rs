//! Tests the check of WAL page headers. Other modules' tests use the fixtures.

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
