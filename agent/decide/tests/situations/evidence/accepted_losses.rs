//! Tests what a grant that accepted data loss proves to later failovers.

use super::*;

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
        ["timelines-were-granted"]
    );
    let restore = EpochChange {
        cause: Cause::Restore,
        ..grant(&state, N2, &returned[..1])
    };
    assert!(!blocked_checks(&state, &restore).contains(&"timelines-were-granted".to_owned()));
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

#[test]
fn an_asynchronous_failover_to_such_a_timeline_loses_the_returned_commits_within_its_limit() {
    let mut state = cluster_with_data_ids(SyncMode::Async);
    let pledge = |node, timeline, lsn| (node, with_data(original_data_id(node), pledged_at(timeline, lsn)));
    let forced = EpochChange {
        cause: Cause::ManualFailover,
        may_lose_bytes: Some(200),
        ..grant(&state, N3, &[pledge(N2, 2, 100), pledge(N3, 2, 100)])
    };
    commit_grant(&mut state, forced);
    let abandoned = state.timeline.0;
    let back = grant(&state, N1, &[pledge(N1, 2, 300), pledge(N2, 2, 100)]);
    commit_grant(&mut state, back);
    // n1 may not take the next epoch, and n3 lacks 200 bytes of its WAL.
    state.maintenance.insert(N1);
    let mut loss_with_limit = |max_lag_bytes| {
        state.settings.max_lag_bytes = max_lag_bytes;
        let reports = vec![
            report(N1, standby(at(2, 300), false)),
            report(N3, standby(at(abandoned, 150), false)),
        ];
        let mut view = coordinator_view(N3, &state, reports);
        view.memory.round = Some(round(4, &[pledge(N1, 2, 300), pledge(N3, abandoned, 150)]));
        cluster::decide(&view)
            .actions
            .into_iter()
            .find_map(|action| match action {
                cluster::ClusterAction::Propose(Command::ChangeEpoch(change)) => {
                    Some((change.to, change.may_lose_bytes))
                }
                _ => None,
            })
    };
    assert_eq!(loss_with_limit(200), Some((N3, Some(200))));
    assert_eq!(loss_with_limit(199), None);
}
