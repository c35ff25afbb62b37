//! Tests that a failover keeps the logical slot `cdc` while a responding node has it. The server of the primary n1 has
//! crashed, and commits waited for n2 or n3.

use crate::fixtures::{
    N1, N2, N3, at, coordinator_view, down, pledged_at, report, round, rule, serving, standby,
};
use agent_core::cluster::{
    CHANGE_LEVEL, Candidates, Cause, ClusterState, Command, EpochRecord, FEATURE_LEVEL, LocalSlot,
    LocalSlotKind, SlotPlan, Switchover, SwitchoverPhase, SyncMode,
};
use agent_core::ids::{DataId, Epoch, NodeId, RequestId};
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::{FenceReceipt, PgObservation, SlotObstacle};
use agent_decide::cluster::{ClusterAction, CoordinatorView, decide};
use pg_formats::Lsn;
use std::collections::BTreeSet;

#[derive(Debug, PartialEq)]
enum Next {
    Grant(NodeId),
    CatchUp(NodeId),
    Wait,
}

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn record(state: &mut ClusterState, present: &[&str]) {
    let command = state.record_slots_command(names(present));
    state
        .apply(&command.expect("the record should change"))
        .expect("it is accepted");
}

fn cluster() -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    state.level = FEATURE_LEVEL;
    state.settings.slot_wait_ms = 8_000;
    record(&mut state, &["cdc"]);
    state
}

/// Returns the view after `waited_ms`. The nodes in `ends` have pledged with these LSNs, and the others are starting.
/// `keepers` have the slot.
fn view<'a>(
    state: &'a ClusterState,
    ends: &[(NodeId, u64)],
    keepers: &[NodeId],
    waited_ms: u64,
) -> CoordinatorView<'a> {
    let reports = [N1, N2, N3].map(|node| {
        let end = ends.iter().find(|(pledged, _)| *pledged == node);
        let mut pg = end.map_or_else(down, |(_, lsn)| standby(at(2, *lsn), false));
        if keepers.contains(&node) {
            pg.consumer_slots.insert("cdc".to_owned(), true);
        }
        report(node, pg)
    });
    let mut view = coordinator_view(N2, state, reports.into());
    let pledges: Vec<_> = ends
        .iter()
        .map(|(node, lsn)| (*node, pledged_at(2, *lsn)))
        .collect();
    let mut round = round(2, &pledges);
    round.started = MonoTime(view.now.0 - waited_ms);
    view.memory.round = Some(round);
    view.memory.receipt = Some(FenceReceipt {
        epoch: Epoch(1),
        node: N1,
        incarnation: 1,
        clean_end: None,
        data: None,
    });
    view
}

fn next(view: &CoordinatorView<'_>) -> Next {
    match decide(view).actions.first() {
        Some(ClusterAction::Propose(Command::ChangeEpoch(change))) => Next::Grant(change.to),
        Some(ClusterAction::AskRelease {
            catch_up: Some(request),
            ..
        }) => Next::CatchUp(request.target),
        _ => Next::Wait,
    }
}

#[test]
fn a_crashed_primary_is_awaited_only_if_no_standby_has_the_slot() {
    let (state, standbys) = (cluster(), [(N2, 300), (N3, 300)]);
    assert_eq!(next(&view(&state, &standbys, &[N1], 7_000)), Next::Wait);
    assert_eq!(next(&view(&state, &standbys, &[N1], 8_000)), Next::Grant(N2));
    assert_eq!(next(&view(&state, &standbys, &[N1, N3], 1_000)), Next::Grant(N3));
    let all = [(N1, 300), (N2, 300), (N3, 300)];
    assert_eq!(next(&view(&state, &all, &[N1], 1_000)), Next::Grant(N1));
    let mut cannot_serve = view(&state, &all, &[N1], 1_000);
    cannot_serve.memory.lease_was_withheld = true;
    assert_eq!(next(&cannot_serve), Next::Grant(N2));
}

