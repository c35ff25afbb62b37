//! Tests when the Raft leader n2 hands leadership to the primary n1, which hears the stranded node n3.

use crate::fixtures::{N1, N2, N3, NOW, at, coordinator_view, nodes, report, round, serving, standby};
use agent_core::cluster::SyncMode;
use agent_core::time::MonoTime;
use agent_decide::cluster::decide;

#[test]
fn leadership_stays_only_while_a_new_primary_may_acquire_its_lease() {
    let mut state = serving(SyncMode::Quorum);
    state.promotion = None;
    let hands_over = |epoch_age_ms: u64, has_round: bool| {
        let mut reports = [N1, N2].map(|node| report(node, standby(at(2, 300), false)));
        reports[0].stranded = nodes(&[N3]);
        let mut view = coordinator_view(N2, &state, reports.into());
        view.memory.epoch_since = Some(MonoTime(NOW.0 - epoch_age_ms));
        view.memory.round = has_round.then(|| round(2, &[]));
        decide(&view).rule == "transfer-leadership"
    };
    assert!(!hands_over(100, false));
    assert!(hands_over(100, true));
    // A paused cluster begins no round.
    assert!(hands_over(60_000, false));
}

#[test]
fn a_new_leader_that_has_heard_the_stranded_node_keeps_its_role() {
    let state = serving(SyncMode::Quorum);
    for (heard_by_leader, hands_over) in [(nodes(&[]), true), (nodes(&[N3]), false)] {
        let mut reports = [N1, N2].map(|node| report(node, standby(at(2, 300), false)));
        (reports[0].stranded, reports[1].stranded) = (nodes(&[N3]), heard_by_leader);
        let view = coordinator_view(N2, &state, reports.into());
        assert_eq!(decide(&view).rule == "transfer-leadership", hands_over);
    }
}
