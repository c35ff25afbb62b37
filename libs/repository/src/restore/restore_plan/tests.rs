//! Tests how a restore plan chooses its backup and timeline, and which targets it rejects.
//!
//! Segments are 1 MiB. `inventory_with` takes the archived segments by timeline, and the timeline histories. `entry`
//! takes a backup's ID, timeline, start LSN, stop LSN and end time. The last two arguments of `plan` are the backup and
//! the timeline that the operator has chosen.

use super::*;
use crate::backup::backup_metadata::tests::entry;
use crate::wal::inventory::tests::{MIB, inventory_with};

/// The history of timeline 2: it forks from timeline 1 just after the start of segment 10.
const FORK: &[(u32, u64)] = &[(1, 10 * MIB + 5)];

/// Returns the backups `old`, in segment 3, and `new`, in segment 7. They ended at 1,000 and 2,000 ms.
fn two_backups() -> Vec<BackupMetadata> {
    vec![
        entry("old", 1, 3 * MIB + 40, 4 * MIB, 1_000),
        entry("new", 1, 7 * MIB + 40, 8 * MIB, 2_000),
    ]
}

#[test]
fn chooses_newest_backup_before_target() {
    let inventory = inventory_with(&[(1, 3..=9), (2, 10..=12)], &[(2, FORK)]);
    // The plan follows the cluster's newest timeline, or the earlier one that contains the target.
    for (target, backup, timeline, reach) in [
        (RecoveryTarget::Latest, "new", 2, 12),
        (RecoveryTarget::Immediate, "new", 1, 9),
        (RecoveryTarget::time_ms(2_000), "new", 2, 12),
        (RecoveryTarget::time_ms(1_999), "old", 2, 12),
        (RecoveryTarget::Lsn(Lsn(8 * MIB)), "new", 1, 9),
        (RecoveryTarget::Lsn(Lsn(8 * MIB - 1)), "old", 1, 9),
        (RecoveryTarget::Lsn(Lsn(10 * MIB + 1)), "new", 2, 12),
        (RecoveryTarget::Lsn(Lsn(11 * MIB)), "new", 2, 12),
    ] {
        let planned = plan(&two_backups(), &inventory, &target, None, None).expect("planning should succeed");
        assert_eq!(planned.backup, backup, "{target:?}");
        assert_eq!(planned.timeline, TimelineId(timeline), "{target:?}");
        assert_eq!(
            planned.reach,
            inventory.segment_name(TimelineId(timeline), reach),
            "{target:?}"
        );
        let explicit = plan(&two_backups(), &inventory, &target, None, Some(TimelineId(2)))
            .expect("planning should succeed");
        assert_eq!(
            explicit.timeline,
            TimelineId(2),
            "{target:?}: the timeline chosen by the operator must be used"
        );
    }
    for target in [
        RecoveryTarget::time_ms(999),
        RecoveryTarget::Lsn(Lsn(4 * MIB - 1)),
    ] {
        let error = plan(&two_backups(), &inventory, &target, None, None);
        assert!(matches!(error, Err(PlanError::TooEarly { .. })), "{error:?}");
    }
}

#[test]
fn rejects_target_past_a_gap() {
    let inventory = inventory_with(&[(1, 3..=6), (2, 10..=12)], &[(2, FORK)]);
    let backups = &two_backups()[..1];
    let latest = plan(backups, &inventory, &RecoveryTarget::Latest, None, None);
    let gap = PlanError::Gap {
        first: inventory.segment_name(TimelineId(1), 7),
        last: inventory.segment_name(TimelineId(1), 9),
        reach: inventory.segment_name(TimelineId(1), 6),
    };
    assert_eq!(latest, Err(gap.clone()));
    let after_gap = plan(
        backups,
        &inventory,
        &RecoveryTarget::Lsn(Lsn(8 * MIB)),
        None,
        None,
    );
    assert_eq!(after_gap, Err(gap));
    let before = plan(
        backups,
        &inventory,
        &RecoveryTarget::Lsn(Lsn(6 * MIB)),
        None,
        None,
    )
    .expect("the target precedes the gap");
    assert_eq!(before.holes.len(), 1, "the gap is still reported");
    assert!(plan(backups, &inventory, &RecoveryTarget::Immediate, None, None).is_ok());
}

#[test]
fn skips_backup_without_its_wal() {
    let inventory = inventory_with(&[(1, 3..=6)], &[]);
    let plan_of = |id| plan(&two_backups(), &inventory, &RecoveryTarget::Latest, id, None);
    assert_eq!(
        plan_of(None)
            .expect("the plan should fall back to the older backup")
            .backup,
        "old"
    );
    assert!(matches!(plan_of(Some("new")), Err(PlanError::Incomplete { .. })));
    assert!(matches!(plan_of(Some("none")), Err(PlanError::NoSuchBackup(_))));
    assert_eq!(
        plan(&[], &inventory, &RecoveryTarget::Latest, None, None),
        Err(PlanError::NoBackup)
    );
}

#[test]
fn a_target_beyond_the_archive_is_refused() {
    let inventory = inventory_with(&[(1, 3..=9)], &[]);
    let error = plan(
        &two_backups(),
        &inventory,
        &RecoveryTarget::Lsn(Lsn(10 * MIB)),
        None,
        None,
    );
    assert!(matches!(error, Err(PlanError::TooLate { .. })), "{error:?}");
}

