//! Tests the WAL and the ancestors that a backup needs. Other modules' tests use the fixtures.

use super::*;
use crate::chain;
use crate::wal::inventory::Inventory;
use crate::wal::inventory::tests::{MIB, inventory_with};

// Segments are 1 MiB in these tests. `inventory_with` takes the archived segments as (timeline, segment numbers),
// and the histories as (timeline, [(ancestor timeline, LSN at which it ended)]).

/// Returns a full backup on `timeline` that needs the WAL from LSN `start` to LSN `stop`.
pub(crate) fn entry(id: &str, timeline: u32, start: u64, stop: u64, ended_ms: i64) -> BackupMetadata {
    BackupMetadata {
        id: id.to_owned(),
        cluster: "demo".to_owned(),
        incarnation: "1".to_owned(),
        system_id: SystemId(1),
        node: "n2".to_owned(),
        from_standby: true,
        server_version: 150_000,
        segment_bytes: MIB,
        timeline: TimelineId(timeline),
        start: Lsn(start),
        stop: Lsn(stop),
        begun_ms: ended_ms - 10,
        ended_ms,
        parts: Vec::new().into(),
        bytes: 0,
        hash: String::new(),
        stored_bytes: 0,
        manifest_hash: String::new(),
        parent: None,
        tablespaces: Vec::new(),
        marks: Default::default(),
        damage: Vec::new(),
        behind_bytes: None,
        damaged_pages: false,
        blocks: None,
    }
}

#[test]
fn a_backup_is_complete_only_with_its_wal() {
    let backup = entry("b", 1, 4 * MIB + 40, 6 * MIB, 0);
    let missing_segments = |inventory: &Inventory| {
        backup
            .missing_wal(inventory)
            .iter()
            .map(|gap| gap.segments)
            .sum::<u64>()
    };
    assert_eq!(missing_segments(&inventory_with(&[(1, 4..=5)], &[])), 0);
    assert_eq!(missing_segments(&inventory_with(&[(1, 5..=5)], &[])), 1);
    assert_eq!(missing_segments(&inventory_with(&[], &[])), 2);
    // This backup ends one byte later, so it also needs segment 6.
    let further = entry("b", 1, 4 * MIB + 40, 6 * MIB + 1, 0);
    assert_eq!(further.missing_wal(&inventory_with(&[(1, 4..=5)], &[])).len(), 1);
}

#[test]
fn incremental_backup_needs_all_ancestors() {
    let mut all: Vec<BackupMetadata> = (0..4)
        .map(|n| entry(&n.to_string(), 1, MIB, 2 * MIB, n))
        .collect();
    all[1].parent = Some("0".to_owned());
    all[2].parent = Some("1".to_owned());
    all[3].parent = Some("gone".to_owned());
    let ids = |id| chain(&all, id).map(|found| found.iter().map(|it| it.id.clone()).collect::<Vec<_>>());
    assert_eq!(ids("0"), Some(vec!["0".to_owned()]));
    assert_eq!(ids("2").map(|found| found.join(" ")), Some("0 1 2".to_owned()));
    assert_eq!(ids("3"), None);
    let mut cycle = all.clone();
    cycle[0].parent = Some("2".to_owned());
    assert_eq!(chain(&cycle, "1"), None, "a cycle has no full backup");
    let complete = complete_backups(&all, &inventory_with(&[(1, 1..=1)], &[]));
    assert_eq!(complete.len(), 3);
}

#[test]
fn timeline_forked_before_backup_end_is_unreachable() {
    let history: &[(u32, u64)] = &[(1, 5 * MIB + 9)];
    let inventory = inventory_with(&[(1, 4..=6), (2, 5..=5)], &[(2, history)]);
    for (stop, reaches) in [(5 * MIB, true), (5 * MIB + 9, true), (5 * MIB + 10, false)] {
        let backup = entry("b", 1, 4 * MIB + 40, stop, 0);
        assert_eq!(backup.can_reach(&inventory, TimelineId(2)), reaches, "{stop}");
        assert!(backup.can_reach(&inventory, TimelineId(1)));
    }
    let later = entry("b", 2, 5 * MIB + 10, 6 * MIB, 0);
    assert!(
        !later.can_reach(&inventory, TimelineId(1)),
        "an earlier timeline is unreachable"
    );
}

#[test]
fn restore_to_before_failover_abandons_backups_on_both_timelines() {
    // A recovery targeted timeline 2, which begins in segment 9, but ended in segment 6.
    let second: &[(u32, u64)] = &[(1, 9 * MIB + 9)];
    let third: &[(u32, u64)] = &[(1, 9 * MIB + 9), (2, 6 * MIB + 9)];
    let inventory = inventory_with(&[], &[(2, second), (3, third)]);
    // Each case has a backup's timeline, start and stop, whether it can reach timelines 2 and 3, and its start
    // timeline.
    for (timeline, start, stop, reaches, origin_timeline) in [
        (1, 4 * MIB, 5 * MIB, [true, true], 1),
        (1, 6 * MIB, 6 * MIB + 9, [true, true], 1),
        (1, 6 * MIB, 6 * MIB + 10, [true, false], 1),
        (1, 7 * MIB, 8 * MIB, [true, false], 1),
        (2, 8 * MIB, 10 * MIB, [true, false], 1),
        (2, 10 * MIB, 11 * MIB, [true, false], 2),
        (3, 6 * MIB, 7 * MIB, [false, true], 1),
        (3, 7 * MIB, 8 * MIB, [false, true], 3),
    ] {
        let backup = entry("b", timeline, start, stop, 0);
        let found = [2, 3].map(|to| backup.can_reach(&inventory, TimelineId(to)));
        assert_eq!(found, reaches, "{timeline} {start:x} {stop:x}");
        assert_eq!(
            backup.start_timeline(&inventory),
            TimelineId(origin_timeline),
            "{timeline} {start:x} {stop:x}"
        );
    }
}

#[test]
fn fork_segment_may_exist_only_on_next_timeline() {
    let history: &[(u32, u64)] = &[(1, 5 * MIB + 9)];
    // The primary crashed just after the backup, so segment 5 was never completed on timeline 1.
    let inventory = inventory_with(&[(1, 4..=4), (2, 5..=5)], &[(2, history)]);
    let gap_count = |stop| entry("b", 1, 4 * MIB + 40, stop, 0).missing_wal(&inventory).len();
    assert_eq!(gap_count(5 * MIB + 9), 0);
    assert_eq!(gap_count(5 * MIB + 10), 1, "the backup ends after the fork");
    assert_eq!(gap_count(7 * MIB), 1, "the backup ends long after the fork");
    let incomplete = inventory_with(&[(2, 5..=5)], &[(2, history)]);
    assert_eq!(
        entry("b", 1, 4 * MIB + 40, 5 * MIB + 1, 0)
            .missing_wal(&incomplete)
            .len(),
        1,
        "segment 4 is missing"
    );
}

#[test]
fn standby_backup_may_start_on_previous_timeline() {
    let history: &[(u32, u64)] = &[(1, 5 * MIB + 9)];
    let backup = entry("b", 2, 4 * MIB + 40, 6 * MIB, 0);
    assert_eq!(
        backup.missing_wal(&inventory_with(&[(1, 4..=4), (2, 5..=5)], &[(2, history)])),
        []
    );
    assert_eq!(
        backup
            .missing_wal(&inventory_with(&[(2, 5..=5)], &[(2, history)]))
            .len(),
        1
    );
}
