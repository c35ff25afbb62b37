//! Tests a node's decisions during an in-place restore, which is a point-in-time recovery of the running cluster.
//!
//! Each case builds one node's view, runs `decide` on it, and checks which rule fires and which action comes first. n1
//! is the old primary, and n2 restores. The restoring node keeps a marker (`memory.restored`) that says how far its
//! data directory has been restored. In rule IDs and actions, to "put back" is to return to the data directory from
//! before the restore. `data(round, ready)` builds the marker, and `KeepRestored` removes it. `restore-under-way` is
//! the rule under which a node only waits, and `state.holder` is the node that was chosen as primary.
//!
//! Among the fixtures, `at(timeline, lsn)` is a WAL position. `standby(position, streaming)`, `primary(position,
//! fork_lsn, epoch, standbys)`, `observed(server, control_state, timeline)` and `down()` describe the node's server.

use crate::fixtures::{N1, N2, N3, NOW, at, down, node_view, observed, primary, report, serving, standby};
use crate::restore::{apply_restore, committed, id, reached, restoring, running, target_lsn};
use agent_core::cluster::{RestoreCommand, RestorePhase, StopPoint, SyncMode};
use agent_core::ids::Epoch;
use agent_core::time::MonoTime;
use agent_core::view::{ClusterView, PgObservation, Server};
use agent_decide::node::{Memory, NodeAction, NodeMemory, NodeView, Observation, RestoredData, decide};
use pg_formats::{ControlState, Lsn, Position};
use std::time::Duration;

/// Returns the marker of a restored data directory. `round` increases with each new target, and `ready` means that all
/// files are restored.
fn data(round: u32, ready: bool) -> RestoredData {
    RestoredData {
        id: id(),
        round,
        ready,
        backup: "b1".to_owned(),
        stop: None,
    }
}

/// Returns a standby whose replay is paused at `position`.
fn paused(position: Position) -> PgObservation {
    let mut pg = standby(position, false);
    if let Server::Standby(view) = &mut pg.server {
        view.replay_paused = true;
    }
    pg
}

/// Asserts that `rule` fires and that the first action's name starts with `action`. An empty `action` means none.
#[track_caller]
fn assert_decides(case: &str, view: &NodeView<'_>, rule: &str, action: &str) {
    let decision = decide(view);
    let actions: Vec<String> = decision
        .actions
        .iter()
        .map(|action| format!("{action:?}"))
        .collect();
    assert_eq!(decision.rule, rule, "{case}: {decision:?}");
    assert!(
        actions
            .first()
            .map_or(action.is_empty(), |actions| actions.starts_with(action)
                && !action.is_empty()),
        "{case}: {actions:?}"
    );
}

#[test]
fn primary_shuts_down_before_standbys_stop() {
    let state = restoring(RestorePhase::Stopping);
    let serving = primary(at(2, 300), 100, 1, &[(N2, 300), (N3, 300)]);
    assert_decides(
        "the primary",
        &node_view(N1, &state, serving),
        "stop-the-primary",
        "Shutdown",
    );
    let mut crashed = node_view(N1, &state, down());
    assert_decides(
        "the primary is down, but not fenced yet",
        &crashed,
        "end-the-epoch",
        "Fence",
    );
    // The node has fenced its server of epoch 1: it has killed it and confirmed that.
    crashed.lease.fenced = Epoch(1);
    assert_decides(
        "the primary has confirmed its stop",
        &crashed,
        "restore-under-way",
        "",
    );
    let mut behind = node_view(N1, &state, paused(at(2, 150)));
    behind.memory.restored = Some(data(1, true));
    assert_decides(
        "a restarted agent has a restore marker but an outdated state",
        &behind,
        "restore-under-way",
        "",
    );
    let follower = decide(&node_view(N2, &state, standby(at(2, 300), true)));
    assert!(!follower.actions.contains(&NodeAction::Stop), "{follower:?}");
}