#[test]
fn operator_can_choose_timeline() {
    let inventory = inventory_with(&[(1, 3..=14), (2, 10..=12)], &[(2, FORK)]);
    let first_timeline = plan(
        &two_backups(),
        &inventory,
        &RecoveryTarget::Latest,
        None,
        Some(TimelineId(1)),
    )
    .expect("planning should succeed");
    assert_eq!(first_timeline.reach, inventory.segment_name(TimelineId(1), 14));
    let unknown = plan(
        &two_backups(),
        &inventory,
        &RecoveryTarget::Latest,
        None,
        Some(TimelineId(7)),
    );
    assert!(
        matches!(unknown, Err(PlanError::NotInHistory { .. })),
        "{unknown:?}"
    );
}

#[test]
fn backup_ending_after_fork_cannot_follow_new_timeline() {
    let inventory = inventory_with(&[(1, 3..=14), (2, 10..=12)], &[(2, FORK)]);
    let mut backups = two_backups();
    backups.push(entry("across", 1, 9 * MIB, 11 * MIB, 3_000));
    let second = Some(TimelineId(2));
    let chosen =
        plan(&backups, &inventory, &RecoveryTarget::Latest, None, second).expect("planning should succeed");
    assert_eq!(chosen.backup, "new");
    let named = plan(
        &backups,
        &inventory,
        &RecoveryTarget::Latest,
        Some("across"),
        second,
    );
    assert!(matches!(named, Err(PlanError::NotInHistory { .. })), "{named:?}");
    let own = plan(
        &backups,
        &inventory,
        &RecoveryTarget::Latest,
        Some("across"),
        None,
    )
    .expect("planning should succeed");
    assert_eq!(
        own.timeline,
        TimelineId(1),
        "the plan must follow the timeline of the chosen backup"
    );
}

#[test]
fn abandoned_timeline_requires_explicit_choice() {
    let inventory = inventory_with(&[(1, 3..=14), (2, 10..=12)], &[(2, FORK)]);
    let mut backups = two_backups();
    backups.push(entry("left", 1, 11 * MIB, 12 * MIB, 3_000));
    let planned = |backups: &[BackupMetadata], timeline: Option<u32>| {
        let planned = plan(
            backups,
            &inventory,
            &RecoveryTarget::Latest,
            None,
            timeline.map(TimelineId),
        );
        planned.map(|plan| (plan.backup, plan.timeline.0))
    };
    assert_eq!(planned(&backups, None), Ok(("new".to_owned(), 2)));
    assert_eq!(planned(&backups, Some(1)), Ok(("left".to_owned(), 1)));
    let refused = planned(&backups[2..], None).expect_err("no backup is in the newest timeline's history");
    assert!(refused.to_string().contains("--timeline 1"), "{refused}");
    assert_eq!(planned(&backups[2..], Some(1)), Ok(("left".to_owned(), 1)));
}

#[test]
fn target_before_failover_uses_its_own_timeline() {
    // The old primary crashed in segment 10. Only the new primary archived that segment, with the WAL up to the
    // fork.
    let inventory = inventory_with(&[(1, 3..=9), (2, 10..=12)], &[(2, FORK)]);
    let with_gap = inventory_with(&[(1, 3..=8), (2, 10..=12)], &[(2, FORK)]);
    let at = |timeline, at| {
        Some(TargetLocation {
            timeline: TimelineId(timeline),
            at,
        })
    };
    let last = Some(Lsn(10 * MIB + 4));
    // Each case has the archive, the target, where a search located it, and the expected backup and timeline.
    for (inventory, target, found, backup, timeline) in [
        (&inventory, RecoveryTarget::time_ms(5_000), at(1, last), "new", 1),
        (&inventory, RecoveryTarget::time_ms(5_000), at(2, None), "new", 2),
        (&inventory, RecoveryTarget::Xid(7), at(1, last), "new", 1),
        (
            &inventory,
            RecoveryTarget::Xid(7),
            at(1, Some(Lsn(7 * MIB))),
            "old",
            1,
        ),
        (&inventory, RecoveryTarget::Xid(7), at(2, None), "new", 2),
        (
            &inventory,
            RecoveryTarget::Lsn(Lsn(9 * MIB + 9)),
            at(1, last),
            "new",
            1,
        ),
        (
            &inventory,
            RecoveryTarget::Lsn(Lsn(9 * MIB + 9)),
            at(2, None),
            "new",
            2,
        ),
        (
            &with_gap,
            RecoveryTarget::Xid(7),
            at(1, Some(Lsn(8 * MIB))),
            "new",
            1,
        ),
    ] {
        let request = RestoreRequest {
            target: &target,
            exclusive: false,
            backup: None,
            timeline: None,
        };
        let planned = plan_with_location(&two_backups(), inventory, &request, found);
        let planned = planned.map(|plan| (plan.backup, plan.timeline.0));
        assert_eq!(planned, Ok((backup.to_owned(), timeline)), "{target:?} {found:?}");
    }
}

#[test]
fn skips_incremental_backup_without_parent() {
    let inventory = inventory_with(&[(1, 3..=9)], &[]);
    let mut backups = two_backups();
    backups[1].parent = Some("gone".to_owned());
    assert_eq!(
        plan(&backups, &inventory, &RecoveryTarget::Latest, None, None)
            .expect("the plan should fall back to the full backup")
            .backup,
        "old"
    );
    let named = plan(&backups, &inventory, &RecoveryTarget::Latest, Some("new"), None);
    assert_eq!(named, Err(PlanError::BrokenChain("new".to_owned())));
}

impl RecoveryTarget {
    /// Returns the target for a time in Unix milliseconds.
    pub(crate) fn time_ms(ms: i64) -> RecoveryTarget {
        RecoveryTarget::Time(ms.saturating_mul(1_000))
    }
}
