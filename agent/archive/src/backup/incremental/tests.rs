//! Tests the choice of a parent for an incremental backup. Other modules' tests use the fixtures.

use super::*;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineSwitch};

pub(crate) const MIB: u64 = 1 << 20;

/// Returns a full backup that starts at byte 40 and stops at byte 400 of WAL segment number `segment`.
pub(crate) fn entry(id: &str, timeline: u32, segment: u64) -> BackupMetadata {
    BackupMetadata {
        id: id.to_owned(),
        cluster: "demo".to_owned(),
        incarnation: "77".to_owned(),
        system_id: SystemId(77),
        node: "n1".to_owned(),
        from_standby: true,
        server_version: 180_000,
        segment_bytes: MIB,
        timeline: TimelineId(timeline),
        start: Lsn(segment * MIB + 40),
        stop: Lsn(segment * MIB + 400),
        begun_ms: 1,
        ended_ms: i64::try_from(segment).expect("small"),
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

/// Returns a chain of a full backup, an incremental one from WAL summaries, and one from pgctl's block comparison.
/// Only the last kind has `blocks`.
pub(crate) fn chain_from_summaries() -> [BackupMetadata; 3] {
    let mut entries = [
        entry("full", 1, 2),
        entry("summaries", 1, 4),
        entry("compared", 1, 6),
    ];
    entries[1].parent = Some("full".to_owned());
    entries[2].parent = Some("summaries".to_owned());
    entries[2].blocks = Some(repository::BlockIndexInfo {
        files_hash: String::new(),
        packed: true,
        source_bytes: 0,
        resumed_parts: 0,
        checksums: None,
    });
    entries
}

#[test]
fn a_chain_from_wal_summaries_is_not_continued() {
    let entries = chain_from_summaries();
    // The last argument of `reason_for_full` is the maximum chain length.
    let is_full = ["full", "summaries", "compared"].map(|id| reason_for_full(&entries, id, 7).is_some());
    assert_eq!(is_full, [false, true, true]);
    assert!(reason_for_full(&entries, "full", 1).is_some());
}

#[test]
fn a_parent_is_complete_unexpired_and_in_the_timeline_history() {
    // Timeline 2 forks in segment 6, so the backup in segment 7 of timeline 1 is not in its history.
    let fork = TimelineSwitch {
        timeline: TimelineId(1),
        end: Lsn(6 * MIB + 50),
    };
    let history = TimelineHistory {
        timeline: TimelineId(2),
        switches: vec![fork],
    };
    let archived = Inventory {
        segment_bytes: MIB,
        segments: BTreeMap::from([
            (TimelineId(1), (3..=7).collect()),
            (TimelineId(2), (6..=8).collect()),
        ]),
        histories: BTreeMap::from([(TimelineId(2), history)]),
        ..Inventory::default()
    };
    let entries = [
        entry("before", 1, 4),
        entry("abandoned", 1, 7),
        entry("after", 2, 7),
        entry("going", 2, 8),
        entry("without its wal", 2, 9),
    ];
    // The backup `going` is marked for deletion. The due time does not matter.
    let expiring = BTreeMap::from([("going".to_owned(), 1)]);
    let eligible = |timeline| -> Vec<&str> {
        let eligible = |entry: &&BackupMetadata| {
            can_be_parent(entry, &entries, &archived, &expiring, TimelineId(timeline))
        };
        entries
            .iter()
            .filter(eligible)
            .map(|entry| entry.id.as_str())
            .collect()
    };
    assert_eq!(eligible(2), ["before", "after"]);
    assert_eq!(eligible(1), ["before", "abandoned"]);
}

#[test]
fn scheduled_backup_is_incremental_only_if_configured_and_safe() {
    // The arguments are `full_every`, `requested` and `is_retry`.
    assert_eq!(scheduled_scope(1, false, false), BackupScope::Full(None));
    assert_eq!(
        scheduled_scope(7, false, false),
        BackupScope::Incremental { chain_max: 7 }
    );
    assert!(matches!(
        scheduled_scope(7, true, false),
        BackupScope::Full(Some(_))
    ));
    assert!(matches!(
        scheduled_scope(7, false, true),
        BackupScope::Full(Some(_))
    ));
}
