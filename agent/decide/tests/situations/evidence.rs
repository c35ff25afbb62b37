//! Tests what the promotion gate (the checks before a failover) accepts as evidence that no acknowledged commit is
//! lost: data directory IDs, reserved timelines and earlier grants. See `docs/safety.md`, section 3.
//!
//! In a failover, each node pledges to stop following the old primary, and replies with a `Release`: its WAL position
//! and its data ID, which changes when its data directory is replaced. The gate checks these replies. If they suffice,
//! a grant names the new primary (the holder), starts a new epoch and reserves a timeline.
//!
//! `at` and `pledged_at` take a timeline and an LSN. `Release::at(None)` is the reply of a node without a known
//! position. `rule(epoch, primary, k, members)` makes commits wait for `k` of `members`.

mod accepted_losses;
mod predictions;

use crate::fixtures::{
    N1, N2, N3, NOW, at, coordinator_view, down, healthy_holder, node_view, nodes, pledged_at, primary,
    report, round, rule, serving, standby,
};
use agent_core::cluster::{
    Applied, Cause, ClusterState, Command, EpochChange, Rejected, Release, SyncMode, SyncRule, promotion_gate,
};
use agent_core::ids::{DataId, Epoch, NodeId};
use agent_core::time::{MonoTime, WallTime};
use agent_decide::cluster::{self, PrimaryWalEstimate};
use agent_decide::node::{self, NodeAction};
use pg_formats::{ControlState, Position, TimelineId};

/// Raises the feature level (the protocol version of all agents) to 1, from which rules may list data IDs.
const RAISE_TO_LEVEL_1: Command = Command::RaiseLevel {
    level: 1,
    at: WallTime(0),
    auto_standbys: false,
};

/// The result of `blocked_checks` for a grant that is allowed.
const NOTHING_BLOCKS: [&str; 0] = [];
/// The ID of a data directory that has replaced a node's original one.
const REPLACED_DATA: Option<DataId> = Some(DataId(99));

/// Returns the ID of the node's original data directory.
fn original_data_id(node: NodeId) -> Option<DataId> {
    Some(DataId(u32::try_from(node.0).expect("a small number")))
}

fn with_data(data: Option<DataId>, release: Release) -> Release {
    Release { data, ..release }
}

/// Returns the reply of a node whose original data directory ends at `position`.
fn pledge(node: NodeId, position: Position) -> (NodeId, Release) {
    (
        node,
        with_data(original_data_id(node), Release::at(Some(position))),
    )
}

fn with_data_ids(rule: SyncRule) -> SyncRule {
    rule.with_data_ids(original_data_id)
}

/// Returns a cluster in which n1 holds epoch 1, commits wait for n2 or n3, and rules list data IDs.
fn cluster_with_data_ids(mode: SyncMode) -> ClusterState {
    let mut state = serving(mode);
    state.apply(&RAISE_TO_LEVEL_1).expect("raise the feature level");
    state.sync = vec![with_data_ids(rule(1, N1, 1, &[N2, N3]))];
    state
}

/// Returns a failover to `to`, based on the replies in `released`.
fn grant(state: &ClusterState, to: NodeId, released: &[(NodeId, Release)]) -> EpochChange {
    let followers: Vec<NodeId> = released
        .iter()
        .map(|(node, _)| *node)
        .filter(|node| *node != to)
        .collect();
    EpochChange {
        from: state.epoch,
        to,
        cause: Cause::Failover,
        why: "a test".to_owned(),
        released: released.iter().copied().collect(),
        receipt: None,
        sync: with_data_ids(rule(state.epoch.next().0, to, 1, &followers)),
        may_lose_bytes: None,
        at: WallTime(0),
        decided: None,
    }
}

/// Returns the IDs of the gate's checks that block `change`. A check that is `open` has passed.
fn blocked_checks(state: &ClusterState, change: &EpochChange) -> Vec<String> {
    let checks = promotion_gate::check(state, change);
    checks
        .into_iter()
        .filter(|check| !check.open)
        .map(|check| check.id)
        .collect()
}

/// Commits a grant as the coordinator does.
fn commit_grant(state: &mut ClusterState, change: EpochChange) {
    let checks = promotion_gate::check(state, &change);
    assert!(promotion_gate::all_passed(&checks), "{checks:?}");
    let change = change.with_gate_decision(state, &checks);
    state
        .apply(&Command::ChangeEpoch(Box::new(change)))
        .expect("the grant is accepted");
}

