//! Tests what a grant that accepted data loss proves to later failovers.

use super::*;
use agent_core::cluster::FEATURE_LEVEL;
use agent_core::cluster::recovery::{Options, Survey, plan};
use agent_decide::Decision;
use agent_decide::cluster::ClusterAction;

#[test]
fn an_accepted_loss_is_not_extended_by_the_next_failover() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    let released = [
        (N2, with_data(original_data_id(N2), pledged_at(2, 300))),
        (N3, with_data(original_data_id(N3), pledged_at(2, 100))),
    ];
    let manual = EpochChange {
        cause: Cause::ManualFailover,
        may_lose_bytes: Some(0),
        ..grant(&state, N2, &released)
    };
    commit_grant(&mut state, manual);
    // n2 fails before n3 has followed it. The loss of what n3 lacks was never accepted.
    let with_n3_at = |lsn| {
        [
            (N1, Release::at(None)),
            (N3, with_data(original_data_id(N3), pledged_at(2, lsn))),
        ]
    };
    assert_eq!(
        blocked_checks(&state, &grant(&state, N3, &with_n3_at(100))),
        ["acknowledged-commits-are-kept"]
    );
    assert_eq!(
        blocked_checks(&state, &grant(&state, N3, &with_n3_at(300))),
        NOTHING_BLOCKS
    );
}

#[test]
fn unused_lossy_grant_proves_nothing() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    let behind = [
        (N2, with_data(original_data_id(N2), pledged_at(2, 100))),
        (N3, with_data(original_data_id(N3), pledged_at(2, 100))),
    ];
    let manual = EpochChange {
        cause: Cause::ManualFailover,
        may_lose_bytes: Some(200),
        ..grant(&state, N2, &behind)
    };
    commit_grant(&mut state, manual);
    // n2 fails before its promotion, and n1 continues with all of its data.
    let back = [
        (N1, with_data(original_data_id(N1), pledged_at(2, 300))),
        (N3, with_data(original_data_id(N3), pledged_at(2, 100))),
    ];
    let back = grant(&state, N1, &back);
    commit_grant(&mut state, back);
    // n1 fails again. The loss accepted for the unused grant does not allow promoting n3, which is behind.
    let without_n1 = [
        (N2, Release::at(None)),
        (N3, with_data(original_data_id(N3), pledged_at(2, 100))),
    ];
    assert_eq!(
        blocked_checks(&state, &grant(&state, N3, &without_n1)),
        ["acknowledged-commits-are-kept"]
    );
}

#[test]
fn the_timeline_of_a_lossy_grant_does_not_count_once_the_commits_have_returned() {
    let mut state = cluster_with_data_ids(SyncMode::Quorum);
    let pledge = |node, timeline, lsn| (node, with_data(original_data_id(node), pledged_at(timeline, lsn)));
    let lossy = |state: &ClusterState, released| EpochChange {
        cause: Cause::ManualFailover,
        may_lose_bytes: Some(200),
        ..grant(state, N2, released)
    };
    let behind = [pledge(N2, 2, 100), pledge(N3, 2, 100)];
    let change = lossy(&state, &behind);
    commit_grant(&mut state, change);
    let abandoned = state.timeline.0;
    // n2 fails after its promotion, and n1 continues with all of its data. Then n1 fails, and n2 returns.
    let change = grant(&state, N1, &[pledge(N1, 2, 300), pledge(N3, 2, 100)]);
    commit_grant(&mut state, change);
    let returned = [pledge(N2, abandoned, 150), pledge(N3, 2, 100)];
    assert_eq!(
        blocked_checks(&state, &grant(&state, N2, &returned)),
        ["acknowledged-commits-are-kept"]
    );
    let restore = EpochChange {
        cause: Cause::Restore,
        ..grant(&state, N2, &returned[..1])
    };
    assert!(!blocked_checks(&state, &restore).contains(&"acknowledged-commits-are-kept".to_owned()));
    // The operator can accept the loss again, and the timeline then counts.
    let change = lossy(&state, &returned);
    commit_grant(&mut state, change);
    // A recovery raises the timeline without a grant.
    let mut recovering = state.clone();
    recovering.timeline.0 += 64;
    assert!(!recovering.lacks_returned_commits(TimelineId(abandoned)));
    let followed = [pledge(N2, abandoned, 150), pledge(N3, abandoned, 150)];
    assert_eq!(
        blocked_checks(&state, &grant(&state, N3, &followed)),
        NOTHING_BLOCKS
    );
}

