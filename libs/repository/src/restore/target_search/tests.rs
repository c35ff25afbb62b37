//! Tests of the search for a recovery target in archived WAL.

use super::*;
use crate::backup::backup_metadata::tests::entry;
use crate::wal::wal_records::tests::{SEGMENT, filler, record, wal};
use pg_formats::{TimelineHistory, TimelineId, TimelineSwitch};
use std::collections::BTreeMap;

const BYTES: u64 = SEGMENT as u64;
const MINUTE: i64 = 60_000;

fn pg_timestamp(ms: i64) -> [u8; 8] {
    ((ms - POSTGRES_EPOCH_MS) * 1000).to_le_bytes()
}

/// Builds a commit record with the flag that `XACT_OPMASK` removes. Bytes 4 to 8 of the header are the XID.
pub(crate) fn commit(xid: u32, ms: i64) -> Vec<u8> {
    let mut record = record(
        RM_XACT_ID,
        COMMIT | 0x80,
        &[&pg_timestamp(ms)[..], &[1; 40]].concat(),
    );
    record[4..8].copy_from_slice(&xid.to_le_bytes());
    record
}

pub(crate) fn restore_point(name: &str) -> Vec<u8> {
    let mut data = pg_timestamp(0).to_vec();
    data.extend(name.as_bytes());
    data.resize(72, 0);
    record(RESTORE_POINT.0, RESTORE_POINT.1, &data)
}

/// Timeline 1 has segments 1 to 6. Timeline 2 forks in the middle of segment 5, and has segments 5 to 8.
///
/// Segment N starts with a commit of XID N at minute N, and the restore point "in N". Its second half has a commit
/// of XID 100 * timeline + N, half a minute later. Segments 3 and 7 also have the restore point "nightly".
struct Fixture {
    inventory: Inventory,
    wal: BTreeMap<Segment, Vec<u8>>,
    backups: Vec<BackupMetadata>,
}

fn fixture() -> Fixture {
    let mut segments = BTreeMap::new();
    let mut inventory = Inventory {
        segment_bytes: BYTES,
        ..Inventory::default()
    };
    let fork = 5 * BYTES + BYTES / 2;
    for (timeline, numbers) in [(1, 1..=6), (2, 5..=8)] {
        for number in numbers {
            let xid = u32::try_from(number).expect("the number should fit into a u32");
            let ms = i64::from(xid) * MINUTE;
            let mut records = vec![commit(xid, ms), restore_point(&format!("in {number}"))];
            if [3, 7].contains(&number) {
                records.push(restore_point("nightly"));
            }
            // The second half of the segment is specific to its timeline.
            records.extend(filler(SEGMENT / 2));
            records.push(commit(xid + 100 * timeline, ms + MINUTE / 2));
            let segment = Segment::numbered(TimelineId(timeline), number, BYTES);
            segments.insert(segment, wal(48 * 4, &records).0);
            let archived = inventory.segments.entry(TimelineId(timeline)).or_default();
            archived.insert(number);
            inventory
                .written_ms
                .insert((TimelineId(timeline), number), ms + MINUTE);
        }
    }
    let switch = TimelineSwitch {
        timeline: TimelineId(1),
        end: Lsn(fork),
    };
    let second = TimelineHistory::new(TimelineId(2), vec![switch]);
    inventory.histories.insert(TimelineId(2), second);
    let backup = |id, timeline, number: u64, ms| entry(id, timeline, number * BYTES, number * BYTES + 64, ms);
    Fixture {
        inventory,
        wal: segments,
        backups: vec![
            backup("old", 1, 2, 2 * MINUTE),
            backup("new", 1, 4, 4 * MINUTE),
            backup("left", 1, 6, 6 * MINUTE),
            backup("last", 2, 7, 7 * MINUTE),
        ],
    }
}

impl Fixture {
    /// Returns the timeline and the segment number at which the search locates `target`.
    async fn locate_target(
        &self,
        target: &RecoveryTarget,
        timeline: Option<u32>,
    ) -> Option<(u32, Option<u64>)> {
        let request = RestoreRequest {
            target,
            backup: None,
            timeline: timeline.map(TimelineId),
        };
        let read = |segment: Segment| {
            let content = self.wal.get(&segment).cloned();
            async move { Ok(content) }.boxed()
        };
        let found = locate(&read, &self.backups, &self.inventory, &request, &|_| ()).await;
        let found = found.expect("the search should succeed")?;
        Some((found.timeline.0, found.at.map(|at| at.0 / BYTES)))
    }
}

#[tokio::test]
async fn finds_xid_or_restore_point_in_current_history() {
    let fixture = fixture();
    let name = |name: &str| RecoveryTarget::Name(name.to_owned());
    // Each case has the target, the timeline that the operator chose, and the expected timeline and segment number.
    for (target, timeline, found) in [
        (RecoveryTarget::Xid(3), None, (1, Some(3))),
        (RecoveryTarget::Xid(5 + (7 << 32)), None, (1, Some(5))),
        (RecoveryTarget::Xid(205), None, (2, Some(5))),
        (RecoveryTarget::Xid(105), None, (2, None)),
        (RecoveryTarget::Xid(105), Some(1), (1, Some(5))),
        (RecoveryTarget::Xid(106), Some(1), (1, Some(6))),
        (name("in 4"), None, (1, Some(4))),
        (name("in 8"), None, (2, Some(8))),
        (name("in"), None, (2, None)),
        // The backup in segment 7 precedes the restore point there, so the one in segment 3 is not reached.
        (name("nightly"), None, (2, Some(7))),
        (name("nightly"), Some(1), (1, Some(3))),
    ] {
        let located = fixture.locate_target(&target, timeline).await;
        assert_eq!(located, Some(found), "{target:?} {timeline:?}");
    }
}

