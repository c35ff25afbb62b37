//! Tests restore planning for targets in abandoned timelines, after two in-place restores and after failovers.
//!
//! WAL is abandoned if it is no longer in the history of the cluster's current timeline.

use crate::backup::backup_metadata::tests::entry;
use crate::restore::plan_error::PlanError;
use crate::restore::planner::plan_reading;
use crate::restore::restore_plan::{RecoveryTarget, RestorePlan, RestoreRequest};
use crate::restore::target_search::tests::{commit, restore_point};
use crate::restore::timeline_choice::{Ambiguous, TimelineNote};
use crate::wal::inventory::Inventory;
use crate::wal::wal_name::Segment;
use crate::wal::wal_records::tests::{SEGMENT, wal};
use futures::FutureExt;
use pg_formats::{Lsn, TimelineHistory, TimelineId, TimelineSwitch};
use std::collections::BTreeMap;
use test_support::Rng;

const SEGMENT_BYTES: u64 = SEGMENT as u64;

#[derive(Default)]
struct Archive {
    inventory: Inventory,
    wal: BTreeMap<Segment, Vec<u8>>,
}

impl Archive {
    /// Adds a timeline that forks from timeline 1 at the start of `first_segment`, with one segment for each element of
    /// `seconds`. Each segment has a commit at that second, whose transaction ID is the segment number, and the restore
    /// points `at SECOND` and `in SEGMENT`.
    fn with_timeline(mut self, timeline: u32, first_segment: u32, seconds: &[i64]) -> Archive {
        self.inventory.segment_bytes = SEGMENT_BYTES;
        let timeline = TimelineId(timeline);
        for (number, second) in (first_segment..).zip(seconds) {
            let segment = Segment::numbered(timeline, number.into(), SEGMENT_BYTES);
            let records = [
                commit(number, second * 1_000),
                restore_point(&format!("at {second}")),
                restore_point(&format!("in {number}")),
            ];
            // The records follow 192 bytes of filler, and the segment is archived 500 ms after its commit.
            self.wal.insert(segment, wal(192, &records).0);
            self.inventory
                .insert(segment, second * 1_000 + 500, SEGMENT_BYTES);
        }
        if timeline.0 > 1 {
            let fork = TimelineSwitch {
                timeline: TimelineId(1),
                end: Lsn(u64::from(first_segment) * SEGMENT_BYTES),
            };
            self.inventory
                .histories
                .insert(timeline, TimelineHistory::new(timeline, vec![fork]));
        }
        self
    }

    /// Plans a restore to `target`. `backup` and `timeline` are the operator's explicit choices. The only backup is
    /// `b`, at the start of timeline 1.
    async fn plan(
        &self,
        target: RecoveryTarget,
        backup: Option<&str>,
        timeline: Option<u32>,
    ) -> Result<RestorePlan, PlanError> {
        let read = |segment: Segment| std::future::ready(Ok(self.wal.get(&segment).cloned())).boxed();
        let request = RestoreRequest {
            target: &target,
            exclusive: false,
            backup,
            timeline: timeline.map(TimelineId),
        };
        // The arguments are the ID, the timeline, the start and stop LSNs, and the end time.
        let backups = [entry("b", 1, SEGMENT_BYTES, SEGMENT_BYTES + 64, 0)];
        plan_reading(&read, &backups, &self.inventory, &request, &|_| ()).await
    }
}

/// Returns an archive after two restores. The first went back to second 20 of timeline 1, and the second to second 30.
///
/// * Timeline 1 has segments 1 to 5, with commits at seconds 10 to 50.
/// * Timeline 2 has segments 3 and 4, with commits at seconds 100 and 110.
/// * Timeline 3, the current one, has segments 4 to 6, with commits at seconds 200 to 220.
fn restored_twice() -> Archive {
    let archive = Archive::default().with_timeline(1, 1, &[10, 20, 30, 40, 50]);
    archive
        .with_timeline(2, 3, &[100, 110])
        .with_timeline(3, 4, &[200, 210, 220])
}

/// Returns the warning that a plan follows the abandoned `timeline`.
fn abandoned(timeline: u32) -> Option<TimelineNote> {
    Some(TimelineNote::Abandoned {
        timeline: TimelineId(timeline),
    })
}

#[tokio::test]
async fn a_time_selects_the_timeline_that_the_cluster_was_on() {
    // Each case has the target time in microseconds, and the expected timeline and warning.
    for (target_us, timeline, note) in [
        (15_000_000, 1, None),
        (39_999_999, 3, None),
        (40_000_000, 1, abandoned(1)),
        (105_000_000, 2, abandoned(2)),
        (205_000_000, 3, None),
    ] {
        for backup in [None, Some("b")] {
            let plan = restored_twice()
                .plan(RecoveryTarget::Time(target_us), backup, None)
                .await
                .unwrap();
            assert_eq!(
                (plan.timeline.0, &plan.timeline_note),
                (timeline, &note),
                "{target_us} {backup:?}"
            );
        }
    }
}

