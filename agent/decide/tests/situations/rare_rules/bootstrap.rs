//! Tests the rules that apply before the cluster has its first primary.

use super::{assert_blocked_by, assert_coordinator_waits, assert_node, no_data, node_action, proposed};
use crate::fixtures::{
    N1, N2, N3, NOW, at, bootstrapped, coordinator_view, down, node_view, primary, report, standby,
};
use agent_core::cluster::{ClusterState, Command, SyncMode};
use agent_core::ids::Epoch;
use agent_core::time::MonoTime;
use agent_decide::node::NodeAction;

/// Returns a cluster that has chosen n1 to supply the data directory.
fn bootstrapping() -> ClusterState {
    let mut state = bootstrapped(SyncMode::Quorum);
    state.creator = Some(N1);
    state
}

#[test]
fn a_failed_initdb_is_retried_after_a_delay() {
    let state = bootstrapping();
    let mut view = node_view(N1, &state, no_data());
    view.memory.job_failed_at = Some(NOW);
    let decision = assert_node(&view, "creation-failed", &[]);
    view.now = decision.wake_at.expect("a retry is scheduled").0;
    assert_eq!(view.now, MonoTime(NOW.0 + 2_000));
    assert_node(&view, "create-the-database", &[NodeAction::CreateDatabase]);
}

#[test]
fn a_cluster_never_bootstraps_from_a_standby_of_an_external_primary() {
    let state = bootstrapping();
    let mut stopped = down();
    stopped.external_standby = true;
    for pg in [stopped, standby(at(1, 300), true)] {
        let decision = assert_node(&node_view(N1, &state, pg), "standby-of-an-external-primary", &[]);
        assert_blocked_by(&decision, "primary-is-a-member");
    }
    let action = node_action(&node_view(N1, &state, down()), "start-to-be-promoted");
    assert!(matches!(action, NodeAction::Start { .. }), "{action:?}");
}

#[test]
fn a_running_primary_is_shut_down_unless_it_is_adopted() {
    let state = bootstrapping();
    let mut view = node_view(N1, &state, primary(at(2, 300), 100, 0, &[]));
    assert_node(
        &view,
        "end-the-ungoverned-server",
        &[NodeAction::Shutdown { epoch: Epoch(0) }],
    );
    view.memory.adopts_running_server = true;
    let action = node_action(&view, "tell-the-system-id");
    assert!(
        matches!(action, NodeAction::Propose(Command::AdoptSystem { .. })),
        "{action:?}"
    );
}

#[test]
fn a_cluster_that_awaits_its_data_never_runs_initdb() {
    let mut state = bootstrapped(SyncMode::Quorum);
    state.awaits_data = true;
    let reports = |n2_server| {
        vec![
            report(N1, no_data()),
            report(N2, n2_server),
            report(N3, no_data()),
        ]
    };
    let empty = coordinator_view(N1, &state, reports(no_data()));
    assert_blocked_by(
        &assert_coordinator_waits(&empty, "wait-for-the-data"),
        "data-is-brought",
    );
    let command = proposed(&coordinator_view(N1, &state, reports(down())), "choose-creator");
    assert!(
        matches!(command, Command::ChooseCreator { node: N2, .. }),
        "{command:?}"
    );
}
