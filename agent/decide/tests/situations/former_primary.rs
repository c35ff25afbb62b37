//! Tests when n1, a primary that has just stopped, starts its server again. n2 and n3 are its standbys.

use crate::fixtures::{N1, N2, N3, NOW, at, down, node_view, report, serving, standby};
use agent_core::cluster::{ClusterState, SyncMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::MonoTime;
use agent_decide::node::{NodeAction, decide};
use std::time::Duration;

/// Returns whether n1 starts its server, which has been down for `down_ms`, while `standbys` are running.
fn starts(state: &ClusterState, standbys: &[NodeId], down_ms: u64) -> bool {
    let mut view = node_view(N1, state, down());
    view.lease.fenced = Epoch(1);
    view.lease.valid = false;
    let running = |node: &NodeId| report(*node, standby(at(2, 300), false)).into();
    view.peers = standbys.iter().map(running).collect();
    for now in [MonoTime(NOW.0 - down_ms), NOW] {
        view.memory
            .stall
            .track(&view.pg, &view.lease, Duration::ZERO, now);
    }
    matches!(decide(&view).actions.as_slice(), [NodeAction::Start { .. }])
}

#[test]
fn waits_briefly_and_only_if_the_others_can_take_over() {
    let state = serving(SyncMode::Quorum);
    assert!(!starts(&state, &[N2, N3], 100));
    assert!(starts(&state, &[N2, N3], 600));
    assert!(starts(&state, &[N2], 100));
    assert!(starts(&serving(SyncMode::Async), &[N2, N3], 100));
}

#[test]
fn starts_once_the_new_primary_has_committed_or_needs_it() {
    let mut state = serving(SyncMode::Quorum);
    (state.epoch, state.holder) = (Epoch(2), Some(N2));
    for rule in &mut state.sync {
        (rule.epoch, rule.primary, rule.members) = (Epoch(2), N2, [N1, N3].into());
    }
    assert!(starts(&state, &[N2, N3], 100));
    state.promotion = None;
    assert!(!starts(&state, &[N2, N3], 100));
    assert!(starts(&state, &[N2], 100));
}
