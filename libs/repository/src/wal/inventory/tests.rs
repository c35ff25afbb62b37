//! Tests gap detection and recovery ranges, and provides inventories for other tests.

use super::*;
use pg_formats::TimelineSwitch;

pub(crate) const MIB: u64 = 1 << 20;

/// Builds an inventory of 1 MiB segments. `segments` pairs a timeline with a range of archived segment numbers.
/// `histories` pairs a timeline with its ancestors, each given as a timeline and the LSN at which it ends.
pub(crate) fn inventory_with(
    segments: &[(u32, std::ops::RangeInclusive<u64>)],
    histories: &[(u32, &[(u32, u64)])],
) -> Inventory {
    let mut inventory = Inventory {
        segment_bytes: MIB,
        ..Inventory::default()
    };
    for (timeline, range) in segments {
        let archived = inventory.segments.entry(TimelineId(*timeline)).or_default();
        archived.extend(range.clone());
    }
    for (timeline, switches) in histories {
        let switches = switches.iter().map(|(timeline, end)| TimelineSwitch {
            timeline: TimelineId(*timeline),
            end: Lsn(*end),
        });
        let history = TimelineHistory::new(TimelineId(*timeline), switches.collect());
        inventory.histories.insert(history.timeline, history);
    }
    inventory
}

/// Returns the timeline and the number of missing segments of each gap.
fn gap_sizes(gaps: &[WalGap]) -> Vec<(u32, u64)> {
    gaps.iter().map(|gap| (gap.timeline.0, gap.segments)).collect()
}

#[test]
fn unarchived_segments_before_failover_are_a_gap() {
    // The old primary archived up to segment 6, and the new timeline begins in the middle of segment 10.
    let history: &[(u32, u64)] = &[(1, 10 * MIB + 5)];
    let inventory = inventory_with(&[(1, 3..=6), (2, 10..=12)], &[(2, history)]);
    let gaps = inventory.wal_gaps();
    assert_eq!(gap_sizes(&gaps), [(1, 3)]);
    assert_eq!(gaps[0].first, inventory.segment_name(TimelineId(1), 7));
    assert_eq!(gaps[0].last, inventory.segment_name(TimelineId(1), 9));
}

#[test]
fn fork_segment_is_not_a_gap_on_old_timeline() {
    for end in [10 * MIB, 10 * MIB + 1, 11 * MIB - 1] {
        let history: &[(u32, u64)] = &[(1, end)];
        let inventory = inventory_with(&[(1, 3..=9), (2, 10..=12)], &[(2, history)]);
        assert_eq!(gap_sizes(&inventory.wal_gaps()), [], "fork at {end}");
    }
}

#[test]
fn finds_gaps_at_start_and_middle_of_timeline() {
    let history: &[(u32, u64)] = &[(1, 10 * MIB + 5)];
    let inventory = inventory_with(&[(1, 3..=4), (1, 6..=9), (2, 12..=12)], &[(2, history)]);
    assert_eq!(gap_sizes(&inventory.wal_gaps()), [(1, 1), (2, 2)]);
    let empty = inventory_with(&[], &[(2, history)]);
    assert_eq!(
        gap_sizes(&empty.wal_gaps()),
        [],
        "no segment is known to have existed"
    );
    let all_gone = inventory_with(&[(2, 10..=10)], &[(2, history)]);
    assert_eq!(
        gap_sizes(&all_gone.wal_gaps()),
        [],
        "the parent was never archived"
    );
}

#[test]
fn wal_from_before_archiving_is_reported_only_if_a_backup_needs_it() {
    let inventory = inventory_with(&[(5, 7..=8), (5, 10..=10)], &[(5, &[(1, MIB)])]);
    assert_eq!(gap_sizes(&inventory.reportable_gaps(&[])), [(5, 1)]);
    let mut backup = crate::backup::backup_metadata::tests::entry("old", 5, 0, 0, 0);
    backup.start = Lsn(6 * MIB);
    assert_eq!(gap_sizes(&inventory.reportable_gaps(&[backup])), [(5, 6), (5, 1)]);
}