#[test]
fn a_standby_with_the_slot_is_awaited_and_caught_up_for_a_limited_time() {
    let state = cluster();
    let starting = [(N1, 300), (N2, 300)];
    assert_eq!(next(&view(&state, &starting, &[N1, N3], 7_000)), Next::Wait);
    assert_eq!(next(&view(&state, &starting, &[N3], 8_000)), Next::Grant(N2));
    // The crashed primary is back, and has the slot too.
    assert_eq!(next(&view(&state, &starting, &[N1, N3], 8_000)), Next::Grant(N1));
    let far_behind = [(N2, 1 << 30), (N3, 300)];
    assert_eq!(
        next(&view(&state, &far_behind, &[N1, N3], 7_000)),
        Next::CatchUp(N3)
    );
    assert_eq!(
        next(&view(&state, &far_behind, &[N1, N3], 8_000)),
        Next::Grant(N2)
    );
}

#[test]
fn a_switchover_that_has_lost_its_target_keeps_the_slot() {
    let mut state = cluster();
    state.switchover = Some(Switchover {
        request: RequestId("switchover".to_owned()),
        from: N1,
        to: N2,
        epoch: state.epoch,
        phase: SwitchoverPhase::Stopping,
        since: WallTime(0),
        keeps_slots: false,
    });
    let others = [(N1, 300), (N3, 300)];
    assert_eq!(next(&view(&state, &others, &[N1], 7_000)), Next::Grant(N1));
    assert_eq!(next(&view(&state, &others, &[N1, N3], 7_000)), Next::Grant(N3));
    // The target is starting, and is the only standby with the slot.
    assert_eq!(next(&view(&state, &others, &[N1, N2], 7_000)), Next::Wait);
    // With `--lose-slots`, the target needs none.
    let all = [(N1, 300), (N2, 300), (N3, 300)];
    assert_eq!(next(&view(&state, &all, &[N1], 1_000)), Next::Grant(N2));
    assert_eq!(next(&view(&state, &all, &[N1, N3], 1_000)), Next::Grant(N2));
}

#[test]
fn a_slot_that_a_serving_primary_lacks_counts_as_dropped() {
    let mut state = cluster();
    record(&mut state, &["cdc", "other"]);
    assert_eq!(state.record_slots_command(names(&["cdc", "other"])), None);
    state.epoch = state.epoch.next();
    record(&mut state, &["other"]);
    assert!(state.logical_slots.keys().eq(["other"]));
}

/// Returns a cluster whose feature level has just been raised from one without a record of the slots.
fn cluster_without_record() -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    state.level = 4;
    let raise = Command::RaiseLevel {
        level: FEATURE_LEVEL,
        at: WallTime(0),
        auto_standbys: false,
    };
    state.apply(&raise).expect("it is accepted");
    state
}

fn server_with_slot() -> PgObservation {
    let mut pg = standby(at(2, 300), false);
    pg.consumer_slots.insert("cdc".to_owned(), true);
    pg.slot_names = Some(vec!["cdc".to_owned()]);
    pg
}

/// Returns whether a promotion drops the copy of `cdc`.
fn drops_copy(state: &ClusterState, previous: Option<&PgObservation>) -> bool {
    let local = [("cdc".to_owned(), LocalSlot::default())];
    let plan = state.plan_slots(&local.into(), None, previous, 16 << 20);
    plan.dropped.contains("cdc")
}

#[test]
fn a_record_that_no_primary_has_written_drops_no_slot() {
    let (mut state, listing) = (cluster_without_record(), server_with_slot());
    for previous in [None, Some(&listing)] {
        assert!(!drops_copy(&state, previous));
    }
    record(&mut state, &[]);
    assert_eq!(state.record_slots_command(names(&[])), None);
    for previous in [None, Some(&listing)] {
        assert!(drops_copy(&state, previous));
    }
}

#[test]
fn a_copy_that_a_promotion_would_drop_is_at_risk() {
    let (mut state, pg) = (cluster_without_record(), server_with_slot());
    let assert_risk = |state: &ClusterState, expected| {
        assert_eq!(state.slots_at_risk(&pg, Some(&pg)).get("cdc").copied(), expected);
        assert_eq!(drops_copy(state, Some(&pg)), expected.is_some());
    };
    assert_risk(&state, None);
    record(&mut state, &["other"]);
    assert_risk(&state, Some(SlotObstacle::NotRecorded));
    record(&mut state, &["cdc", "other"]);
    assert_risk(&state, None);
}

