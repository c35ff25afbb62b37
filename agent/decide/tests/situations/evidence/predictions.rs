//! Compares the predictions of a failover with the coordinator's decision, for many positions of the standbys.

use super::accepted_losses::{ABANDONED, promoted_with, with_returned_commits};
use super::*;
use agent_core::cluster::{Candidates, ManualFailoverRequest, failover_risk};
use agent_core::ids::RequestId;
use agent_core::view::{ClusterView, Server};
use std::time::Duration;

/// A timeline that no grant has reserved.
const MANUAL: u32 = 99;

/// Returns named clusters whose primary, n1, is lost.
fn histories() -> Vec<(&'static str, ClusterState)> {
    let mut promoted_site = cluster_with_data_ids(SyncMode::Strict);
    promoted_site.promotion = None;
    let mut changing_rule = cluster_with_data_ids(SyncMode::Quorum);
    changing_rule.sync = [rule(1, N1, 1, &[N2]), rule(1, N1, 2, &[N2, N3])]
        .map(with_data_ids)
        .into();
    let mut by_names = cluster_with_data_ids(SyncMode::Quorum);
    by_names.sync = vec![rule(1, N2, 1, &[N1, N3])];
    let failover = grant(&by_names, N1, &[pledge(N1, at(2, 300)), pledge(N3, at(2, 100))]);
    commit_grant(&mut by_names, failover);
    vec![
        ("serving", cluster_with_data_ids(SyncMode::Quorum)),
        ("promoted site", promoted_site),
        ("changing rule", changing_rule),
        ("rule by names", by_names),
        ("returned commits", with_returned_commits(SyncMode::Quorum)),
    ]
}

/// Returns every combination of positions of n2 and n3, either of which may be down.
fn standby_positions() -> Vec<Vec<(NodeId, Position)>> {
    let ends = [
        (1, 50),
        (1, 100),
        (2, 100),
        (2, 300),
        (ABANDONED, 150),
        (10, 400),
        (MANUAL, 400),
    ];
    let of = |node| {
        let running = ends.map(|(timeline, lsn)| Some((node, at(timeline, lsn))));
        running.into_iter().chain([None])
    };
    of(N2)
        .flat_map(|n2| of(N3).map(move |n3| n2.into_iter().chain(n3).collect()))
        .collect()
}

fn reports_of(standbys: &[(NodeId, Position)]) -> ClusterView {
    let reports = standbys.iter().map(|&(node, position)| {
        let mut pg = standby(position, false);
        pg.data = original_data_id(node);
        if let Server::Standby(server) = &mut pg.server {
            server.replay_age_ms = Some(1_000);
        }
        (node, (NOW, report(node, pg).into()))
    });
    ClusterView {
        reports: reports.collect(),
    }
}

/// Returns whether a manual failover promotes `to` without an accepted loss.
fn promotes_on_request(state: &ClusterState, standbys: &[(NodeId, Position)], to: NodeId) -> bool {
    let mut requested = state.clone();
    requested.manual_failover = Some(ManualFailoverRequest {
        request: RequestId("a test".to_owned()),
        to,
        epoch: state.epoch,
        accept_data_loss: false,
        since: WallTime(0),
    });
    promoted_with(&requested, standbys) == Some((to, None))
}

#[test]
fn a_preview_is_safe_only_if_the_failover_needs_no_accepted_loss() {
    for (name, state) in histories() {
        let mut safe_previews = 0;
        for standbys in standby_positions() {
            let view = reports_of(&standbys);
            for &(to, _) in &standbys {
                let risk = failover_risk(&state, &view, |_| Some(Duration::ZERO), to);
                safe_previews += usize::from(risk.acknowledged_is_safe);
                assert!(
                    !risk.acknowledged_is_safe || promotes_on_request(&state, &standbys, to),
                    "{name}: {to} with {standbys:?}"
                );
            }
        }
        assert!(safe_previews > 0, "{name}");
    }
}

#[test]
fn a_successor_is_expected_exactly_if_a_standby_is_promoted() {
    for (name, state) in histories() {
        for standbys in standby_positions() {
            let view = reports_of(&standbys);
            assert_eq!(
                Candidates::in_view(&state, &view, |_| true).successor().is_ok(),
                promoted_with(&state, &standbys).is_some(),
                "{name}: {standbys:?}"
            );
        }
    }
}

#[test]
fn a_preview_does_not_measure_from_a_timeline_that_has_left_the_history() {
    let state = with_returned_commits(SyncMode::Quorum);
    let risk_at = |position| {
        let view = reports_of(&[(N2, at(2, 300)), (N3, position)]);
        let risk = failover_risk(&state, &view, |_| Some(Duration::ZERO), N3);
        (risk.bytes, risk.loss_window)
    };
    assert_eq!(risk_at(at(2, 100)), (Some(200), Some(Duration::from_secs(1))));
    assert_eq!(risk_at(at(ABANDONED, 900)), (Some(200), None));
    assert_eq!(risk_at(at(MANUAL, 900)), (None, None));
}