#[test]
fn expired_wal_is_not_a_gap() {
    let history: &[(u32, u64)] = &[(1, 10 * MIB + 5)];
    let mut inventory = inventory_with(&[(1, 3..=4), (2, 16..=17), (2, 20..=22)], &[(2, history)]);
    assert_eq!(gap_sizes(&inventory.wal_gaps()), [(1, 5), (2, 6), (2, 2)]);
    let span = |timeline, first, last| SegmentRange {
        timeline: TimelineId(timeline),
        first,
        last,
    };
    inventory.expired = vec![span(1, 1, 9), span(2, 10, 12), span(2, 14, 15), span(3, 1, 99)];
    assert_eq!(gap_sizes(&inventory.wal_gaps()), [(2, 1), (2, 2)]);
    let second_timeline = span(2, 10, 22);
    assert_eq!(
        inventory.gaps_in(second_timeline).len(),
        2,
        "a restore still lacks these segments"
    );
}

#[test]
fn recovery_ranges_follow_timeline_history() {
    let third: &[(u32, u64)] = &[(1, 10 * MIB + 5), (2, 10 * MIB + 9)];
    let second: &[(u32, u64)] = &[(1, 10 * MIB + 5)];
    let inventory = inventory_with(&[(1, 3..=9), (3, 10..=14)], &[(2, second), (3, third)]);
    let spans = inventory
        .recovery_ranges(TimelineId(1), Lsn(4 * MIB), TimelineId(3))
        .expect("timeline 3 should be reachable");
    let span = |timeline, first, last| SegmentRange {
        timeline: TimelineId(timeline),
        first,
        last,
    };
    assert_eq!(
        spans,
        [span(1, 4, 9), span(3, 10, u64::MAX)],
        "timeline 2 has no segment of its own"
    );
    assert_eq!(
        inventory.last_reachable_segment(&spans),
        Some((TimelineId(3), 14))
    );
    assert_eq!(
        inventory.recovery_ranges(TimelineId(1), Lsn(11 * MIB), TimelineId(3)),
        None,
        "the fork precedes that LSN"
    );
    assert_eq!(
        inventory.recovery_ranges(TimelineId(4), Lsn(0), TimelineId(3)),
        None
    );
    // A restore that targeted timeline 2, but ended before that timeline begins.
    let after_restore: &[(u32, u64)] = &[(1, 10 * MIB + 5), (2, 6 * MIB + 5)];
    let restored = inventory_with(&[], &[(2, second), (3, after_restore)]);
    assert_eq!(
        restored.recovery_ranges(TimelineId(1), Lsn(4 * MIB), TimelineId(3)),
        Some(vec![span(1, 4, 5), span(3, 6, u64::MAX)])
    );
    assert_eq!(
        restored.recovery_ranges(TimelineId(1), Lsn(7 * MIB), TimelineId(3)),
        None
    );
    let with_gap = inventory_with(&[(1, 4..=5), (1, 7..=9), (3, 10..=14)], &[(3, third)]);
    let spans = with_gap
        .recovery_ranges(TimelineId(1), Lsn(4 * MIB), TimelineId(3))
        .expect("timeline 3 should be reachable");
    assert_eq!(with_gap.last_reachable_segment(&spans), Some((TimelineId(1), 5)));
}

#[test]
fn the_gap_of_a_backup_from_before_archiving_ends_with_that_backup() {
    let backup = |id: &str, segment: u64, ended_ms: i64| {
        let mut backup = crate::backup::backup_metadata::tests::entry(id, 5, 0, 0, ended_ms);
        (backup.start, backup.stop) = (Lsn(segment * MIB), Lsn(segment * MIB + 1));
        backup.begun_ms = ended_ms - 1;
        backup
    };
    let backups = [backup("early", 3, 100), backup("complete", 8, 300)];
    let inventory = inventory_with(&[(5, 7..=8), (5, 10..=10)], &[(5, &[(1, MIB)])]);
    assert_eq!(gap_sizes(&inventory.reportable_gaps(&backups)), [(5, 6), (5, 1)]);
    assert_eq!(gap_sizes(&inventory.reportable_gaps(&backups[1..])), [(5, 1)]);

    assert!(inventory.is_superseded_without_wal(&backups[0], &backups));
    assert!(!inventory.is_superseded_without_wal(&backups[0], &backups[..1]));
    assert!(!inventory.is_superseded_without_wal(&backups[1], &backups));
}