#[tokio::test]
async fn duplicate_restore_point_resolves_to_first_after_backup() {
    let mut fixture = fixture();
    fixture.backups.retain(|entry| entry.id == "old");
    let located = fixture
        .locate_target(&RecoveryTarget::Name("nightly".to_owned()), None)
        .await;
    assert_eq!(
        located,
        Some((1, Some(3))),
        "the first restore point after the backup must be found"
    );
}

#[tokio::test]
async fn time_after_last_commit_has_no_stopping_point() {
    let fixture = fixture();
    let read = |segment: Segment| {
        let content = fixture.wal.get(&segment).cloned();
        async move { Ok(content) }.boxed()
    };
    let newest = &fixture.backups[3];
    let spans = fixture
        .inventory
        .recovery_ranges(TimelineId(2), newest.start, TimelineId(2));
    let last = 8 * MINUTE + MINUTE / 2;
    for (ms, has_later_commit) in [(last - 1, true), (last, false)] {
        let target = RecoveryTarget::time_ms(ms);
        let search = TargetSearch {
            read: &read,
            progress: &|_| (),
            inventory: &fixture.inventory,
            spans: spans.clone().expect("the timeline history should be known"),
            target: &target,
        };
        let later = search
            .find_stop_before(Lsn(u64::MAX))
            .await
            .expect("the search should succeed");
        assert_eq!(later.is_some(), has_later_commit, "{ms}");
    }
}

#[tokio::test]
async fn time_target_resolves_to_timeline_active_then() {
    let mut fixture = fixture();
    let half = MINUTE / 2;
    for (target, found) in [
        (RecoveryTarget::time_ms(4 * MINUTE), (1, Some(5))),
        (RecoveryTarget::time_ms(5 * MINUTE - 1), (1, Some(5))),
        // The next commit is on timeline 2.
        (RecoveryTarget::time_ms(5 * MINUTE), (2, None)),
        (RecoveryTarget::time_ms(7 * MINUTE), (2, None)),
        (RecoveryTarget::Lsn(Lsn(4 * BYTES)), (1, Some(5))),
        (RecoveryTarget::Lsn(Lsn(5 * BYTES + BYTES / 2)), (2, None)),
        (RecoveryTarget::Lsn(Lsn(5 * BYTES + BYTES / 2 - 1)), (2, None)),
    ] {
        assert_eq!(
            fixture.locate_target(&target, None).await,
            Some(found),
            "{target:?}"
        );
        assert_eq!(
            fixture.locate_target(&target, Some(2)).await,
            None,
            "no search is needed if the operator has chosen the timeline"
        );
    }
    // Nothing of timeline 2 is archived yet.
    fixture.inventory.segments.remove(&TimelineId(2));
    fixture.backups.truncate(2);
    let before = fixture
        .locate_target(&RecoveryTarget::time_ms(4 * MINUTE), None)
        .await;
    assert_eq!(before, Some((1, Some(4))), "a commit follows {half} ms later");
    let unknown = fixture
        .locate_target(&RecoveryTarget::time_ms(4 * MINUTE + half), None)
        .await;
    assert_eq!(unknown, Some((2, None)));
}

#[tokio::test]
async fn a_named_backup_must_end_before_every_kind_of_target() {
    let mut fixture = fixture();
    // This backup ends after the first commit of its segment, and before the second.
    fixture.backups[1].stop = Lsn(4 * BYTES + BYTES / 4);
    let read = |segment: Segment| {
        let content = fixture.wal.get(&segment).cloned();
        async move { Ok(content) }.boxed()
    };
    let name = |name: &str| RecoveryTarget::Name(name.to_owned());
    for (target, is_possible) in [
        (RecoveryTarget::time_ms(4 * MINUTE - 1), false),
        (RecoveryTarget::time_ms(4 * MINUTE), true),
        (RecoveryTarget::Lsn(Lsn(4 * BYTES)), false),
        (RecoveryTarget::Lsn(fixture.backups[1].stop), true),
        (RecoveryTarget::Xid(3), false),
        (RecoveryTarget::Xid(4), false),
        (RecoveryTarget::Xid(104), true),
        (name("in 2"), false),
        (name("in 4"), false),
        (name("in 7"), true),
        // The name occurs before and after the backup.
        (name("nightly"), true),
    ] {
        let request = RestoreRequest {
            target: &target,
            backup: Some("new"),
            timeline: None,
        };
        match plan_reading(&read, &fixture.backups, &fixture.inventory, &request, &|_| ()).await {
            Ok(plan) => assert!(is_possible && plan.backup == "new", "{target:?}"),
            Err(error) => assert!(
                !is_possible && matches!(error, PlanError::EndsAfterTarget { .. }),
                "{target:?}: {error}"
            ),
        }
    }
}
