//! Tests of retention decisions, one scenario each.
//!
//! One WAL segment is written per hour, so a segment's number is also its hour. `backup` takes an ID, a timeline and an
//! hour. `outcome` returns the kept backups and the expired WAL as (timeline, first segment, last segment).
//!
//! `inventory_with` builds the archive from two lists: the segment ranges of each timeline, and each timeline's
//! history, which consists of pairs of parent timeline and fork LSN. A segment has the size `MIB`.

use super::*;
use crate::backup::backup_metadata::BackupMetadata;
use crate::backup::backup_metadata::tests::entry;
use crate::retention::pins::{DrillProof, Pin};
use crate::wal::inventory::Inventory;
use crate::wal::inventory::tests::{MIB, inventory_with};
use pg_formats::TimelineId;

const HOUR: i64 = 3_600_000;
const HOURS_PER_DAY: u64 = 24;

/// Sets times and sizes as if one segment were written per hour and archived at its end.
pub(super) fn with_hourly_timestamps(mut inventory: Inventory) -> Inventory {
    for (timeline, numbers) in &inventory.segments {
        for number in numbers.iter() {
            let at = i64::try_from(number + 1).expect("the hour should fit into an i64") * HOUR;
            inventory.written_ms.insert((*timeline, number), at);
            inventory.sizes.insert((*timeline, number), 100);
        }
    }
    inventory
}

/// Returns a backup that was taken in the middle of `hour` and needs only that hour's segment.
pub(super) fn backup(id: &str, timeline: u32, hour: u64) -> BackupMetadata {
    let ended = i64::try_from(hour).expect("the hour should fit into an i64") * HOUR + HOUR / 2;
    let mut metadata = entry(id, timeline, hour * MIB + 40, hour * MIB + 400, ended);
    metadata.stored_bytes = 7;
    metadata.server_version = 170_012;
    metadata
}

/// Like `backup`, for an incremental backup on timeline 1.
fn incremental(id: &str, parent_id: &str, hour: u64) -> BackupMetadata {
    BackupMetadata {
        parent: Some(parent_id.to_owned()),
        ..backup(id, 1, hour)
    }
}

/// Returns a pin that exempts `backup` from retention until `until_ms`. A legal `hold` never expires.
fn pin(backup: &str, until_ms: Option<i64>, hold: bool) -> Pin {
    Pin {
        backup: backup.to_owned(),
        until_ms,
        hold,
        reason: String::new(),
        at_ms: 0,
    }
}

struct Fixture {
    /// The backups of the cluster that replaced this one in a major upgrade.
    successors: Vec<BackupMetadata>,
    backups: Vec<BackupMetadata>,
    inventory: Inventory,
    pins: Vec<Pin>,
    /// The records of successful restore drills, which are test restores of a backup.
    proofs: Vec<DrillProof>,
    now_hour: u64,
}

impl Fixture {
    /// Returns a fixture with `hours` hours of WAL on one timeline.
    fn new(hours: u64, backups: Vec<BackupMetadata>) -> Fixture {
        Fixture {
            backups,
            inventory: with_hourly_timestamps(inventory_with(&[(1, 0..=hours - 1)], &[])),
            pins: Vec::new(),
            proofs: Vec::new(),
            now_hour: hours,
            successors: Vec::new(),
        }
    }

    fn decide(&self, policy: &RetentionPolicy) -> RetentionDecision {
        decide(
            policy,
            &RetentionInput {
                successors: &self.successors,
                backups: &self.backups,
                inventory: &self.inventory,
                pins: &self.pins,
                proofs: &self.proofs,
                running_backups: &[],
                now_ms: i64::try_from(self.now_hour).expect("the hour should fit into an i64") * HOUR,
            },
        )
    }

    /// Returns the IDs of the kept backups, and the expired WAL as timeline, first and last segment.
    fn outcome(&self, policy: &RetentionPolicy) -> (String, Vec<(u32, u64, u64)>) {
        let decision = self.decide(policy);
        let kept: Vec<&str> = decision.kept.iter().map(|kept| kept.backup.as_str()).collect();
        let wal = decision.wal.iter().map(|range| {
            let span = range.span;
            assert_eq!(range.stored_bytes, 100 * (span.last - span.first + 1));
            (span.timeline.0, span.first, span.last)
        });
        assert_eq!(decision.kept.len() + decision.expired.len(), self.backups.len());
        (kept.join(" "), wal.collect())
    }
}