#[test]
fn replaced_data_does_not_count_for_old_commits() {
    let mut state = cluster_with_data_ids(SyncMode::Strict);
    state.sync = vec![with_data_ids(rule(1, N1, 1, &[N2]))];
    let pledged = |data| [(N2, with_data(data, pledged_at(2, 300))), (N3, Release::at(None))];
    assert_eq!(
        blocked_checks(&state, &grant(&state, N2, &pledged(original_data_id(N2)))),
        NOTHING_BLOCKS
    );
    for other in [REPLACED_DATA, None] {
        assert_eq!(
            blocked_checks(&state, &grant(&state, N2, &pledged(other))),
            ["acknowledged-commits-are-kept"]
        );
    }
}

#[test]
fn ungranted_timeline_blocks_promotion() {
    let state = cluster_with_data_ids(SyncMode::Quorum);
    let change = grant(
        &state,
        N3,
        &[
            (N2, with_data(original_data_id(N2), pledged_at(2, 300))),
            (N3, with_data(original_data_id(N3), pledged_at(7, 100))),
        ],
    );
    assert_eq!(blocked_checks(&state, &change), ["timelines-were-granted"]);
}

#[test]
fn grant_skips_manually_created_timeline() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    // n1 reports no position, but knows of timeline 3, which a manual promotion has created.
    let diverged = Release {
        newest_timeline: Some(TimelineId(3)),
        ..Release::default()
    };
    let released = [
        (N1, diverged),
        (N2, with_data(original_data_id(N2), pledged_at(2, 300))),
        (N3, with_data(original_data_id(N3), pledged_at(2, 300))),
    ];
    let change = grant(&state, N2, &released);
    commit_grant(&mut state, change);
    // A grant leaves three numbers unused above the highest known timeline, which is 3 here.
    assert_eq!(state.timeline, TimelineId(7));
}

#[test]
fn grant_position_proves_earlier_commits() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    let both = [
        (N2, with_data(original_data_id(N2), pledged_at(2, 300))),
        (N3, with_data(original_data_id(N3), pledged_at(2, 250))),
    ];
    let change = grant(&state, N2, &both);
    commit_grant(&mut state, change);
    // n2 was never promoted. n1 and n3 have lost their disks.
    let only_n2 = [
        (N2, with_data(original_data_id(N2), pledged_at(2, 300))),
        (N3, Release::at(None)),
    ];
    assert_eq!(
        blocked_checks(&state, &grant(&state, N2, &only_n2)),
        NOTHING_BLOCKS
    );
    // Any node that has reached the grant's position has those commits. A node behind it may not.
    let n2_left_out = (
        N2,
        with_data(
            original_data_id(N2),
            Release {
                // n2 must not be chosen, and its position does not count as evidence of commits.
                left_out: true,
                ..pledged_at(2, 300)
            },
        ),
    );
    let with_n3_at = |lsn| {
        [
            n2_left_out,
            (N3, with_data(original_data_id(N3), pledged_at(2, lsn))),
        ]
    };
    assert_eq!(
        blocked_checks(&state, &grant(&state, N3, &with_n3_at(300))),
        NOTHING_BLOCKS
    );
    assert_eq!(
        blocked_checks(&state, &grant(&state, N3, &with_n3_at(299))),
        ["acknowledged-commits-are-kept"]
    );
}

#[test]
fn after_a_failover_a_rule_without_data_ids_is_proved_only_by_position() {
    // The primary has failed before it could replace its rule from feature level 0.
    let mut state = serving(SyncMode::Quorum);
    state.apply(&RAISE_TO_LEVEL_1).expect("raise the feature level");
    let n3 = (N3, with_data(original_data_id(N3), pledged_at(2, 250)));
    let change = grant(
        &state,
        N2,
        &[(N2, with_data(original_data_id(N2), pledged_at(2, 300))), n3],
    );
    commit_grant(&mut state, change);
    // n2 is lost too, and n1 has restored a backup.
    let with_n1_at = |lsn| {
        grant(
            &state,
            N1,
            &[(N1, with_data(REPLACED_DATA, pledged_at(2, lsn))), n3],
        )
    };
    assert_eq!(
        blocked_checks(&state, &with_n1_at(299)),
        ["acknowledged-commits-are-kept"]
    );
    assert_eq!(blocked_checks(&state, &with_n1_at(300)), NOTHING_BLOCKS);
}