#[test]
fn a_promotion_drops_the_slots_that_would_mislead_a_consumer() {
    let plan = |name: &str, kind| {
        let local = [(
            name.to_owned(),
            LocalSlot {
                kind,
                ..LocalSlot::default()
            },
        )];
        let plan = cluster().plan_slots(&local.into(), None, None, 16 << 20);
        (plan.dropped.contains(name), plan.lost.contains("cdc"))
    };
    assert_eq!(plan("cdc", LocalSlotKind::Copy), (false, false));
    assert_eq!(plan("cdc", LocalSlotKind::UnusableCopy), (true, true));
    assert_eq!(plan("cdc", LocalSlotKind::Own), (true, true));
    assert_eq!(plan("lost_earlier", LocalSlotKind::Copy), (true, true));
    assert_eq!(plan("local", LocalSlotKind::Own), (false, true));
}

#[test]
fn a_gap_exceeds_those_of_failed_promotions() {
    let gap_mib = |forks_mib: &[u64], failover| {
        let mut state = cluster();
        for (fork, holder) in forks_mib.iter().zip([N2, N3].into_iter().cycle()) {
            state.history.push_back(EpochRecord {
                holder,
                cause: Cause::Failover,
                position: Some(at(2, fork << 20)),
                previous_end: Some(Lsn(0)),
                opened_at: None,
                ..state.history[0].clone()
            });
        }
        let local = [(
            "cdc".to_owned(),
            LocalSlot {
                failover,
                ..LocalSlot::default()
            },
        )];
        let plan = state.plan_slots(&local.into(), None, None, 16 << 20);
        plan.dropped.is_empty().then_some(plan.gap_bytes >> 20)
    };
    assert_eq!(gap_mib(&[10], false), Some(8));
    assert_eq!(gap_mib(&[10, 10], false), Some(30));
    assert_eq!(gap_mib(&[10, 32], false), Some(8));
    assert_eq!(gap_mib(&[10, 32, 10], false), Some(46));
    assert_eq!(gap_mib(&[10; 20], false), None);
    assert_eq!(gap_mib(&[10; 20], true), Some(8));
}

/// Returns the plan for an exposed slot after a grant at 10 MiB. The previous primary has last reported `reported_mib`.
fn plan_after(cause: Cause, previous_end_mib: u64, reported_mib: u64) -> SlotPlan {
    let mut state = cluster();
    state.level = CHANGE_LEVEL;
    state.history.push_back(EpochRecord {
        holder: N2,
        cause,
        why: EpochRecord::CLEAN_SHUTDOWN_MARKER.to_owned(),
        position: Some(at(2, 10 << 20)),
        previous_end: Some(Lsn(previous_end_mib << 20)),
        opened_at: None,
        ..state.history[0].clone()
    });
    let mut previous = standby(at(5, reported_mib << 20), false);
    previous.slot_names = Some(vec!["cdc".to_owned()]);
    let local = [("cdc".to_owned(), LocalSlot::default())];
    state.plan_slots(&local.into(), None, Some(&previous), 16 << 20)
}

#[test]
fn every_node_derives_the_same_gap_from_the_grant() {
    for reported_mib in [0, 90] {
        assert_eq!(plan_after(Cause::Failover, 50, reported_mib).gap_bytes >> 20, 48);
    }
}

#[test]
fn an_exposed_slot_is_dropped_if_the_previous_end_is_unknown() {
    let gap_mib = |holders: &[NodeId], reported_mib: Option<u64>| {
        let mut state = cluster();
        for holder in holders {
            state.history.push_back(EpochRecord {
                holder: *holder,
                cause: Cause::Failover,
                position: Some(at(2, 10 << 20)),
                opened_at: None,
                ..state.history[0].clone()
            });
        }
        let previous = reported_mib.map(|mib| standby(at(2, mib << 20), false));
        let local = [("cdc".to_owned(), LocalSlot::default())];
        let plan = state.plan_slots(&local.into(), None, previous.as_ref(), 16 << 20);
        plan.lost.is_empty().then_some(plan.gap_bytes >> 20)
    };
    assert_eq!(gap_mib(&[N2], Some(50)), Some(48));
    assert_eq!(gap_mib(&[N2], None), None);
    assert_eq!(gap_mib(&[N2, N3], Some(50)), None, "n2 may have observed more");
    assert_eq!(gap_mib(&[N1, N3], None), Some(30), "n1 has pledged its end");
}

