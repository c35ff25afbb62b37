//! Parses the files in `pg_wal`: segment names, timeline histories and record boundaries.

use crate::PgError;
use crate::data_directory::control_file::ControlData;
use pg_formats::{Lsn, Position, TimelineHistory, TimelineId};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The size of a WAL page header, in bytes.
const PAGE_HEADER: u64 = 24;
/// The size of the long page header that starts a segment, in bytes.
pub(crate) const SEGMENT_HEADER: u64 = 40;
/// Records begin at multiples of this many bytes.
const ALIGNMENT: u64 = 8;

pub fn pg_wal_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("pg_wal")
}

/// Returns the name of the segment file that contains the byte at `lsn`.
pub fn segment_name(timeline: TimelineId, lsn: Lsn, segment_size: u64) -> String {
    let number = lsn.0 / segment_size;
    // After the timeline, the name has the number of a 4 GiB "log" and the number of the segment within that log.
    let per_log = 0x1_0000_0000 / segment_size;
    format!(
        "{:08X}{:08X}{:08X}",
        timeline.0,
        number / per_log,
        number % per_log
    )
}

/// Parses a segment's file name into its timeline and start LSN. Returns `None` for any other file.
pub fn parse_segment_name(name: &str, segment_size: u64) -> Option<(TimelineId, Lsn)> {
    if name.len() != 24 || !name.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    let part = |range: std::ops::Range<usize>| u32::from_str_radix(&name[range], 16).ok();
    let (timeline, log, segment) = (part(0..8)?, part(8..16)?, part(16..24)?);
    if u64::from(segment) >= 0x1_0000_0000 / segment_size {
        return None;
    }
    Some((
        TimelineId(timeline),
        Lsn((u64::from(log) << 32) + u64::from(segment) * segment_size),
    ))
}

pub fn history_path(data_dir: &Path, timeline: TimelineId) -> PathBuf {
    pg_wal_dir(data_dir).join(format!("{:08X}.history", timeline.0))
}

/// Reads the history of `timeline` from this data directory. The first timeline has no file and no ancestors.
pub fn history(data_dir: &Path, timeline: TimelineId) -> Result<TimelineHistory, PgError> {
    if timeline.0 <= 1 {
        return Ok(TimelineHistory {
            timeline,
            switches: Vec::new(),
        });
    }
    let path = history_path(data_dir, timeline);
    let content = os_account::read_to_string(&path).map_err(PgError::file("read", &path))?;
    TimelineHistory::parse(timeline, &content).ok_or_else(|| PgError::Unusable {
        path,
        why: "invalid timeline history file; restore it from the archive or from another node".to_owned(),
    })
}

/// Returns the highest timeline that has a segment file for the last byte before `end`.
pub fn newest_timeline_at(data_dir: &Path, end: Lsn, segment_size: u64) -> Option<TimelineId> {
    let last = Lsn(end.0.checked_sub(1)?);
    let start = Lsn(last.0 - last.0 % segment_size);
    let entries = std::fs::read_dir(pg_wal_dir(data_dir)).ok()?.flatten();
    let segments = entries.filter_map(|entry| parse_segment_name(entry.file_name().to_str()?, segment_size));
    segments
        .filter(|(_, first)| *first == start)
        .map(|(timeline, _)| timeline)
        .max()
}

/// Returns the timeline in `history` that contains the last byte before `end`.
///
/// A standby that follows a timeline may not have reached its start yet. Its WAL then still ends on an ancestor.
/// Reporting the newer timeline would let a standby with less WAL win the choice of a new primary.
pub fn timeline_of_end(history: &TimelineHistory, end: Lsn) -> TimelineId {
    let ancestor = history.switches.iter().find(|switch| end <= switch.end);
    ancestor.map_or(history.timeline, |switch| switch.timeline)
}

/// Returns the end of the last checkpoint record. After a clean shutdown, that is the end of all WAL.
pub fn end_of_checkpoint(data_dir: &Path, control: &ControlData) -> Result<Position, PgError> {
    let timeline = control.file.timeline;
    let start = control.file.checkpoint;
    let path = pg_wal_dir(data_dir).join(segment_name(timeline, start, control.segment_size));
    // A record starts with its total length.
    let mut length = [0u8; 4];
    let file = os_account::open(&path).map_err(PgError::file("open", &path))?;
    file.read_exact_at(&mut length, start.0 % control.segment_size)
        .map_err(PgError::file("read", &path))?;
    let lsn = record_end(
        start,
        u64::from(u32::from_ne_bytes(length)),
        control.segment_size,
        control.page_size,
    );
    Ok(Position { timeline, lsn })
}