#[test]
fn replaced_data_does_not_prove_holder_was_unpromoted() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    let both = [
        (N2, with_data(original_data_id(N2), pledged_at(2, 300))),
        (N3, with_data(original_data_id(N3), pledged_at(2, 300))),
    ];
    let change = grant(&state, N2, &both);
    commit_grant(&mut state, change);
    // n2 still reports the old timeline. That proves that it was never promoted only if it has its original data.
    let with_n2_data = |data| {
        [
            (N2, with_data(data, pledged_at(2, 200))),
            (N1, with_data(original_data_id(N1), pledged_at(2, 300))),
        ]
    };
    assert_eq!(
        blocked_checks(&state, &grant(&state, N1, &with_n2_data(original_data_id(N2)))),
        NOTHING_BLOCKS
    );
    assert_eq!(
        blocked_checks(&state, &grant(&state, N1, &with_n2_data(REPLACED_DATA))),
        ["acknowledged-commits-are-kept"]
    );
}

#[test]
fn rejects_grant_decided_on_outdated_state() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    let both = [
        (N2, with_data(original_data_id(N2), pledged_at(2, 300))),
        (N3, with_data(original_data_id(N3), pledged_at(2, 300))),
    ];
    let change = grant(&state, N2, &both);
    let checks = promotion_gate::check(&state, &change);
    let decided = change.clone().with_gate_decision(&state, &checks);
    // The synchronous rule changes between the decision and its commit, so the grant must be decided again.
    let begin = Command::SyncBegin {
        rule: with_data_ids(rule(1, N1, 1, &[N3])),
        after: state.sync[0].clone(),
        at: WallTime(0),
    };
    assert_eq!(state.apply(&begin), Ok(Applied::Done));
    for late in [decided, change.clone()] {
        let refused = state.apply(&Command::ChangeEpoch(Box::new(late)));
        assert!(
            matches!(&refused, Err(Rejected::Conflict { id, .. }) if id == "decided-in-an-older-state"),
            "{refused:?}"
        );
    }
    commit_grant(&mut state, change);
    assert_eq!(state.epoch, Epoch(2));
}

#[test]
fn notes_do_not_invalidate_pending_grant() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    // A grant is valid only for the revision in which it was decided. A note keeps it, and a change of voters does not.
    let before = state.revision;
    let note = Command::Note {
        kind: "a-test".to_owned(),
        text: String::new(),
        at: WallTime(0),
    };
    state.apply(&note).expect("noted");
    assert_eq!(state.revision, before);
    state.apply_voters(2, &[nodes(&[N1, N2])]);
    assert_ne!(state.revision, before);
}

#[test]
fn level_0_state_keeps_previous_format() {
    let state = serving(SyncMode::Quorum);
    let text = serde_json::to_string(&state).expect("serialize the state");
    for new in ["\"level\":", "\"revision\":", "\"data\":", "\"decided\":"] {
        assert!(!text.contains(new), "{new}");
    }
    assert_eq!(state.sync[0], rule(1, N1, 1, &[N2, N3]));
    assert!(state.was_granted(at(2, 1).timeline));
}

#[test]
fn holder_with_replaced_data_is_not_promoted() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    let both = [
        (N2, with_data(original_data_id(N2), pledged_at(2, 300))),
        (N3, with_data(original_data_id(N3), pledged_at(2, 300))),
    ];
    let change = grant(&state, N2, &both);
    commit_grant(&mut state, change);
    // An older copy may be exactly at the grant's position, yet lack everything written since.
    // Returns the decision rule that fires on n2, and whether it fences (kills) the server.
    let decided = |data, diverged: Option<&str>| {
        let mut pg = standby(at(2, 300), false);
        pg.data = data;
        pg.diverged = diverged.map(str::to_owned);
        let decision = node::decide(&node_view(N2, &state, pg));
        (
            decision.rule,
            matches!(decision.actions[..], [NodeAction::Fence { .. }]),
        )
    };
    let fences_replaced_data = ("not-the-data-that-were-granted".to_owned(), true);
    assert_eq!(decided(original_data_id(N2), None), ("promote".to_owned(), false));
    assert_eq!(decided(REPLACED_DATA, None), fences_replaced_data);
    assert_eq!(
        decided(original_data_id(N2), Some("pg_promote")),
        fences_replaced_data
    );
}

#[test]
fn later_grant_does_not_legitimize_manual_timeline() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    // n1 does not report that its server was promoted manually, for which PostgreSQL picks timeline 3.
    let released = [
        (N1, Release::at(None)),
        (N2, with_data(original_data_id(N2), pledged_at(2, 300))),
        (N3, with_data(original_data_id(N3), pledged_at(2, 300))),
    ];
    let change = grant(&state, N2, &released);
    commit_grant(&mut state, change);
    assert_eq!(state.timeline, TimelineId(6));
    let mut control = down().control.expect("the server has a control file");
    // Only timelines 2 and 6 were granted. A primary on a timeline between them wrote without a grant.
    for (timeline, diverged) in [(2, false), (3, true), (5, true), (6, false)] {
        control.state = ControlState::InProduction;
        control.timeline = TimelineId(timeline);
        assert_eq!(state.wrote_without_a_grant(N2, &control), diverged, "{timeline}");
    }
}