/// Each later timeline is a restore to a random point of timeline 1, or a failover at its end.
#[tokio::test]
async fn every_time_of_a_random_history_restores_the_commits_that_were_visible_then() {
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut archive = Archive::default();
        // The seconds of the commits in each timeline's history, and each target with the timeline at that time.
        let mut histories: Vec<Vec<i64>> = Vec::new();
        let mut targets: Vec<(i64, usize)> = Vec::new();
        for index in 0..rng.between(2, 5) as usize {
            let inherited: &[i64] = match histories.first() {
                Some(first) => &first[..rng.between(1, first.len() as u64) as usize],
                None => &[],
            };
            let own = Vec::from_iter((1..=rng.between(2, 6) as i64).map(|n| 100 * index as i64 + 10 * n));
            archive = archive.with_timeline(index as u32 + 1, inherited.len() as u32 + 1, &own);
            // A recovery needs a commit after its target.
            targets.extend(own[..own.len() - 1].iter().map(|second| (second + 5, index)));
            let history = [inherited, &own[..]].concat();
            histories.push(history);
        }
        for (second, index) in targets {
            let case = format!("seed {seed}, second {second} of {histories:?}");
            let plan = archive
                .plan(RecoveryTarget::time_ms(second * 1_000), None, None)
                .await;
            let followed = plan.expect(&case).timeline.0 as usize - 1;
            let visible =
                |index: usize| Vec::from_iter(histories[index].iter().copied().filter(|at| *at <= second));
            assert_eq!(visible(followed), visible(index), "{case}");
        }
    }
}

#[tokio::test]
async fn a_time_after_the_end_of_abandoned_wal_is_rejected() {
    // Each case has the target time, and the abandoned timeline that ended before it.
    for (target_ms, expected) in [(60_000, 1), (150_000, 2)] {
        let plan = restored_twice()
            .plan(RecoveryTarget::time_ms(target_ms), None, None)
            .await;
        let Err(PlanError::Ambiguous(Ambiguous::AfterEnd { timeline, last, .. })) = plan else {
            panic!("{plan:?}");
        };
        assert_eq!(timeline.0, expected);
        // The error suggests the LSN `last` as a target, which must work.
        let suggested = restored_twice()
            .plan(RecoveryTarget::Lsn(last), None, Some(expected))
            .await;
        assert_eq!(suggested.unwrap().timeline, timeline);
    }
}

/// At second 45 the cluster was on timeline 1, but the operator chooses timeline 3.
#[tokio::test]
async fn a_chosen_timeline_is_followed_with_a_warning() {
    let plan = restored_twice()
        .plan(RecoveryTarget::time_ms(45_000), None, Some(3))
        .await
        .unwrap();
    let note = TimelineNote::Bypassed {
        timeline: TimelineId(1),
    };
    assert_eq!((plan.timeline.0, plan.timeline_note), (3, Some(note)));
}

#[tokio::test]
async fn a_time_during_a_failover_warns_of_unarchived_commits() {
    let archive = Archive::default()
        .with_timeline(1, 1, &[10, 20])
        .with_timeline(2, 3, &[100]);
    let plan = archive
        .plan(RecoveryTarget::time_ms(25_000), None, None)
        .await
        .unwrap();
    let note = TimelineNote::AfterEnd {
        timeline: TimelineId(1),
        last_commit_us: 20_000_000,
    };
    assert_eq!((plan.timeline.0, plan.timeline_note), (2, Some(note)));
}

#[tokio::test]
async fn a_target_that_can_occur_on_several_timelines_is_rejected() {
    let name = |name: &str| RecoveryTarget::Name(name.to_owned());
    // Each of these targets also occurs on the listed abandoned timelines, so the operator must choose one.
    for (target, abandoned_timelines) in [
        (RecoveryTarget::Lsn(Lsn(3 * SEGMENT_BYTES + 100)), vec![2]),
        (RecoveryTarget::Lsn(Lsn(4 * SEGMENT_BYTES + 100)), vec![1, 2]),
        (RecoveryTarget::Xid(4), vec![1, 2]),
        (RecoveryTarget::Xid(5), vec![1]),
        (name("in 5"), vec![1]),
    ] {
        for backup in [None, Some("b")] {
            let error = Ambiguous::Target {
                abandoned: abandoned_timelines.iter().copied().map(TimelineId).collect(),
                current: TimelineId(3),
            };
            let plan = restored_twice().plan(target.clone(), backup, None).await;
            assert_eq!(plan, Err(error.into()), "{target:?} {backup:?}");
        }
        let chosen = restored_twice()
            .plan(target, None, Some(abandoned_timelines[0]))
            .await;
        assert_eq!(chosen.unwrap().timeline.0, abandoned_timelines[0]);
    }
    // These targets occur in only one history.
    for (target, timeline, note) in [
        (RecoveryTarget::Lsn(Lsn(2 * SEGMENT_BYTES + 100)), 1, None),
        (RecoveryTarget::Lsn(Lsn(6 * SEGMENT_BYTES + 100)), 3, None),
        (RecoveryTarget::Xid(6), 3, None),
        (name("at 210"), 3, None),
        (name("at 40"), 1, abandoned(1)),
        (name("at 110"), 2, abandoned(2)),
    ] {
        let plan = restored_twice().plan(target.clone(), None, None).await.unwrap();
        assert_eq!(
            (plan.timeline.0, plan.timeline_note),
            (timeline, note),
            "{target:?}"
        );
    }
}
