//! Tests consecutive timeline IDs, and the marks that tell a granted timeline from a manual promotion's.

use crate::fixtures::{N2, N3, at, serving};
use agent_core::cluster::{
    Cause, ClusterState, Command, EpochChange, FEATURE_LEVEL, Release, SyncMode, SyncRule,
};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use agent_core::timeline_mark::{TimelineMark, TimelineMarks};
use pg_formats::TimelineId;

fn serving_at(level: u64) -> ClusterState {
    ClusterState {
        level,
        ..serving(SyncMode::Async)
    }
}

/// Grants the next epoch to `to`, and returns the distance to its timeline and whether that is marked.
fn grant(state: &mut ClusterState, to: NodeId, cause: Cause) -> (u32, bool) {
    let before = state.timeline;
    let change = EpochChange {
        from: state.epoch,
        to,
        cause,
        why: String::new(),
        released: [(to, Release::at(Some(at(before.0, 100))))].into(),
        receipt: None,
        sync: SyncRule {
            epoch: state.epoch.next(),
            primary: to,
            ..state.sync[0].clone()
        },
        may_lose_bytes: None,
        at: WallTime(7),
        decided: None,
    };
    let change = change.with_gate_decision(state, &[]);
    state.apply(&Command::ChangeEpoch(Box::new(change))).unwrap();
    (
        state.timeline.0 - before.0,
        state.mark_of(state.timeline).is_some(),
    )
}

#[test]
fn a_timeline_is_either_marked_or_follows_unused_numbers() {
    assert_eq!(grant(&mut serving_at(3), N2, Cause::Failover), (4, false));
    let mut state = serving_at(FEATURE_LEVEL);
    assert_eq!(grant(&mut state, N2, Cause::Switchover), (1, true));
    assert_eq!(grant(&mut state, N2, Cause::PledgeRepair), (0, true));
    assert_eq!(grant(&mut state, N3, Cause::Failover), (1, true));
    // A restored server may be granted a second epoch before its promotion.
    assert_eq!(grant(&mut state, N2, Cause::Restore), (4, false));
    assert_eq!(grant(&mut state, N2, Cause::Failover), (4, false));
}

#[test]
fn a_pledge_has_a_position_only_on_a_verified_timeline() {
    let old = serving_at(FEATURE_LEVEL);
    let mut state = old.clone();
    grant(&mut state, N2, Cause::Failover);
    let (timeline, next) = (state.timeline, state.epoch.next());
    let (granted, position) = (state.mark_of(timeline), at(timeline.0, 200));
    let of_another_cluster = Some(TimelineMark {
        epoch: Epoch(9),
        at: WallTime(7),
    });
    let file = |mark| Some(TimelineMarks::from([(timeline, mark)]));
    for (marks, counts) in [
        (file(granted), true),
        (file(None), false),
        (file(of_another_cluster), false),
        // A copy that has not fetched the history file yet.
        (Some(TimelineMarks::new()), true),
        (None, false),
    ] {
        assert_eq!(
            state.may_pledge_position(next, position, marks.as_ref()),
            counts,
            "{marks:?}"
        );
        assert!(
            !old.may_pledge_position(next, position, marks.as_ref()),
            "the grant is unknown"
        );
    }
    // A node that has only fetched a foreign history file still has its WAL of the earlier timeline.
    assert!(state.may_pledge_position(next, at(old.timeline.0, 100), file(None).as_ref()));
}

#[test]
fn a_recovery_recognizes_a_missed_grant_by_its_mark() {
    let state = serving_at(FEATURE_LEVEL);
    let [granted, manual] = [1, 2].map(|step| TimelineId(state.timeline.0 + step));
    let mark = TimelineMark {
        epoch: state.epoch.next(),
        at: WallTime(7),
    };
    let marks = [(granted, Some(mark)), (manual, None)].into();
    assert_eq!(
        state.granted_among([granted, manual].into(), &marks),
        [granted].into()
    );
}