#[test]
fn async_failover_needs_recent_end_of_wal() {
    let mut state = serving(SyncMode::Async);
    state.sync = vec![rule(1, N1, 0, &[])];
    state.settings.max_lag_bytes = 100;
    let decided = |state: &ClusterState, known_end| {
        let reports = vec![
            report(N2, standby(at(2, 300), false)),
            report(N3, standby(at(2, 300), false)),
        ];
        let mut view = coordinator_view(N2, state, reports);
        view.memory.round = Some(round(2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]));
        view.memory.primary_wal = known_end;
        cluster::decide(&view).rule
    };
    // The primary last reported five seconds ago that its WAL ends at `end`, and last renewed its lease
    // `renewed_ms_ago`. The standbys are at LSN 300, so `end` may be at most 400.
    let known_end = |end, renewed_ms_ago| PrimaryWalEstimate {
        end: Some(at(2, end)),
        reported_at: Some(MonoTime(NOW.0 - 5_000)),
        renewed_at: Some(MonoTime(NOW.0 - renewed_ms_ago)),
    };
    assert_eq!(decided(&state, known_end(400, 4_900)), "grant-epoch");
    assert_eq!(decided(&state, known_end(401, 4_900)), "wait-for-the-gate");
    assert_eq!(
        decided(&state, known_end(400, 3_000)),
        "wait-for-the-gate",
        "the primary kept writing after it lost contact with the coordinator"
    );
    state.promotion.as_mut().expect("n1 serves").lsn = pg_formats::Lsn(401);
    assert_eq!(
        decided(&state, known_end(300, 4_900)),
        "wait-for-the-gate",
        "the first write followed the last report"
    );
    state.promotion = None;
    assert_eq!(
        decided(&state, PrimaryWalEstimate::default()),
        "wait-for-the-gate",
        "a missing promotion record does not prove that nothing was written"
    );
}

#[test]
fn replaced_data_does_not_reveal_end_of_wal() {
    let state = cluster_with_data_ids(SyncMode::Async);
    let end_after_report = |data| {
        let mut server = standby(at(2, 300), false);
        server.data = data;
        let mut view = coordinator_view(N2, &state, vec![report(N1, server)]);
        let reports = view.reports.clone();
        view.memory.record_reports(&state, &reports);
        view.memory.primary_wal.known_end()
    };
    assert_eq!(end_after_report(original_data_id(N1)), Some(at(2, 300)));
    assert_eq!(end_after_report(REPLACED_DATA), None);
    assert_eq!(end_after_report(None), None);
}

#[test]
fn level_rises_only_with_simultaneous_support() {
    let state = serving(SyncMode::Quorum);
    let mut reports = vec![
        healthy_holder(N1, 1, crate::fixtures::primary(at(2, 300), 100, 1, &[])),
        report(N2, standby(at(2, 300), true)),
        report(N3, standby(at(2, 300), true)),
    ];
    for report in &mut reports {
        report.level = 1;
    }
    let mut view = coordinator_view(N1, &state, reports);
    let ago = |ms| MonoTime(NOW.0 - ms);
    // This records since when each node has reported support for the higher level.
    view.memory.higher_level_since = [(N1, ago(9_000)), (N2, ago(9_000)), (N3, ago(500))].into();
    assert_eq!(cluster::decide(&view).rule, "raise-feature-level");
    // n2's last report predates n3's upgrade, so n2 may have been downgraded since.
    view.reports.reports.get_mut(&N2).expect("n2 has a report").0 = ago(1_000);
    assert_ne!(cluster::decide(&view).rule, "raise-feature-level");
}

#[test]
fn wal_from_before_the_first_rule_is_proved_only_by_position() {
    // As after the promotion of a standby cluster, n1 was granted at 100, and its standbys may not have caught up.
    let mut state = cluster_with_data_ids(SyncMode::Strict);
    state.promotion = None;
    let pledge = |node, lsn| (node, with_data(original_data_id(node), pledged_at(1, lsn)));
    let with_n2_at = |lsn| grant(&state, N2, &[pledge(N2, lsn), pledge(N3, 50)]);
    assert_eq!(
        blocked_checks(&state, &with_n2_at(99)),
        ["acknowledged-commits-are-kept"]
    );
    assert_eq!(blocked_checks(&state, &with_n2_at(100)), NOTHING_BLOCKS);
}