#[test]
fn only_restored_server_runs() {
    let state = restoring(RestorePhase::Restoring);
    for (case, pg, rule, action) in [
        (
            "a standby",
            standby(at(2, 300), false),
            "down-for-restore",
            "Stop",
        ),
        (
            "a server that is still writable",
            primary(at(2, 300), 100, 1, &[]),
            "down-for-restore",
            "Stop",
        ),
        (
            "a starting server",
            observed(Server::STARTUP, ControlState::InProduction, 2),
            "down-for-restore",
            "Stop",
        ),
        ("a stopped server", down(), "restore-under-way", ""),
    ] {
        assert_decides(case, &node_view(N3, &state, pg), rule, action);
    }
    let mut old = node_view(N1, &state, down());
    // The old primary has confirmed that its server of epoch 1 has stopped.
    old.lease.fenced = Epoch(1);
    assert_decides(
        "the old primary does not come back",
        &old,
        "restore-under-way",
        "",
    );
}

#[test]
fn node_restores_recovers_and_reports() {
    let state = restoring(RestorePhase::Restoring);
    let view_of = |pg, restored: Option<RestoredData>| {
        let mut view = node_view(N2, &state, pg);
        view.memory.restored = restored;
        view
    };
    let starting = || observed(Server::STARTUP, ControlState::InProduction, 2);
    let no_data = || observed(Server::NoData, ControlState::ShutDown, 2);
    let manually_promoted = || primary(at(3, 300), 150, 1, &[]);
    // Each case has a description, the server, the marker, and the expected rule and action.
    let cases: [(&str, PgObservation, Option<RestoredData>, &str, &str); 10] = [
        (
            "the old standby is running",
            standby(at(2, 300), true),
            None,
            "stop-to-restore",
            "Stop",
        ),
        (
            "the old server is down",
            down(),
            None,
            "restore-in-place",
            "RestoreInPlace",
        ),
        (
            "the old data directory has been set aside",
            no_data(),
            Some(data(1, false)),
            "restore-in-place",
            "RestoreInPlace",
        ),
        (
            "half restored",
            down(),
            Some(data(1, false)),
            "restore-in-place",
            "RestoreInPlace",
        ),
        ("restored", down(), Some(data(1, true)), "start-restored", "Start"),
        (
            "recovery is in progress",
            starting(),
            Some(data(1, true)),
            "restore-under-way",
            "",
        ),
        (
            "the archive ends before the target",
            standby(at(2, 140), false),
            Some(data(1, true)),
            "restore-under-way",
            "",
        ),
        (
            "replay is paused at the target",
            paused(at(2, 150)),
            Some(data(1, true)),
            "restore-reached",
            "Propose",
        ),
        (
            "the server was promoted manually",
            manually_promoted(),
            Some(data(1, true)),
            "restore-in-place",
            "RestoreInPlace",
        ),
        (
            "replay is paused at the previous round's target",
            paused(at(2, 150)),
            Some(data(0, true)),
            "stop-to-restore",
            "Stop",
        ),
    ];
    for (case, pg, restored, rule, action) in cases {
        assert_decides(case, &view_of(pg, restored), rule, action);
    }
    let mut n2_was_primary = state.clone();
    n2_was_primary.holder = Some(N2);
    let mut view = node_view(N2, &n2_was_primary, paused(at(2, 150)));
    view.lease.valid = false;
    view.memory.restored = Some(data(1, true));
    assert_decides(
        "the restoring node was the primary, and its agent has restarted",
        &view,
        "restore-reached",
        "Propose",
    );
    let mut failed = view_of(down(), None);
    failed.memory.job_failed_at = Some(MonoTime(NOW.0 - 100));
    assert_decides("an attempt has just failed", &failed, "restore-failed", "");
    let inspecting = restoring(RestorePhase::Inspecting);
    let mut view = node_view(N2, &inspecting, paused(at(2, 150)));
    view.memory.restored = Some(data(1, true));
    assert_decides(
        "reaching the target has been reported",
        &view,
        "restore-under-way",
        "",
    );
    // The agent committed to the next epoch when the old one ended, which does not affect the decision.
    view.pledge = Epoch(2);
    assert_decides(
        "the node has committed to the next epoch",
        &view,
        "restore-under-way",
        "",
    );
}