/// Returns the policy that keeps the newest `count` backups.
fn last(count: u32) -> RetentionPolicy {
    RetentionPolicy {
        last: Some(count),
        ..RetentionPolicy::default()
    }
}

/// Returns the policy that keeps a period, such as `3d`, restorable.
fn within(text: &str) -> RetentionPolicy {
    RetentionPolicy {
        within: Some(text.parse().expect("the period should parse")),
        ..RetentionPolicy::default()
    }
}

/// Returns a fixture at hour 168, with the daily backups `b0` to `b6` at hours 10, 34, 58, 82, 106, 130 and 154.
fn week() -> Fixture {
    let backups = (0..7).map(|day| backup(&format!("b{day}"), 1, day * HOURS_PER_DAY + 10));
    Fixture::new(7 * HOURS_PER_DAY, backups.collect())
}

#[test]
fn last_keeps_newest_backups_and_wal_since() {
    let backup_hour = |day: u64| day * HOURS_PER_DAY + 10;
    assert_eq!(
        week().outcome(&last(2)),
        ("b5 b6".to_owned(), vec![(1, 0, backup_hour(5) - 1)])
    );
    assert_eq!(week().outcome(&last(1)).0, "b6");
    assert_eq!(
        week().outcome(&last(7)),
        ("b0 b1 b2 b3 b4 b5 b6".to_owned(), vec![(1, 0, 9)])
    );
    assert_eq!(week().outcome(&last(100)).0, "b0 b1 b2 b3 b4 b5 b6");
}

#[test]
fn within_keeps_whole_period_restorable() {
    // At hour 168, three days back is hour 96: between b3 (hour 82) and b4 (hour 106).
    let (kept, wal) = week().outcome(&within("3d"));
    assert_eq!((kept.as_str(), wal), ("b3 b4 b5 b6", vec![(1, 0, 81)]));
    let decision = week().decide(&within("3d"));
    assert_eq!(decision.kept[0].reasons, [KeepReason::BeginsWindow]);
    assert_eq!(
        week().outcome(&within("0s")).0,
        "b6",
        "an empty period must still keep the newest backup"
    );
    assert_eq!(week().outcome(&within("52w")).0, "b0 b1 b2 b3 b4 b5 b6");
}

#[test]
fn wrong_clock_does_not_expire_everything() {
    let mut ahead = week();
    ahead.now_hour = 100 * 365 * HOURS_PER_DAY;
    assert_eq!(ahead.outcome(&within("1d")).0, "b6");
    let mut behind = week();
    behind.now_hour = 0;
    assert_eq!(behind.outcome(&within("1d")).0, "b0 b1 b2 b3 b4 b5 b6");
}

#[test]
fn calendar_rules_keep_one_backup_per_period() {
    let backups = (0..60).map(|day| backup(&format!("d{day:02}"), 1, day * HOURS_PER_DAY + 1));
    let fixture = Fixture::new(60 * HOURS_PER_DAY, backups.collect());
    // 1970-01-01 is a Thursday, so days 4, 11, 18, 25, 32, 39, 46 and 53 are Mondays. Months begin on days 0 and 31.
    let policy = RetentionPolicy {
        daily: 3,
        weekly: 3,
        monthly: 12,
        ..RetentionPolicy::default()
    };
    let (kept, wal) = fixture.outcome(&policy);
    assert_eq!(kept, "d30 d45 d52 d57 d58 d59");
    let hour = |day: u64| day * HOURS_PER_DAY + 1;
    let wal_between_days = |from: u64, to: u64| (1, hour(from) + 1, hour(to) - 1);
    assert_eq!(
        wal,
        [
            (1, 0, hour(30) - 1),
            wal_between_days(30, 45),
            wal_between_days(45, 52),
            wal_between_days(52, 57),
            wal_between_days(57, 58),
            wal_between_days(58, 59)
        ],
        "all WAL since the newest backup must be kept"
    );
    let yearly = RetentionPolicy {
        yearly: 5,
        ..RetentionPolicy::default()
    };
    assert_eq!(fixture.outcome(&yearly).0, "d59");
}