/// Whether the WAL from `start` to `end` is only the beginning of one record, which no server can replay.
///
/// A WAL sender splits a record only at a page boundary. The last page must continue the same record, so that a damaged
/// length field does not hide complete records.
pub fn is_partial_record(
    data_dir: &Path,
    start: Lsn,
    end: Position,
    segment_size: u64,
    page_size: u64,
) -> bool {
    /// The offset of `xlp_rem_len` in a page header.
    const REMAINING_LENGTH: u64 = 16;
    // The position of the first WAL byte at or after `at`, skipping a page header.
    let first_byte = |at: u64| match (at % segment_size, at % page_size) {
        (0, _) => Lsn(at + SEGMENT_HEADER),
        (_, 0) => Lsn(at + PAGE_HEADER),
        _ => Lsn(at),
    };
    // Reads the length field at `length_at`, and returns where that many bytes end if they start at `from`.
    let end_by_length = |from: Lsn, length_at: u64| {
        let name = segment_name(end.timeline, Lsn(length_at), segment_size);
        let mut length = [0; 4];
        let file = os_account::open(pg_wal_dir(data_dir).join(name)).ok()?;
        file.read_exact_at(&mut length, length_at % segment_size).ok()?;
        Some(record_end(
            from,
            u64::from(u32::from_ne_bytes(length)),
            segment_size,
            page_size,
        ))
    };
    if start >= end.lsn || !end.lsn.0.is_multiple_of(page_size) {
        return false;
    }
    // A record starts with its total length. It is partial if that reaches past `end`, and it either starts on the last
    // page or ends where the remaining length in that page's header says.
    let (record_start, last_page_start) = (first_byte(start.0), end.lsn.0 - page_size);
    let claimed_end = end_by_length(record_start, record_start.0);
    if claimed_end.is_none_or(|claimed_end| claimed_end <= end.lsn) {
        return false;
    }
    let starts_on_last_page = record_start.0 > last_page_start;
    starts_on_last_page
        || claimed_end == end_by_length(first_byte(last_page_start), last_page_start + REMAINING_LENGTH)
}