#[test]
fn step_forward_continues_and_step_back_restarts() {
    // The first round stopped at LSN 150, so 160 is a step forward and 140 a step back.
    for (target, continues) in [(target_lsn(160), true), (target_lsn(140), false)] {
        let mut state = restoring(RestorePhase::Inspecting);
        apply_restore(
            &mut state,
            Some("step"),
            RestoreCommand::Step {
                target: target.clone(),
            },
        )
        .expect("a step");
        let mut view = node_view(N2, &state, down());
        view.memory.restored = Some(data(1, true));
        let decision = decide(&view);
        let expected = NodeAction::RestoreInPlace {
            id: id(),
            round: 2,
            target,
            resumes: continues,
        };
        assert_eq!(decision.actions, [expected]);
        let stale = RestoreCommand::Reached {
            id: id(),
            round: 1,
            reached: reached(at(2, 150)),
        };
        apply_restore(&mut state, None, stale).expect_err("a report about the previous target");
        // After a further step before the last target was reached, the data's position is unknown.
        apply_restore(
            &mut state,
            Some("again"),
            RestoreCommand::Step {
                target: target_lsn(170),
            },
        )
        .expect("a step");
        assert!(
            !running(&state)
                .expect("the restore is in progress")
                .continues_replay()
        );
    }
    // After a step, the previous round can no longer be committed.
    let mut state = restoring(RestorePhase::Inspecting);
    apply_restore(
        &mut state,
        Some("step"),
        RestoreCommand::Step {
            target: target_lsn(160),
        },
    )
    .expect("a step");
    apply_restore(&mut state, Some("yes"), RestoreCommand::Commit { round: 1 })
        .expect_err("the inspected data has been replaced");
}

#[test]
fn abort_reverts_data_before_anything_else() {
    let mut state = restoring(RestorePhase::Inspecting);
    apply_restore(
        &mut state,
        Some("no"),
        RestoreCommand::Abort { why: String::new() },
    )
    .expect("aborted");
    let view_of = |me, pg| {
        let mut view = node_view(me, &state, pg);
        view.memory.restored = Some(data(1, true));
        view
    };
    assert_decides(
        "the restored server is running",
        &view_of(N2, paused(at(2, 150))),
        "stop-to-put-back",
        "Stop",
    );
    assert_decides(
        "the restored server is down",
        &view_of(N2, down()),
        "put-old-data-back",
        "PutBack",
    );
    let no_data = observed(Server::NoData, ControlState::ShutDown, 2);
    assert_decides(
        "there is no data directory",
        &view_of(N2, no_data),
        "put-old-data-back",
        "PutBack",
    );
    let mut n2_holds_epoch = state.clone();
    n2_holds_epoch.holder = Some(N2);
    let mut view = node_view(N2, &n2_holds_epoch, down());
    view.memory.restored = Some(data(1, true));
    assert_decides(
        "also on the node that holds the epoch",
        &view,
        "put-old-data-back",
        "PutBack",
    );
}

#[test]
fn marker_of_unknown_restore_blocks_all_actions() {
    let state = serving(SyncMode::Quorum);
    for me in [N1, N2] {
        let mut view = node_view(me, &state, down());
        view.memory.restored = Some(data(1, true));
        assert_decides(
            "the state has no restore that matches the marker",
            &view,
            "restore-under-way",
            "",
        );
    }
}