#[test]
fn pins_and_holds_keep_backups_until_they_end() {
    let mut fixture = week();
    let now = i64::try_from(fixture.now_hour).expect("the hour should fit into an i64") * HOUR;
    fixture.pins = vec![
        // The pins are: permanent, about to end, just ended, a legal hold whose end time is ignored, and a hold on a
        // backup that does not exist.
        pin("b0", None, false),
        pin("b1", Some(now + 1), false),
        pin("b2", Some(now), false),
        pin("b3", Some(now - 9), true),
        pin("gone", None, true),
    ];
    let (kept, wal) = fixture.outcome(&last(1));
    assert_eq!(kept, "b0 b1 b3 b6");
    assert!(wal.contains(&(1, 0, 9)) && wal.contains(&(1, 11, 33)), "{wal:?}");
    let decision = fixture.decide(&last(1));
    let reasons: Vec<&[KeepReason]> = decision.kept.iter().map(|kept| kept.reasons.as_slice()).collect();
    assert_eq!(
        reasons[..3],
        [
            [KeepReason::Pinned(None)],
            [KeepReason::Pinned(Some(now + 1))],
            [KeepReason::Held]
        ]
    );
}

#[test]
fn keeps_newest_drilled_backup() {
    let mut fixture = week();
    let proof = |backup: &str| DrillProof {
        backup: backup.to_owned(),
        at_ms: 0,
        node: String::new(),
    };
    fixture.proofs = vec![proof("b1"), proof("b2"), proof("gone")];
    let (kept, wal) = fixture.outcome(&last(1));
    assert_eq!(kept, "b2 b6");
    assert_eq!(wal, [(1, 0, 57), (1, 59, 153)]);
    fixture.proofs.push(proof("b6"));
    assert_eq!(fixture.outcome(&last(1)).0, "b6");
}

#[test]
fn keeps_newest_backup_without_damaged_pages() {
    let mut fixture = week();
    for entry in &mut fixture.backups {
        entry.damaged_pages = ["b5", "b6"].contains(&entry.id.as_str());
    }
    assert_eq!(fixture.outcome(&last(1)).0, "b4 b6");
}

#[test]
fn the_wal_since_the_last_reliable_backup_stays() {
    let mut fixture = week();
    fixture.backups = vec![backup("f1", 1, 10), incremental("i1", "f1", 20)];
    let daily = RetentionPolicy {
        daily: 1,
        ..RetentionPolicy::default()
    };
    let deleted_wal = |fixture: &Fixture| fixture.outcome(&daily).1;
    assert_eq!(deleted_wal(&fixture), [(1, 0, 9), (1, 11, 19)]);
    // This version's WAL summaries are defective, so `i1` is unreliable and the WAL since `f1` must stay.
    fixture.backups[1].server_version = 170_010;
    assert_eq!(deleted_wal(&fixture), [(1, 0, 9)]);
}

#[test]
fn chain_counts_once_and_is_kept_complete() {
    let backups = vec![
        backup("f1", 1, 10),
        incremental("i1", "f1", 20),
        incremental("i2", "i1", 30),
        backup("f2", 1, 40),
        incremental("i3", "f2", 50),
        incremental("i4", "i3", 60),
    ];
    let fixture = Fixture::new(70, backups.clone());
    assert_eq!(
        fixture.outcome(&last(1)),
        ("f2 i3 i4".to_owned(), vec![(1, 0, 39)])
    );
    assert_eq!(fixture.outcome(&last(2)).0, "f1 i1 i2 f2 i3 i4");
    // At hour 70, a 35-hour window starts at hour 35. It is restored from i2, which needs its ancestors.
    let (kept, wal) = fixture.outcome(&within("35h"));
    assert_eq!(kept, "f1 i1 i2 f2 i3 i4");
    assert_eq!(wal, [(1, 0, 9), (1, 11, 19), (1, 21, 29)]);
    let mut pinned = Fixture::new(70, backups.clone());
    pinned.pins = vec![pin("i1", None, false)];
    assert_eq!(pinned.outcome(&last(1)).0, "f1 i1 f2 i3 i4");
    let mut broken = Fixture::new(70, backups);
    // Remove `f2`.
    broken.backups.remove(3);
    // i3 and i4 have lost their parent. Only restorable backups count.
    assert_eq!(broken.outcome(&last(1)).0, "f1 i1 i2");
}