#[test]
fn a_clean_shutdown_exposes_a_slot_if_the_target_has_missed_its_end() {
    let is_exposed = |end_mib| plan_after(Cause::Switchover, end_mib, 0).exposed.contains("cdc");
    assert_eq!([is_exposed(10), is_exposed(11)], [false, true]);
}

#[test]
fn an_older_grant_has_the_clean_end_in_its_reason() {
    let plan = |end_mib: u64| {
        let mut state = cluster();
        let end = at(2, end_mib << 20);
        state.history.push_back(EpochRecord {
            holder: N2,
            cause: Cause::Switchover,
            why: format!("n1 was shut down cleanly at {end}"),
            position: Some(at(2, 10 << 20)),
            opened_at: None,
            ..state.history[0].clone()
        });
        let local = [("cdc".to_owned(), LocalSlot::default())];
        let plan = state.plan_slots(&local.into(), None, None, 16 << 20);
        (plan.exposed.contains("cdc"), plan.gap_bytes >> 20)
    };
    assert_eq!([plan(10), plan(11)], [(false, 8), (true, 9)]);
}

#[test]
fn a_standby_beyond_the_last_grant_is_a_successor() {
    let mut state = cluster();
    state.epoch = state.epoch.next();
    state.sync = vec![rule(1, N2, 1, &[N1]), rule(2, N1, 1, &[N3])];
    state.history.push_back(EpochRecord {
        epoch: state.epoch,
        position: Some(at(2, 300)),
        ..state.history[0].clone()
    });
    let has_successor = |lsn| {
        let third = report(N3, standby(at(2, lsn), false));
        Candidates::new(&state, [&third]).successor().is_ok()
    };
    assert_eq!([has_successor(299), has_successor(300)], [false, true]);
}

#[test]
fn a_standby_whose_rewind_was_interrupted_is_not_awaited_for_its_slot() {
    let state = cluster();
    let mut view = view(&state, &[(N1, 300), (N2, 300)], &[N1, N3], 1_000);
    assert_eq!(next(&view), Next::Wait);
    let mut memory = agent_decide::node::NodeMemory::default();
    memory.rewind_incomplete = true;
    let mut pg = down();
    pg.consumer_slots.insert("cdc".to_owned(), true);
    let reported = report(N3, memory.reportable(pg));
    view.reports.reports.get_mut(&N3).expect("it reports").1 = reported.into();
    assert_eq!(next(&view), Next::Grant(N1));
}

#[test]
fn an_old_listing_does_not_bring_back_a_slot() {
    let mut state = cluster();
    assert_eq!(state.record_lost_slots_command(names(&["cdc", "new"])), None);
    let loss = state.record_lost_slots_command(names(&[]));
    state
        .apply(&loss.expect("a slot is lost"))
        .expect("it is accepted");
    let mut previous = standby(at(2, 100), false);
    previous.slot_names = Some(vec!["cdc".to_owned()]);
    let local = [("cdc".to_owned(), LocalSlot::default())];
    let plan = state.plan_slots(&local.into(), None, Some(&previous), 16 << 20);
    assert_eq!(plan.dropped, names(&["cdc"]));
}

#[test]
fn an_observation_from_before_the_promotion_is_not_of_the_last_primary() {
    let mut state = cluster();
    state.sync[0].data.insert(N1, DataId(1));
    let served_last = |timeline| {
        let mut pg = standby(at(timeline, 100), false);
        (pg.control, pg.data) = (None, Some(DataId(1)));
        state.served_last(&pg)
    };
    assert_eq!((served_last(1), served_last(2)), (false, true));
}