#[test]
fn a_first_rule_from_an_unused_lossy_grant_needs_the_position_of_the_returned_commits() {
    let mut state = cluster_with_data_ids(SyncMode::Strict);
    state.promotion = None;
    let pledge = |node, lsn| (node, with_data(original_data_id(node), pledged_at(1, lsn)));
    // n1 is never promoted, so its rule is dropped.
    let forced = EpochChange {
        cause: Cause::ManualFailover,
        may_lose_bytes: Some(50),
        ..grant(&state, N2, &[pledge(N1, 100), pledge(N2, 50), pledge(N3, 50)])
    };
    commit_grant(&mut state, forced);
    let mut back = grant(&state, N1, &[pledge(N1, 100), pledge(N3, 50)]);
    back.sync = with_data_ids(rule(3, N1, 1, &[N2, N3]));
    commit_grant(&mut state, back);
    let with_n2_at = |lsn| grant(&state, N2, &[pledge(N2, lsn), pledge(N3, 50)]);
    assert_eq!(
        blocked_checks(&state, &with_n2_at(50)),
        ["acknowledged-commits-are-kept"]
    );
    assert_eq!(blocked_checks(&state, &with_n2_at(100)), NOTHING_BLOCKS);
}

/// The timeline that `with_returned_commits` abandons.
pub(super) const ABANDONED: u32 = 6;

/// Returns a cluster that has failed over to n3 at 100 on timeline 2, with a loss, and then back to n1 at 300.
pub(super) fn with_returned_commits(mode: SyncMode) -> ClusterState {
    let mut state = cluster_with_data_ids(mode);
    let forced = EpochChange {
        cause: Cause::ManualFailover,
        may_lose_bytes: Some(200),
        ..grant(&state, N3, &[pledge(N2, at(2, 100)), pledge(N3, at(2, 100))])
    };
    commit_grant(&mut state, forced);
    assert_eq!(state.timeline, TimelineId(ABANDONED));
    let back = grant(&state, N1, &[pledge(N1, at(2, 300)), pledge(N2, at(2, 100))]);
    commit_grant(&mut state, back);
    state
}

/// Returns the coordinator's decision once the standbys have pledged these positions.
fn decision_with(state: &ClusterState, standbys: &[(NodeId, Position)]) -> Decision<ClusterAction> {
    let reports = standbys
        .iter()
        .map(|&(node, end)| report(node, standby(end, false)));
    let mut view = coordinator_view(N3, state, reports.collect());
    // The other voters have pledged without a position.
    let mut pledges = [N1, N2, N3].map(|node| (node, Release::at(None))).to_vec();
    pledges.extend(standbys.iter().map(|&(node, end)| pledge(node, end)));
    view.memory.round = Some(round(state.epoch.next().0, &pledges));
    cluster::decide(&view)
}

/// Returns the node that the coordinator promotes, and the loss that it records.
pub(super) fn promoted_with(
    state: &ClusterState,
    standbys: &[(NodeId, Position)],
) -> Option<(NodeId, Option<u64>)> {
    let actions = decision_with(state, standbys).actions;
    actions.into_iter().find_map(|action| match action {
        ClusterAction::Propose(Command::ChangeEpoch(change)) => Some((change.to, change.may_lose_bytes)),
        _ => None,
    })
}

#[test]
fn an_asynchronous_failover_to_such_a_timeline_loses_the_returned_commits_within_its_limit() {
    let mut state = with_returned_commits(SyncMode::Async);
    // n1 may not take the next epoch, and n3 lacks 200 bytes of its WAL.
    state.maintenance.insert(N1);
    let standbys = [(N1, at(2, 300)), (N3, at(ABANDONED, 150))];
    state.settings.max_lag_bytes = 200;
    assert_eq!(promoted_with(&state, &standbys), Some((N3, Some(200))));
    state.settings.max_lag_bytes = 199;
    assert_eq!(promoted_with(&state, &standbys), None);
}