#[test]
fn the_calendar_prefers_full_backups() {
    let backups = vec![
        backup("f1", 1, 1),
        incremental("i1", "f1", 20),
        backup("f2", 1, 30),
        incremental("i2", "f2", 40),
    ];
    let fixture = Fixture::new(50, backups);
    let daily = RetentionPolicy {
        daily: 2,
        ..RetentionPolicy::default()
    };
    // The newest backup is always kept, even if it is incremental.
    assert_eq!(fixture.outcome(&daily).0, "f1 f2 i2");
}

#[test]
fn abandoned_timelines_expire_by_time_not_number() {
    // A failover at hour 40 began timeline 2. A recovery to hour 20 of timeline 1 then abandoned it, and began timeline
    // 3.
    let timeline_2_history: &[(u32, u64)] = &[(1, 40 * MIB + 5)];
    let timeline_3_history: &[(u32, u64)] = &[(1, 20 * MIB + 5)];
    let mut inventory = with_hourly_timestamps(inventory_with(
        &[(1, 0..=39), (2, 40..=59), (3, 20..=29)],
        &[(2, timeline_2_history), (3, timeline_3_history)],
    ));
    // Timeline 3 was written after the others.
    for number in 20..=29 {
        inventory
            .written_ms
            .insert((TimelineId(3), number), (number as i64 + 61) * HOUR);
    }
    let mut fixture = Fixture::new(
        60,
        vec![backup("a", 1, 10), backup("b", 1, 30), backup("c", 2, 50)],
    );
    fixture.inventory = inventory;
    fixture.now_hour = 91;
    // Backup `a` is the newest in the current timeline history, and the only one that can restore hour 25 of timeline
    // 3.
    let (kept, wal) = fixture.outcome(&last(1));
    assert_eq!((kept.as_str(), wal), ("a b c", vec![(1, 0, 9)]));
    // A backup on timeline 3 supersedes all the others.
    fixture.backups.push(BackupMetadata {
        ended_ms: 86 * HOUR + HOUR / 2,
        begun_ms: 86 * HOUR,
        ..backup("d", 3, 25)
    });
    let (kept, wal) = fixture.outcome(&last(1));
    assert_eq!(kept, "d");
    assert_eq!(wal, [(1, 0, 39), (2, 40, 59), (3, 20, 24)]);
    // A `within` period in which timeline 2 was active keeps the backup that restores it.
    let (kept, _) = fixture.outcome(&within("40h"));
    assert_eq!(
        kept, "a c d",
        "backup a must be kept for timeline 3, and backup c for timeline 2"
    );
}

#[test]
fn backups_before_failover_count_for_new_timeline() {
    let timeline_2_history: &[(u32, u64)] = &[(1, 40 * MIB + 5)];
    let mut fixture = Fixture::new(
        60,
        vec![backup("a", 1, 10), backup("b", 1, 30), backup("c", 2, 50)],
    );
    fixture.inventory = with_hourly_timestamps(inventory_with(
        &[(1, 0..=39), (2, 40..=59)],
        &[(2, timeline_2_history)],
    ));
    assert_eq!(
        fixture.outcome(&last(1)),
        ("c".to_owned(), vec![(1, 0, 39), (2, 40, 49)])
    );
    assert_eq!(fixture.outcome(&last(2)), ("b c".to_owned(), vec![(1, 0, 29)]));
}

#[test]
fn keeps_wal_of_timeline_without_history_file() {
    let mut fixture = week();
    let segments = [(1, 0..=100), (2, 90..=167)];
    fixture.inventory = with_hourly_timestamps(inventory_with(&segments, &[]));
    fixture.backups.truncate(4);
    // The new timeline's fork position is unknown, so any of the backups may be needed.
    let (kept, wal) = fixture.outcome(&last(1));
    assert_eq!((kept.as_str(), wal), ("b0 b1 b2 b3", vec![(1, 0, 9)]));
    let (kept, wal) = fixture.outcome(&within("1d"));
    assert_eq!((kept.as_str(), wal), ("b3", vec![(1, 0, 81)]));
}