#[test]
fn that_wal_is_still_required_once_the_history_has_lost_the_first_grant() {
    let mut state = cluster_with_data_ids(SyncMode::Strict);
    state.promotion = None;
    while state.history[0].epoch == Epoch(1) {
        let mut again = grant(
            &state,
            N1,
            &[pledge(N1, at(state.timeline.0, 100)), pledge(N2, at(1, 50))],
        );
        again.sync = with_data_ids(rule(state.epoch.next().0, N1, 1, &[N2, N3]));
        commit_grant(&mut state, again);
    }
    let behind = grant(&state, N2, &[pledge(N2, at(1, 50)), pledge(N3, at(1, 50))]);
    assert_eq!(blocked_checks(&state, &behind), ["acknowledged-commits-are-kept"]);
}

#[test]
fn wal_beyond_fork_does_not_reduce_lag() {
    // n1 was granted epoch 1 at 100 on timeline 1, and writes on timeline 2. `missing_bytes` returns how much of the
    // WAL up to `end` a node at the given position lacks.
    let state = serving(SyncMode::Async);
    let end = at(2, 5_000);
    assert_eq!(state.missing_bytes(at(2, 4_000), end), Some(1_000));
    assert_eq!(state.missing_bytes(at(1, 80), end), Some(4_920));
    assert_eq!(
        state.missing_bytes(at(1, 9_000), end),
        Some(4_900),
        "WAL beyond the fork must not reduce the lag"
    );
    assert_eq!(state.missing_bytes(at(3, 10), end), Some(0));
    let mut without_history = state;
    without_history.history.clear();
    assert_eq!(without_history.missing_bytes(at(1, 9_000), end), None);
}

#[test]
fn node_behind_its_grant_proves_nothing() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    let pledge = |node, lsn| (node, with_data(original_data_id(node), pledged_at(2, lsn)));
    let change = grant(&state, N2, &[pledge(N2, 300), pledge(N3, 250)]);
    commit_grant(&mut state, change);
    // n2 alone may have acknowledged the commits between 250 and 300.
    let short = grant(&state, N3, &[pledge(N2, 200), pledge(N3, 250)]);
    assert_eq!(blocked_checks(&state, &short), ["acknowledged-commits-are-kept"]);
    let old_primary = grant(&state, N1, &[pledge(N1, 300), pledge(N2, 200)]);
    assert_eq!(blocked_checks(&state, &old_primary), NOTHING_BLOCKS);
    // The first grant of a standby cluster has no earlier rules.
    state.sync.retain(|rule| rule.primary == N2);
    assert_eq!(blocked_checks(&state, &short), ["acknowledged-commits-are-kept"]);
}

#[test]
fn a_primarys_return_does_not_vouch_for_a_node_that_has_lost_its_earlier_commits() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    // During this change of the rule, n3 alone may have confirmed the commits up to 300.
    state.sync = vec![
        with_data_ids(rule(1, N1, 1, &[N2])),
        with_data_ids(rule(1, N1, 2, &[N2, N3])),
    ];
    let pledge = |node, lsn| (node, with_data(original_data_id(node), pledged_at(2, lsn)));
    let change = grant(&state, N3, &[pledge(N2, 200), pledge(N3, 300)]);
    commit_grant(&mut state, change);
    // n3 cannot replay all of its WAL, so n1 gets the next epoch. Then n1 is lost.
    let change = grant(&state, N1, &[pledge(N1, 300), pledge(N2, 200), pledge(N3, 250)]);
    commit_grant(&mut state, change);
    let with_n3_at = |lsn| grant(&state, N3, &[pledge(N2, 200), pledge(N3, lsn)]);
    assert_eq!(
        blocked_checks(&state, &with_n3_at(250)),
        ["acknowledged-commits-are-kept"]
    );
    assert_eq!(blocked_checks(&state, &with_n3_at(300)), NOTHING_BLOCKS);
}

#[test]
fn only_a_running_primary_on_the_granted_timeline_has_the_live_history() {
    let state = serving(SyncMode::Quorum);
    let timeline_of = |pg: Option<_>| {
        let holder = pg.map(|pg| report(N1, pg));
        agent_decide::node::live_history(&state, holder.as_ref()).map(|history| history.timeline)
    };
    let primary_on = |timeline| Some(primary(at(timeline, 200), 100, 1, &[]));
    assert_eq!(timeline_of(primary_on(state.timeline.0)), Some(state.timeline));
    assert_eq!(timeline_of(primary_on(state.timeline.0 + 1)), None);
    assert_eq!(timeline_of(Some(down())), None);
    assert_eq!(timeline_of(None), None);
}