/// Returns the end of a record of `length` bytes that starts at `start`, including the page headers that it spans.
fn record_end(start: Lsn, length: u64, segment_size: u64, page_size: u64) -> Lsn {
    let mut at = start.0;
    let mut remaining = length.next_multiple_of(ALIGNMENT);
    loop {
        let page_end = at - at % page_size + page_size;
        let space_in_page = page_end - at;
        if remaining <= space_in_page {
            return Lsn(at + remaining);
        }
        remaining -= space_in_page;
        at = page_end
            + if page_end.is_multiple_of(segment_size) {
                SEGMENT_HEADER
            } else {
                PAGE_HEADER
            };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_formats::TimelineSwitch;
    use proptest::prelude::*;
    use std::fs::File;

    const MIB_16: u64 = 16 << 20;

    #[test]
    fn names_segments_as_the_server_does() {
        let name = segment_name(TimelineId(3), Lsn(0x16_B374_D848), MIB_16);
        assert_eq!(name, "0000000300000016000000B3");
        assert_eq!(
            parse_segment_name(&name, MIB_16),
            Some((TimelineId(3), Lsn(0x16_B300_0000)))
        );
        assert_eq!(parse_segment_name("00000003.history", MIB_16), None);
        assert_eq!(
            parse_segment_name("0000000300000016000000B3.partial", MIB_16),
            None
        );
    }

    #[test]
    fn a_partial_record_is_distinguished_from_a_damaged_length() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(pg_wal_dir(dir.path())).unwrap();
        let (timeline, start) = (TimelineId(5), 8192 - 80);
        let file = File::create(pg_wal_dir(dir.path()).join(segment_name(timeline, Lsn(0), MIB_16))).unwrap();
        // A record of `length` bytes starts 80 bytes before the end of the first page. The second page's header claims
        // that `remaining` bytes of it are left, and the received WAL stops at `end`.
        let partial = |length: u32, remaining: u32, end: u64| {
            file.write_all_at(&length.to_ne_bytes(), start).unwrap();
            file.write_all_at(&remaining.to_ne_bytes(), 8192 + 16).unwrap();
            is_partial_record(
                dir.path(),
                Lsn(start),
                Position {
                    timeline,
                    lsn: Lsn(end),
                },
                MIB_16,
                8192,
            )
        };
        assert!(partial(81, 0, 8192));
        assert!(partial(20_001, 20_001 - 80, 16_384));
        assert!(!partial(80, 0, 8192), "a complete record");
        assert!(!partial(0, 0, 8192), "zeroed WAL");
        assert!(
            !partial(20_001, 12, 16_384),
            "the next page does not continue this record"
        );
        assert!(!partial(20_001, 20_001 - 80, 9000), "not at a page boundary");
    }

    #[test]
    fn a_record_within_a_page_ends_aligned() {
        assert_eq!(
            record_end(Lsn(0x0100_0028), 114, MIB_16, 8192),
            Lsn(0x0100_0028 + 120)
        );
    }

    #[test]
    fn a_record_across_pages_and_segments_skips_their_headers() {
        let start = 0x0100_0000 + 8192 - 16;
        assert_eq!(
            record_end(Lsn(start), 114, MIB_16, 8192),
            Lsn(start + 120 + PAGE_HEADER)
        );
        let start = 0x0200_0000 - 16;
        assert_eq!(
            record_end(Lsn(start), 114, MIB_16, 8192),
            Lsn(start + 120 + SEGMENT_HEADER)
        );
        let start = 0x0100_0000 + 8192 - 120;
        assert_eq!(
            record_end(Lsn(start), 114, MIB_16, 8192),
            Lsn(start + 120),
            "a record that fills its page must not include the next page's header"
        );
    }

    #[test]
    fn wal_before_the_switch_belongs_to_the_ancestor() {
        let switch = |timeline, end| TimelineSwitch {
            timeline: TimelineId(timeline),
            end: Lsn(end),
        };
        let history = TimelineHistory {
            timeline: TimelineId(5),
            switches: vec![switch(1, 100), switch(2, 200)],
        };
        assert_eq!(timeline_of_end(&history, Lsn(99)), TimelineId(1));
        assert_eq!(
            timeline_of_end(&history, Lsn(100)),
            TimelineId(1),
            "the next timeline has no WAL yet"
        );
        assert_eq!(timeline_of_end(&history, Lsn(101)), TimelineId(2));
        assert_eq!(timeline_of_end(&history, Lsn(201)), TimelineId(5));
    }

    #[test]
    fn wal_after_restoring_past_a_failover_is_on_new_timeline() {
        // The restore followed timeline 2, but its target was before the start of that timeline.
        let content = "1\t0/200\tno recovery target specified\n2\t0/100\tbefore 2026-11-21 14:02:59+00\n";
        let history = TimelineHistory::parse(TimelineId(3), content).expect("a history");
        for (end, timeline) in [(0x100, 1), (0x101, 3), (0x200, 3), (0x201, 3)] {
            assert_eq!(
                timeline_of_end(&history, Lsn(end)),
                TimelineId(timeline),
                "{end:x}"
            );
        }
    }

    #[test]
    fn rejects_out_of_range_segment_numbers() {
        // The last eight digits count the segments within 4 GiB, of which there are 256 with 16 MiB each.
        assert_eq!(parse_segment_name("00000001FFFFFFFFFFFFFFFF", MIB_16), None);
        assert_eq!(parse_segment_name("000000010000000000000100", MIB_16), None);
        assert_eq!(
            parse_segment_name("00000001FFFFFFFF000000FF", MIB_16),
            Some((TimelineId(1), Lsn(0xFFFF_FFFF_FF00_0000)))
        );
    }

    fn segment_size() -> impl Strategy<Value = u64> {
        (20..31_u32).prop_map(|bits| 1 << bits)
    }

    proptest! {
        #[test]
        fn segment_names_round_trip(
            timeline in any::<u32>().prop_map(TimelineId),
            lsn in any::<u64>(),
            size in segment_size(),
        ) {
            let name = segment_name(timeline, Lsn(lsn), size);
            prop_assert_eq!(parse_segment_name(&name, size), Some((timeline, Lsn(lsn - lsn % size))));
        }

        #[test]
        fn parses_only_canonical_segment_names(
            name in prop_oneof![
                mangled::any_text(0..30),
                "[0-9A-Fa-f]{24}",
                mangled::text("0000000300000016000000B3"),
            ],
            size in segment_size(),
        ) {
            if let Some((timeline, first)) = parse_segment_name(&name, size) {
                prop_assert_eq!(segment_name(timeline, first, size), name.to_ascii_uppercase());
            }
        }

        #[test]
        fn record_end_is_within_bounds(
            start in 0..u64::MAX / 2,
            length in 0..=1_u32 << 22,
            size in segment_size(),
            page_size_bits in 10..17_u32,
        ) {
            let end = record_end(Lsn(start), u64::from(length), size, 1 << page_size_bits);
            let bytes = u64::from(length).next_multiple_of(ALIGNMENT);
            // An upper bound on the pages that the record touches, including a partial one at each end.
            let pages = bytes / ((1 << page_size_bits) - SEGMENT_HEADER) + 2;
            prop_assert!(end.0 - start >= bytes);
            prop_assert!(end.0 - start <= bytes + pages * SEGMENT_HEADER);
        }
    }
}
