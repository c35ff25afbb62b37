//! Tests procedures that wait for a node.
//!
//! While a procedure that leaves the primary running waits, the coordinator's decision keeps the rule `holder-is-well`.
//! The step's own rule, which a comment names, is not visible. Only its checks, its error and its time limit are.

use super::{assert_blocked_by, assert_coordinator_waits, assert_node, proposed};
use crate::fixtures::{
    N1, N2, N3, at, coordinator_view, down, healthy_holder, node_view, pledged_at, primary, report, round,
    serving, standby,
};
use crate::pg_upgrade::converting;
use crate::procedures::{AT, first_state, healthy, start, started};
use agent_core::cluster::ProcedureState::{Failed, Running};
use agent_core::cluster::{ClusterState, Command, RestartCommand, SyncMode, UpgradePhase};
use agent_core::time::WallTime;
use agent_decide::cluster::CoordinatorView;
use agent_decide::node::NodeAction;

/// Returns the view of a healthy cluster `ms` milliseconds after the procedure started.
fn after(state: &ClusterState, ms: u64) -> CoordinatorView<'_> {
    CoordinatorView {
        wall: WallTime(AT.0 + ms),
        ..healthy(state)
    }
}

/// The step is `passwords-pending`.
#[test]
fn a_password_rotation_names_the_node_that_it_waits_for() {
    let mut state = started("password-rotation");
    assert_coordinator_waits(&healthy(&state), "holder-is-well");
    let record_error = proposed(&after(&state, 5_000), "holder-is-well");
    state.apply(&record_error).expect("the error is recorded");
    let error = state.procedures.records[0].error.as_ref().expect("an error");
    assert!(error.message.contains("n1"), "{error:?}");
    assert_eq!(first_state(&state), Running);
}

/// The step is `primary-has-not-yielded`.
#[test]
fn a_manual_failover_is_dropped_if_the_primary_does_not_step_down() {
    let mut state = started("manual-failover");
    let deadline = state.settings.switchover_deadline_ms;
    assert_coordinator_waits(&after(&state, deadline - 1), "holder-is-well");
    let end = proposed(&after(&state, deadline), "failover-order-dropped");
    state.apply(&end).expect("the request is dropped");
    assert!(state.manual_failover.is_none());
    assert_eq!(state.holder, Some(N1));
}

/// The step is `reinit-in-progress`.
#[test]
fn a_reinit_waits_two_minutes_for_its_node_to_begin() {
    let mut state = started("reinit");
    assert_coordinator_waits(&after(&state, 119_999), "holder-is-well");
    let end = proposed(&after(&state, 120_000), "end-procedure");
    state.apply(&end).expect("the reinitialization ends");
    assert_eq!(first_state(&state), Failed);
}

/// The step is `planned-switchover-blocked`.
#[test]
fn a_scheduled_switchover_waits_ten_minutes_for_its_target() {
    let mut state = started("scheduled");
    let mut view = healthy(&state);
    view.reports.reports.remove(&N2);
    assert_coordinator_waits(&view, "holder-is-well");
    view.wall = WallTime(AT.0 + 600_001);
    let end = proposed(&view, "drop-planned-switchover");
    state.apply(&end).expect("the switchover is dropped");
    assert!(state.planned_switchover.is_none() && state.switchover.is_none());
}

/// Returns a cluster with a request to restart n2 and n3.
fn restart_requested() -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    state
        .apply(&start("restart", "first"))
        .expect("the restart is requested");
    state
}

/// The step is `restart-blocked`.
#[test]
fn a_restart_does_not_stop_the_last_synchronous_standby() {
    let state = restart_requested();
    let without_n3 = vec![
        healthy_holder(N1, 1, primary(at(2, 300), 100, 1, &[(N2, 300)])),
        report(N2, standby(at(2, 300), true)),
    ];
    let decision = assert_coordinator_waits(&coordinator_view(N1, &state, without_n3), "holder-is-well");
    assert_blocked_by(&decision, "commits-go-on-meanwhile");
}

/// The step is `restart-in-progress`.
#[test]
fn a_restart_waits_for_one_node_before_it_stops_the_next() {
    let mut state = restart_requested();
    let begin = proposed(&healthy(&state), "restart-next");
    let expected = RestartCommand::Begin { node: N2 };
    assert!(
        matches!(&begin, Command::Restart { action, .. } if *action == expected),
        "{begin:?}"
    );
    state.apply(&begin).expect("the turn of n2 begins");
    // n2 still streams, but has not reported a restart.
    let decision = assert_coordinator_waits(&healthy(&state), "holder-is-well");
    assert_blocked_by(&decision, "server-is-back");
}

#[test]
fn no_server_runs_during_pg_upgrade() {
    let state = converting();
    let running = node_view(N2, &state, standby(at(2, 300), false));
    assert_node(&running, "down-for-the-upgrade", &[NodeAction::Stop]);
    assert_node(&node_view(N2, &state, down()), "upgrade-under-way", &[]);
}

#[test]
fn pg_upgrade_is_reverted_only_if_its_node_is_silent() {
    let mut state = converting();
    let mut view = coordinator_view(N2, &state, vec![report(N1, down())]);
    view.memory.round = Some(round(2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]));
    assert_coordinator_waits(&view, "upgrade-under-way");
    view.reports.reports.remove(&N1);
    let revert = proposed(&view, "converter-is-silent");
    state.apply(&revert).expect("the upgrade is reverted");
    assert_eq!(
        state.upgrade.as_ref().map(|it| it.phase),
        Some(UpgradePhase::Building)
    );
}
