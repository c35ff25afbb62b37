//! Tests how the health of the standbys affects the choice of the next primary in a failover.

use super::*;

/// Returns the next primary and the size of its synchronous set after n1 was fenced. `released` has the WAL positions
/// that the nodes reported for the failover, and `probes` the probe results of n1, n2 and n3.
fn granted_to(released: &[(NodeId, Release)], probes: [ProbeResults; 3]) -> (NodeId, usize) {
    let state = serving(SyncMode::Quorum);
    let mut reports = Vec::new();
    for (node, probes) in [N1, N2, N3].into_iter().zip(probes) {
        let mut pg = standby(at(2, 300), false);
        pg.probes = probes;
        reports.push(report(node, pg));
    }
    let mut view = coordinator_view(N2, &state, reports);
    view.memory.receipt = Some(FenceReceipt {
        epoch: Epoch(1),
        node: N1,
        incarnation: 1,
        clean_end: None,
        data: None,
    });
    view.memory.round = Some(round(2, released));
    let decision = cluster::decide(&view);
    match decision.actions.into_iter().next() {
        Some(ClusterAction::Propose(Command::ChangeEpoch(change))) => (change.to, change.sync.members.len()),
        other => panic!("{}: {other:?}", decision.rule),
    }
}

#[test]
fn failover_avoids_unhealthy_nodes() {
    let all = [
        (N1, pledged_at(2, 300)),
        (N2, pledged_at(2, 300)),
        (N3, pledged_at(2, 300)),
    ];
    let healthy = ProbeResults::default;
    assert_eq!(granted_to(&all, [healthy(), healthy(), healthy()]).0, N2);
    assert_eq!(
        granted_to(&all, [healthy(), nearly_full_disk(), healthy()]),
        (N3, 1)
    );
    assert_eq!(granted_to(&all, [healthy(), stalled(5_000), healthy()]).0, N3);
    let looping = ProbeResults {
        crashes: 3,
        ..ProbeResults::default()
    };
    assert_eq!(granted_to(&all, [healthy(), looping, healthy()]).0, N3);
}

#[test]
fn full_primary_stays_if_all_disks_are_full() {
    let all = [
        (N1, pledged_at(2, 301)),
        (N2, pledged_at(2, 300)),
        (N3, pledged_at(2, 300)),
    ];
    assert_eq!(
        granted_to(&all, [nearly_full_disk(), nearly_full_disk(), nearly_full_disk()]).0,
        N1
    );
    assert_eq!(
        granted_to(
            &all,
            [nearly_full_disk(), nearly_full_disk(), ProbeResults::default()]
        )
        .0,
        N3
    );
}

#[test]
fn full_node_is_promoted_to_keep_commits() {
    let ahead = [(N2, pledged_at(2, 300)), (N3, pledged_at(2, 299))];
    assert_eq!(
        granted_to(
            &ahead,
            [
                ProbeResults::default(),
                nearly_full_disk(),
                ProbeResults::default()
            ]
        )
        .0,
        N2
    );
}
