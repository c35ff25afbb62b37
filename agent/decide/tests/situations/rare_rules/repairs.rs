//! Tests the rules for a data directory that must not be started or replaced, or whose last job has failed.

use super::{assert_blocked_by, assert_node, node_action};
use crate::fixtures::{N1, N2, NOW, at, down, node_view, observed, primary, report, serving};
use crate::restore::{apply_restore, id, restoring};
use agent_core::cluster::{ClusterState, RestoreCommand, RestorePhase, SyncMode};
use agent_core::ids::Epoch;
use agent_core::view::{PgObservation, Server, WalReset};
use agent_decide::node::{NodeAction, NodeView, RestoredData};
use pg_formats::ControlState;

/// Returns the view of n2 while n1 serves, so that n2 could be rewound or copied.
fn with_serving_primary(state: &ClusterState, pg: PgObservation) -> NodeView<'_> {
    let mut view = node_view(N2, state, pg);
    view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &[])).into());
    view
}

fn after_pg_resetwal(mut pg: PgObservation, is_accepted: bool) -> PgObservation {
    pg.wal_reset = Some(WalReset {
        is_accepted,
        signal_file: "accept-reset.signal".to_owned(),
        checkpoint: None,
    });
    pg
}

#[test]
fn only_a_reinit_discards_commits_from_outside_pgctl() {
    let state = serving(SyncMode::Quorum);
    let mut diverged = with_serving_primary(&state, down());
    diverged.memory.diverged = Some(Epoch(1));
    let reset = with_serving_primary(&state, after_pg_resetwal(down(), false));
    for (mut view, usual_rule) in [(diverged, "rewind"), (reset, "set-data-aside")] {
        node_action(&view, usual_rule);
        view.pg.has_outside_writes = true;
        assert_blocked_by(
            &assert_node(&view, "keep-outside-writes", &[]),
            "outside-writes-are-kept",
        );
        view.memory.reinit_requested = true;
        let action = node_action(&view, "set-data-aside");
        assert!(matches!(action, NodeAction::SetDataAside { .. }), "{action:?}");
    }
}

#[test]
fn a_primary_whose_wal_was_reset_is_fenced() {
    let state = serving(SyncMode::Quorum);
    let pg = after_pg_resetwal(primary(at(2, 300), 100, 1, &[]), false);
    let action = node_action(&node_view(N1, &state, pg), "wal-was-reset");
    assert!(
        matches!(action, NodeAction::Fence { epoch: Epoch(1), .. }),
        "{action:?}"
    );
}

#[test]
fn a_server_whose_wal_was_reset_stays_down_until_the_loss_is_accepted() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N1, &state, after_pg_resetwal(down(), false));
    view.lease.fenced = Epoch(1);
    assert_blocked_by(&assert_node(&view, "wal-was-reset", &[]), "wal-is-intact");
    view.pg = after_pg_resetwal(down(), true);
    let action = node_action(&view, "start-to-be-promoted");
    assert!(matches!(action, NodeAction::Start { .. }), "{action:?}");
}

#[test]
fn a_failed_start_of_the_former_primary_is_retried_after_a_delay() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N1, &state, down());
    view.lease.fenced = Epoch(1);
    view.memory.job_failed_at = Some(NOW);
    let decision = assert_node(&view, "start-failed", &[]);
    view.now = decision.wake_at.expect("a retry is scheduled").0;
    let action = node_action(&view, "start-to-be-promoted");
    assert!(matches!(action, NodeAction::Start { .. }), "{action:?}");
}

fn aborted_restore() -> ClusterState {
    let mut state = restoring(RestorePhase::Inspecting);
    let abort = RestoreCommand::Abort { why: String::new() };
    apply_restore(&mut state, Some("no"), abort).expect("the restore is aborted");
    state
}

/// Returns the view of n2, whose data directory is still the restored one.
fn with_restored_data(state: &ClusterState, pg: PgObservation) -> NodeView<'_> {
    let mut view = with_serving_primary(state, pg);
    view.memory.restored = Some(RestoredData {
        id: id(),
        round: 1,
        ready: true,
        backup: "b1".to_owned(),
        stop: None,
    });
    view
}

#[test]
fn the_data_of_an_aborted_restore_is_not_started_after_a_failed_revert() {
    let state = aborted_restore();
    let mut view = with_restored_data(&state, down());
    view.memory.job_failed_at = Some(NOW);
    let decision = assert_node(&view, "put-back-failed", &[]);
    view.now = decision.wake_at.expect("a retry is scheduled").0;
    assert_node(&view, "put-old-data-back", &[NodeAction::PutBack { id: id() }]);
}

#[test]
fn a_reinit_does_not_move_the_unusable_data_of_an_aborted_restore() {
    let state = aborted_restore();
    let server = Server::Unusable {
        why: "permission denied".to_owned(),
    };
    let mut view = with_restored_data(&state, observed(server, ControlState::InArchiveRecovery, 2));
    assert_node(&view, "data-directory-unusable", &[]);
    view.memory.reinit_requested = true;
    assert_node(&view, "server-not-free", &[]);
}