#[test]
fn incomplete_backup_is_kept_but_not_counted() {
    let mut fixture = week();
    let segments = [(1, 0..=153), (1, 155..=167)];
    fixture.inventory = with_hourly_timestamps(inventory_with(&segments, &[]));
    let (kept, wal) = fixture.outcome(&last(1));
    assert_eq!(
        (kept.as_str(), wal),
        ("b5 b6", vec![(1, 0, 129)]),
        "b6 lacks segment 154"
    );
    fixture.now_hour += 10 * HOURS_PER_DAY;
    assert_eq!(
        fixture.outcome(&last(1)).0,
        "b5 b6",
        "an incomplete backup must be kept while no newer one is complete"
    );
    fixture.backups.push(backup("b7", 1, 160));
    assert_eq!(fixture.outcome(&last(1)).0, "b7");
}

#[test]
fn nothing_expires_without_a_complete_backup() {
    let mut fixture = week();
    fixture.inventory = with_hourly_timestamps(inventory_with(&[(1, 161..=167)], &[]));
    fixture.now_hour += 1000 * HOURS_PER_DAY;
    let (kept, wal) = fixture.outcome(&last(1));
    assert_eq!((kept.as_str(), wal), ("b0 b1 b2 b3 b4 b5 b6", vec![]));
    fixture.backups.clear();
    assert_eq!(fixture.outcome(&last(1)), (String::new(), vec![]));
}

#[test]
fn keeps_wal_archived_after_window_began() {
    let mut fixture = week();
    // A standby archived an old segment late.
    fixture
        .inventory
        .written_ms
        .insert((TimelineId(1), 3), 160 * HOUR);
    let (_, wal) = fixture.outcome(&last(1));
    assert_eq!(wal, [(1, 0, 2), (1, 4, 153)]);
}

#[test]
fn windows_show_what_can_be_restored() {
    let timeline_2_history: &[(u32, u64)] = &[(1, 40 * MIB + 5)];
    let backups = vec![backup("a", 1, 10), backup("b", 1, 30), backup("c", 2, 50)];
    let inventory = with_hourly_timestamps(inventory_with(
        &[(1, 10..=10), (1, 30..=39), (2, 40..=59)],
        &[(2, timeline_2_history)],
    ));
    let found = windows(&backups, &inventory);
    // Each restorable window is summarized as its timeline, its start and end hours, and its backups.
    let summary: Vec<(u32, i64, Option<i64>, String)> = found
        .iter()
        .map(|window| {
            let hours = |ms: i64| ms / HOUR;
            (
                window.timeline.0,
                hours(window.from_ms),
                window.to_ms.map(hours),
                window.backups.join(" "),
            )
        })
        .collect();
    assert_eq!(
        summary,
        [
            (1, 10, Some(11), "a".to_owned()),
            (2, 30, Some(60), "b c".to_owned())
        ]
    );
}

#[test]
fn pre_upgrade_backups_expire_as_successor_takes_backups() {
    // Returns the outcome `days` days after a major upgrade, with one backup of the new cluster per day.
    let upgraded = |days: i64, policy: &RetentionPolicy| {
        let mut fixture = week();
        let newest = fixture.backups[6].clone();
        let later = (1..=days).map(|day| BackupMetadata {
            ended_ms: newest.ended_ms + 24 * HOUR * day,
            ..newest.clone()
        });
        fixture.successors = later.collect();
        fixture.now_hour += 24 * days.unsigned_abs();
        fixture.outcome(policy)
    };
    assert_eq!(upgraded(1, &last(3)).0, "b5 b6");
    assert_eq!(upgraded(3, &last(3)), (String::new(), vec![(1, 0, 167)]));
    assert_eq!(upgraded(2, &within("3d")).0, "b5 b6");
    assert_eq!(
        upgraded(3, &within("3d")).0,
        "b6",
        "the window begins before the new version's first backup"
    );
    assert_eq!(upgraded(4, &within("3d")).0, "");
    assert_eq!(upgraded(2, &RetentionPolicy { daily: 4, ..last(1) }).0, "b5 b6");
}

#[test]
fn damage_makes_a_policy_keep_more_but_never_less() {
    let backups = vec![
        backup("a", 1, 10),
        backup("b", 1, 100),
        backup("c", 1, 200),
        backup("d", 1, 300),
    ];
    let mut fixture = Fixture::new(400, backups);
    assert_eq!(fixture.outcome(&last(2)), ("c d".to_owned(), vec![(1, 0, 199)]));
    fixture.inventory.damaged.insert((TimelineId(1), 200), None);
    assert_eq!(fixture.outcome(&last(2)), ("b c d".to_owned(), vec![(1, 0, 99)]));
}
