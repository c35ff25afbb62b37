//! Tests the cause that is recorded when a deliberately stopped primary returns.

use super::*;
use agent_core::cluster::PastRestore;

/// Returns the view after all servers were shut down cleanly, have started as standbys, and have pledged.
fn after_a_clean_stop(state: &ClusterState) -> CoordinatorView<'_> {
    let nodes = [N1, N2, N3];
    let reports = nodes.map(|node| report(node, standby(at(2, 300), false)));
    let mut view = coordinator_view(N2, state, reports.into());
    view.memory.receipt = Some(FenceReceipt {
        clean_end: Some(at(2, 300)),
        ..receipt()
    });
    view.memory.round = Some(round(2, &nodes.map(|node| (node, pledged_at(2, 300)))));
    view
}

#[test]
fn the_start_of_a_stopped_cluster_has_its_own_cause() {
    for (level, cause) in [(5, Cause::Switchover), (6, Cause::Start)] {
        let mut state = serving(SyncMode::Quorum);
        state.level = level;
        let mut view = after_a_clean_stop(&state);
        view.memory.was_stopped = true;
        let change = granted(assert_rule(&view, "grant-epoch"));
        assert_eq!((change.to, change.cause), (N1, cause));
    }
}

#[test]
fn the_end_of_an_aborted_restore_is_a_failover_only_if_the_primary_changes() {
    for (level, cause) in [(5, Cause::Failover), (6, Cause::Start)] {
        let mut state = serving(SyncMode::Quorum);
        state.level = level;
        state.restores.past.push(PastRestore {
            id: request("restore"),
            node: N2,
            committed: false,
            at: WallTime(1),
            message: String::new(),
        });
        let change = granted(assert_rule(&after_a_clean_stop(&state), "grant-epoch"));
        assert_eq!((change.to, change.cause), (N1, cause));

        let view = after_the_fence(&state, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 301))]);
        let change = granted(assert_rule(&view, "grant-epoch"));
        assert_eq!((change.to, change.cause), (N3, Cause::Failover));
    }
}