#[test]
fn an_operator_is_told_how_to_promote_such_a_timeline() {
    let state = with_returned_commits(SyncMode::Async);
    let reasons = decision_with(&state, &[(N3, at(ABANDONED, 150))]).reasons;
    let blocked = reasons.iter().find(|it| it.id == "acknowledged-commits-are-kept");
    assert!(
        format!("{blocked:?}").contains("--to n3 --accept-data-loss"),
        "{reasons:?}"
    );
    assert!(
        !format!("{reasons:?}").contains("No action is needed"),
        "{reasons:?}"
    );
}

#[test]
fn an_asynchronous_failover_prefers_the_returned_commits_to_such_a_timeline() {
    let mut state = with_returned_commits(SyncMode::Async);
    state.maintenance.insert(N1);
    let with_n2_at = |lsn| [(N1, at(2, 300)), (N2, at(2, lsn)), (N3, at(ABANDONED, 900))];
    assert_eq!(promoted_with(&state, &with_n2_at(250)), Some((N2, Some(50))));
    assert_eq!(promoted_with(&state, &with_n2_at(100)), Some((N2, Some(200))));
    assert_eq!(promoted_with(&state, &with_n2_at(99)), Some((N3, Some(200))));
}

#[test]
fn a_standby_does_not_catch_up_with_such_a_timeline_instead_of_the_returned_commits() {
    let mut state = with_returned_commits(SyncMode::Async);
    state.level = FEATURE_LEVEL;
    state.maintenance.extend([N1, N3]);
    state.settings.max_lag_bytes = 200;
    let standbys = [(N1, at(2, 300)), (N2, at(2, 50)), (N3, at(ABANDONED, 900))];
    let actions = decision_with(&state, &standbys).actions;
    let source = actions.iter().find_map(|action| match action {
        ClusterAction::AskRelease { catch_up, .. } => catch_up.map(|it| it.source),
        _ => None,
    });
    assert_eq!(source, Some(N1), "{actions:?}");
    assert!(!state.can_catch_up(at(2, 50), at(ABANDONED, 900)));
}

#[test]
fn the_fork_of_such_a_timeline_limits_only_the_wal_of_its_own_nodes() {
    let state = with_returned_commits(SyncMode::Async);
    let end = at(state.timeline.0, 500);
    assert_eq!(state.missing_bytes(at(2, 280), end), Some(220));
    assert_eq!(state.missing_bytes(at(ABANDONED, 280), end), Some(400));
    assert_eq!(state.missing_bytes(at(ABANDONED, 900), at(2, 300)), Some(200));
}

#[test]
fn the_loss_is_unknown_on_a_timeline_whose_fork_no_grant_describes() {
    let mut state = cluster_with_data_ids(SyncMode::Async);
    // As after a site promotion, the first grant follows a timeline switch of the source.
    state.history[0].timeline = TimelineId(3);
    state.history[0].position = Some(at(2, 100));
    assert_eq!(state.missing_bytes(at(2, 90), at(3, 100)), Some(10));
    assert_eq!(state.missing_bytes(at(1, 90), at(3, 100)), None);
}

#[test]
fn a_recovery_prefers_the_returned_commits_to_such_a_timeline() {
    let mut state = with_returned_commits(SyncMode::Quorum);
    // Two survivors are no majority of five voters.
    state.voters.install(2, &[(1..=5).map(NodeId).collect()], false);
    let survivor = |node, position| {
        let survey = Survey {
            state: state.clone(),
            position: Ok(position),
            data: original_data_id(node),
            ..crate::lost_majority::survey()
        };
        (node, survey)
    };
    let abandoned = survivor(N3, at(ABANDONED, 900));
    let both = [survivor(N2, at(2, 250)), abandoned.clone()];
    assert_eq!(plan(both.into(), Options::default()).unwrap().source, N2);
    let loss = plan([abandoned].into(), Options::default()).unwrap().loss();
    assert!(
        loss.starts_with(&format!("all commits after {}", at(2, 100))),
        "{loss}"
    );
    assert!(loss.ends_with("200 B further"), "{loss}");
}
