//! Tests of the search for a recovery target in archived WAL.

use super::*;
use crate::backup::backup_metadata::tests::entry;
use crate::restore::plan_error::PlanError;
use crate::restore::planner::plan_reading;
use crate::restore::restore_plan::RestorePlan;
use crate::wal::transaction_records::{POSTGRES_EPOCH_MS, RM_XACT_ID};
use crate::wal::wal_records::tests::{SEGMENT, filler, record, wal};
use pg_formats::{TimelineHistory, TimelineSwitch};
use std::collections::BTreeMap;

const BYTES: u64 = SEGMENT as u64;
const MINUTE: i64 = 60_000;

fn pg_timestamp(ms: i64) -> [u8; 8] {
    ((ms - POSTGRES_EPOCH_MS) * 1000).to_le_bytes()
}

/// Builds a commit record with the flag `XLOG_XACT_HAS_INFO`. Bytes 4 to 8 of the header are the XID.
pub(crate) fn commit(xid: u32, ms: i64) -> Vec<u8> {
    let mut record = record(RM_XACT_ID, 0x80, &[&pg_timestamp(ms)[..], &[1; 40]].concat());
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
    async fn plan(&self, target: RecoveryTarget, exclusive: bool) -> Result<RestorePlan, PlanError> {
        let request = RestoreRequest {
            target: &target,
            exclusive,
            backup: None,
            timeline: None,
        };
        let read = |segment: Segment| std::future::ready(Ok(self.wal.get(&segment).cloned())).boxed();
        plan_reading(&read, &self.backups, &self.inventory, &request, &|_| ()).await
    }

    /// Returns the transactions that a recovery along `plan` commits, from the first segment on.
    fn replayed(&self, plan: &RestorePlan) -> Vec<u32> {
        let last = plan.stop.expect("the target should be resolved").last_record;
        let mut xids = Vec::new();
        for number in 1..=last.0 / BYTES {
            let timeline = if number < 5 { TimelineId(1) } else { plan.timeline };
            let mut reader = RecordReader::new(&self.wal[&Segment::numbered(timeline, number, BYTES)]);
            while let Some(record) = reader.next_record() {
                if number * BYTES + record.offset as u64 <= last.0 {
                    xids.extend(ended_transaction(&record.bytes));
                }
            }
        }
        xids
    }

    /// Returns the timeline and the segment number at which the search locates `target`.
    async fn locate_target(
        &self,
        target: &RecoveryTarget,
        timeline: Option<u32>,
    ) -> Option<(u32, Option<u64>)> {
        let request = RestoreRequest {
            target,
            exclusive: false,
            backup: None,
            timeline: timeline.map(TimelineId),
        };
        let read = |segment: Segment| {
            let content = self.wal.get(&segment).cloned();
            async move { Ok(content) }.boxed()
        };
        let found = locate(&read, &self.backups, &self.inventory, &request, &|_| ()).await;
        let found = found.expect("the search should succeed")?.location;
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
    let plan = fixture
        .plan(RecoveryTarget::Name("nightly".to_owned()), false)
        .await;
    let later_use = plan.map(|it| it.later_use.map(|at| at.0 / BYTES));
    assert_eq!(later_use, Ok(Some(7)));
}

#[tokio::test]
async fn every_time_has_exactly_its_commits_whatever_the_other_clocks_show() {
    let all = [1, 101, 2, 102, 3, 103, 4, 104, 5, 205, 6, 206, 7, 207, 8];
    for skew in [-20 * MINUTE, -MINUTE, 0, MINUTE, 20 * MINUTE] {
        let mut fixture = fixture();
        fixture
            .inventory
            .written_ms
            .values_mut()
            .for_each(|ms| *ms += skew);
        for backup in &mut fixture.backups {
            (backup.ended_ms, backup.stop) = (backup.ended_ms + skew, Lsn(backup.start.0 + BYTES / 4));
        }
        // The abandoned commits of timeline 1 have the same times as those of timeline 2.
        fixture.inventory.remove_segment(TimelineId(1), 5);
        fixture.inventory.remove_segment(TimelineId(1), 6);
        for (count, ms) in (4..=all.len()).zip((5..).map(|halves| halves * MINUTE / 2)) {
            for exclusive in [false, true] {
                let plan = fixture.plan(RecoveryTarget::time_ms(ms), exclusive).await;
                let plan = plan.unwrap_or_else(|error| panic!("{skew} {ms} {exclusive}: {error}"));
                let expected = &all[..count - usize::from(exclusive)];
                assert_eq!(fixture.replayed(&plan), expected, "{skew} {ms} {exclusive}");
                let backup = fixture.backups.iter().find(|it| it.id == plan.backup).unwrap();
                assert!(Some(backup.stop) <= plan.stop.unwrap().next_record, "{skew} {ms}");
            }
        }
    }
}

#[tokio::test]
async fn a_time_after_the_last_commit_is_refused_with_a_possible_target() {
    let (fixture, last) = (fixture(), 8 * MINUTE + MINUTE / 2);
    let printed = fixture
        .plan(RecoveryTarget::Latest, false)
        .await
        .unwrap()
        .last_commit_us;
    assert_eq!(printed, Some(last * 1_000));
    let plan = fixture.plan(RecoveryTarget::time_ms(last), false).await;
    assert_eq!(fixture.replayed(&plan.unwrap()).last(), Some(&208));
    for (ms, is_in_future) in [(last + 1, false), (9_000_000_000_000, true)] {
        let error = fixture
            .plan(RecoveryTarget::time_ms(ms), false)
            .await
            .unwrap_err()
            .to_string();
        assert_eq!(error.contains("in the future"), is_in_future, "{error}");
        let suggested = error
            .split_once("--to-lsn ")
            .unwrap()
            .1
            .split(' ')
            .next()
            .unwrap();
        let plan = fixture
            .plan(RecoveryTarget::Lsn(suggested.parse().unwrap()), false)
            .await;
        assert_eq!(fixture.replayed(&plan.unwrap()).last(), Some(&208));
    }
}

#[tokio::test]
async fn a_time_in_missing_wal_is_refused_whatever_the_other_clocks_show() {
    for skew in [-20 * MINUTE, 0, 20 * MINUTE] {
        let mut fixture = fixture();
        fixture.inventory.remove_segment(TimelineId(1), 3);
        fixture
            .inventory
            .written_ms
            .values_mut()
            .for_each(|ms| *ms += skew);
        fixture.backups[1].from_standby = true;
        fixture.backups[1].ended_ms += skew;
        let within = fixture.plan(RecoveryTarget::time_ms(3 * MINUTE), false).await;
        assert!(within.is_err(), "{skew}: {within:?}");
        assert!(
            fixture
                .plan(RecoveryTarget::time_ms(2 * MINUTE), false)
                .await
                .is_ok()
        );
    }
    let mut damaged = fixture();
    damaged.wal.remove(&Segment::numbered(TimelineId(1), 3, BYTES));
    let within = damaged.plan(RecoveryTarget::time_ms(3 * MINUTE), false).await;
    assert!(matches!(within, Err(PlanError::SearchFailed(_))), "{within:?}");
}

#[tokio::test]
async fn transactions_and_restore_points_are_resolved_or_refused() {
    let (fixture, name) = (fixture(), |name: &str| RecoveryTarget::Name(name.to_owned()));
    for (target, exclusive, last) in [
        (RecoveryTarget::Xid(103), false, Some(103)),
        (RecoveryTarget::Xid(103), true, Some(3)),
        (name("in 3"), true, Some(3)),
        (RecoveryTarget::Xid(999), false, None),
        (name("mistyped"), false, None),
    ] {
        let plan = fixture.plan(target.clone(), exclusive).await;
        let replayed = plan.map(|plan| fixture.replayed(&plan).pop().unwrap());
        assert_eq!(
            replayed,
            last.ok_or(PlanError::TargetNotFound),
            "{target:?} {exclusive}"
        );
    }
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
            exclusive: false,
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

/// If recovery stops before its target timeline begins, PostgreSQL writes an invalid timeline history.
#[tokio::test]
async fn a_named_backup_follows_only_the_timeline_of_its_target() {
    let fixture = fixture();
    let read = |segment: Segment| {
        let content = fixture.wal.get(&segment).cloned();
        async move { Ok(content) }.boxed()
    };
    for (target, timeline) in [
        (RecoveryTarget::Xid(104), 1),
        (RecoveryTarget::Name("in 4".to_owned()), 1),
        (RecoveryTarget::Name("in 7".to_owned()), 2),
    ] {
        let request = RestoreRequest {
            target: &target,
            exclusive: false,
            backup: Some("old"),
            timeline: None,
        };
        let plan = plan_reading(&read, &fixture.backups, &fixture.inventory, &request, &|_| ()).await;
        let plan = plan.expect("planning should succeed");
        assert_eq!(
            (plan.backup.as_str(), plan.timeline),
            ("old", TimelineId(timeline)),
            "{target:?}"
        );
    }
}