#[test]
fn granted_node_keeps_recovery_target_until_promoted() {
    let state = committed();
    let view_of = |me, pg| {
        let mut view = node_view(me, &state, pg);
        view.memory.restored = Some(data(1, true));
        view
    };
    let recovering = || observed(Server::Down, ControlState::InArchiveRecovery, 2);
    assert_decides(
        "the server died before its promotion",
        &view_of(N2, recovering()),
        "start-to-be-promoted",
        "Start",
    );
    assert_decides(
        "the server is promoted like any standby",
        &view_of(N2, paused(at(2, 150))),
        "promote",
        "Promote",
    );
    let mut died = view_of(N2, observed(Server::Down, ControlState::InProduction, 3));
    assert_decides(
        "the server died after its promotion",
        &died,
        "server-died",
        "Fence",
    );
    died.lease.fenced = state.epoch;
    assert_decides(
        "the node has released its lease",
        &died,
        "keep-restored",
        "KeepRestored",
    );
    let serves = primary(at(3, 200), 150, 2, &[]);
    assert_decides(
        "the marker remains after the promotion",
        &view_of(N2, serves),
        "keep-restored",
        "KeepRestored",
    );
    let mut n1_was_chosen = state.clone();
    n1_was_chosen.holder = Some(N1);
    let mut view = node_view(N2, &n1_was_chosen, paused(at(2, 150)));
    view.memory.restored = Some(data(1, true));
    assert_decides(
        "another node was chosen as primary",
        &view,
        "restart-without-target",
        "Stop",
    );
    view.pg = recovering();
    assert_decides(
        "another node was chosen, and this server is down",
        &view,
        "keep-restored",
        "KeepRestored",
    );
}

#[test]
fn restored_data_reports_position_only_after_commit() {
    // Only the fully restored data of the committed round (1) may report its WAL position for the choice of a primary.
    assert!(!data(1, true).may_report_position(&restoring(RestorePhase::Inspecting)));
    let mut committing = restoring(RestorePhase::Committing);
    assert!(data(1, true).may_report_position(&committing));
    assert!(!data(1, false).may_report_position(&committing));
    assert!(!data(2, true).may_report_position(&committing));
    assert!(data(1, true).may_report_position(&committed()));
    let why = String::new();
    apply_restore(&mut committing, Some("no"), RestoreCommand::Abort { why }).expect("aborted");
    assert!(!data(1, true).may_report_position(&committing));
}

#[test]
fn only_a_pause_at_the_planned_record_is_the_target() {
    let state = restoring(RestorePhase::Restoring);
    let stop = Some(StopPoint {
        last_record: Lsn(120),
        next_record: Some(Lsn(150)),
    });
    for (lsn, rule, action) in [
        (120, "restart-paused-restore", "Stop"),
        (150, "restore-reached", "Propose"),
        (151, "restore-passed-its-target", "Propose"),
    ] {
        let mut view = node_view(N2, &state, paused(at(2, lsn)));
        view.memory.restored = Some(RestoredData {
            stop,
            ..data(1, true)
        });
        assert_decides(rule, &view, rule, action);
    }
}

#[test]
fn inspection_waits_for_other_servers_but_not_for_a_hung_node() {
    let state = restoring(RestorePhase::Restoring);
    let mut view = node_view(N2, &state, paused(at(2, 150)));
    let mut memory = Memory::default();
    memory.observe(&Observation {
        me: N2,
        state: &state,
        pg: &view.pg,
        lease: &view.lease,
        lease_left: Duration::ZERO,
        reports: &ClusterView::default(),
        idle: Duration::ZERO,
        is_busy: false,
        is_removed: false,
        now: NOW,
    });
    view.memory = NodeMemory::clone(&memory);
    view.memory.restored = Some(data(1, true));
    view.peers = vec![report(N1, down()).into()];
    assert_decides("n3 is unreachable", &view, "restore-reached", "Propose");
    view.peers.push(report(N3, down()).into());
    assert_decides("n3 has stopped", &view, "restore-reached", "Propose");
    view.peers[1] = report(N3, standby(at(2, 300), false)).into();
    assert_decides("n3 serves the old rows", &view, "restore-under-way", "");
    view.now = NOW.plus(Duration::from_secs(59));
    assert_decides("n3 is slow", &view, "restore-under-way", "");
    view.now = NOW.plus(Duration::from_secs(60));
    assert_decides("n3 is hung", &view, "restore-reached", "Propose");
}
