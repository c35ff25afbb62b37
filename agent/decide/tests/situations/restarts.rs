//! Tests rolling restarts, which restart one server at a time while commits continue.
//!
//! The coordinator, a part of the Raft leader, gives a node its turn with `Begin`. The node restarts its server and
//! says so in a `RestartReport`, whose `held` is the error that kept the server from starting with its new settings.
//! The coordinator then proposes `Done` for that node, or `End` to give up the whole restart.
//!
//! In the fixtures, n1 is the primary, and the restart request has the ID `"order"`. `at(timeline, lsn)` is a WAL
//! position, and `standby` takes a position and whether it is streaming. `coordinator_view` takes the Raft leader, the
//! state and the nodes' reports.

use crate::fixtures::{
    N1, N2, N3, at, coordinator_view, healthy_holder, node_view, primary, report, request, serving, standby,
};
use agent_core::cluster::{
    ClusterState, Command, FEATURE_LEVEL, RestartCommand, SwitchoverOutcome, SwitchoverPhase, SyncMode,
};
use agent_core::ids::{Epoch, NodeId};
use agent_core::streaming_diagnosis::{StreamingDiagnosis, UpstreamAnswer};
use agent_core::time::WallTime;
use agent_core::view::{NodeReport, RestartReport};
use agent_decide::cluster::{ClusterAction, CoordinatorView, decide};
use agent_decide::node::{self, NodeAction};

/// Returns a cluster with a request to restart `nodes`, scheduled for `due` (Unix milliseconds). With `in_place`, the
/// primary keeps its role.
fn restart_requested(nodes: &[NodeId], in_place: bool, due: Option<u64>) -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    let restart_command = RestartCommand::Request {
        nodes: nodes.iter().copied().collect(),
        due: due.map(WallTime),
        in_place,
    };
    apply_restart(&mut state, restart_command);
    state
}

fn apply_restart(state: &mut ClusterState, restart_command: RestartCommand) {
    let command = Command::Restart {
        request: Some(request("order")),
        action: restart_command,
        at: WallTime(0),
    };
    // Forget the request ID, so that this command is not taken for a repetition of the previous one.
    state.requests.clear();
    state.apply(&command).expect("accepted");
}

/// Returns the reports of n1, n2 and n3 in a healthy cluster in epoch 1, at LSN 300 of timeline 2, which forked at LSN
/// 100. The primary lists the standbys in `streaming` with their flush LSNs.
fn reports(streaming: &[(NodeId, u64)]) -> Vec<NodeReport> {
    vec![
        healthy_holder(N1, 1, primary(at(2, 300), 100, 1, streaming)),
        healthy_holder(N2, 1, standby(at(2, 300), true)),
        healthy_holder(N3, 1, standby(at(2, 300), true)),
    ]
}

fn next_proposal(view: &CoordinatorView<'_>) -> Option<Command> {
    match decide(view).actions.into_iter().next()? {
        ClusterAction::Propose(command) => Some(command),
        _ => None,
    }
}

fn next_restart_command(view: &CoordinatorView<'_>) -> Option<RestartCommand> {
    match next_proposal(view)? {
        Command::Restart {
            action: restart_command,
            ..
        } => Some(restart_command),
        _ => None,
    }
}

/// Both standbys, each with its flush LSN.
const BOTH_STANDBYS: [(NodeId, u64); 2] = [(N2, 300), (N3, 300)];

#[test]
fn standbys_restart_first_without_blocking_commits() {
    let mut state = restart_requested(&[N1, N2, N3], false, None);
    let n3_disconnected = coordinator_view(N1, &state, reports(&[(N2, 300)]));
    // n3 is not streaming, so restarting it blocks no commits.
    assert_eq!(
        next_restart_command(&n3_disconnected),
        Some(RestartCommand::Begin { node: N3 })
    );
    apply_restart(&mut state, RestartCommand::Begin { node: N3 });
    // n3 (index 2) reports its restart, but is done only once it streams again.
    let mut node_reports = reports(&[(N2, 300)]);
    node_reports[2] = healthy_holder(N3, 1, standby(at(2, 300), false));
    let restarted = Some(RestartReport {
        request: request("order"),
        held: None,
        killed: false,
        failure: None,
    });
    node_reports[2].restarted.clone_from(&restarted);
    assert_eq!(
        next_restart_command(&coordinator_view(N1, &state, node_reports.clone())),
        None,
        "n3 is not streaming again yet"
    );
    node_reports[2] = healthy_holder(N3, 1, standby(at(2, 300), true));
    node_reports[2].restarted = restarted;
    let n3_restarted = coordinator_view(N1, &state, node_reports);
    assert_eq!(
        next_restart_command(&n3_restarted),
        Some(RestartCommand::Done { node: N3 })
    );
}

#[test]
fn the_primary_comes_last_and_another_node_takes_over() {
    let mut state = restart_requested(&[N1], false, None);
    let view = coordinator_view(N2, &state, reports(&BOTH_STANDBYS));
    assert_eq!(
        next_restart_command(&view),
        Some(RestartCommand::Begin { node: N1 })
    );
    apply_restart(&mut state, RestartCommand::Begin { node: N1 });
    assert_eq!(state.switchover, None);
    let view = coordinator_view(N2, &state, reports(&BOTH_STANDBYS));
    assert!(matches!(
        next_proposal(&view),
        Some(Command::StartSwitchover { .. })
    ));
}

#[test]
fn in_place_restart_switches_primary_to_itself() {
    let mut state = restart_requested(&[N1, N2, N3], true, None);
    let view = coordinator_view(N2, &state, reports(&BOTH_STANDBYS));
    assert_eq!(
        next_restart_command(&view),
        Some(RestartCommand::Begin { node: N1 })
    );
    apply_restart(&mut state, RestartCommand::Begin { node: N1 });
    let running = state.switchover.clone().expect("a switchover");
    assert_eq!((running.from, running.to), (N1, N1));
    let mut node_reports = reports(&BOTH_STANDBYS);
    // Once the primary reports that it is prepared, the coordinator stops it.
    node_reports[0].prepared_for = Some(running.request);
    let view = coordinator_view(N2, &state, node_reports);
    let stop = next_proposal(&view).expect("an action");
    assert!(matches!(stop, Command::StopForSwitchover { .. }), "{stop:?}");
    state.apply(&stop).expect("accepted");
    let phase = state.switchover.as_ref().map(|running| running.phase);
    assert_eq!(phase, Some(SwitchoverPhase::Stopping));
}

#[test]
fn startup_failure_ends_the_restart() {
    let mut state = restart_requested(&[N2, N3], false, None);
    apply_restart(&mut state, RestartCommand::Begin { node: N2 });
    let mut node_reports = reports(&BOTH_STANDBYS);
    node_reports[1].restarted = Some(RestartReport {
        request: request("order"),
        held: Some("the server does not start with huge_pages = on".to_owned()),
        killed: false,
        failure: None,
    });
    let Some(RestartCommand::End { why }) = next_restart_command(&coordinator_view(N1, &state, node_reports))
    else {
        panic!("the restart did not end");
    };
    assert!(why.contains("huge_pages"), "{why}");
    apply_restart(&mut state, RestartCommand::End { why });
    let last = state.last_restart.expect("an outcome");
    assert!(
        !last.succeeded && last.message.contains("not restarted: n2, n3"),
        "{last:?}"
    );
}

#[test]
fn scheduled_restart_runs_only_in_its_window() {
    let state = restart_requested(&[N2], false, Some(1_000_000));
    let mut view = coordinator_view(N1, &state, reports(&BOTH_STANDBYS));
    view.wall = WallTime(999_999);
    assert_eq!(next_restart_command(&view), None);
    view.wall = WallTime(1_000_000);
    assert_eq!(
        next_restart_command(&view),
        Some(RestartCommand::Begin { node: N2 })
    );
    // An hour later, with only the primary reporting, the restart is given up.
    let mut silent = coordinator_view(N1, &state, reports(&BOTH_STANDBYS)[..1].to_vec());
    silent.wall = WallTime(1_000_000 + 3_600_000);
    assert!(matches!(
        next_restart_command(&silent),
        Some(RestartCommand::End { .. })
    ));
}

#[test]
fn a_node_restarts_its_server_once_in_its_turn() {
    let mut state = restart_requested(&[N2], false, None);
    // Returns whether n2 decides to restart its server, given whether it has already done so for this request.
    let restarts = |state: &ClusterState, already_restarted: bool| {
        let mut view = node_view(N2, state, standby(at(2, 300), true));
        view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &BOTH_STANDBYS)).into());
        // n2's data is already known to be in the primary's timeline history.
        view.memory.lineage = Some(Epoch(1));
        view.memory.restarted_for = already_restarted.then(|| request("order"));
        node::decide(&view).actions.contains(&NodeAction::Restart)
    };
    assert!(!restarts(&state, false), "n2 must wait for its turn");
    apply_restart(&mut state, RestartCommand::Begin { node: N2 });
    assert!(restarts(&state, false));
    assert!(!restarts(&state, true));
}

#[test]
fn restart_schedule_applies_pending_restarts_once() {
    const DAY: u64 = 86_400_000;
    let mut state = serving(SyncMode::Quorum);
    state.settings.restart_schedule = "0 2 * * *".to_owned();
    let mut node_reports = reports(&BOTH_STANDBYS);
    // `minute` is counted from midnight, so the restart is due at minute 120.
    let proposal_at = |state: &ClusterState, node_reports: &[NodeReport], minute: u64| {
        let mut view = coordinator_view(N1, state, node_reports.to_vec());
        // The day is arbitrary.
        view.wall = WallTime(20_000 * DAY + minute * 60_000);
        next_proposal(&view)
    };
    assert_eq!(
        proposal_at(&state, &node_reports, 121),
        None,
        "no restart is pending"
    );
    // n1 and n2 now have a setting that needs a restart.
    for report in &mut node_reports[..2] {
        let pg = report.pg.as_mut().expect("a server");
        pg.pending_restart = vec!["shared_buffers".to_owned()];
    }
    assert_eq!(proposal_at(&state, &node_reports, 119), None, "too early");
    assert_eq!(
        proposal_at(&state, &node_reports, 140),
        None,
        "the window has passed"
    );
    let restart_request = proposal_at(&state, &node_reports, 121).expect("the restart is due");
    let Command::Restart {
        action: RestartCommand::Request { nodes, in_place, .. },
        ..
    } = &restart_request
    else {
        panic!("{restart_request:?}");
    };
    assert_eq!((nodes.len(), *in_place), (2, false));
    state.apply(&restart_request).expect("accepted");
    apply_restart(
        &mut state,
        RestartCommand::End {
            why: "it did not start".to_owned(),
        },
    );
    assert_eq!(
        proposal_at(&state, &node_reports, 122),
        None,
        "the restart must not be retried before the next scheduled time"
    );
}

#[test]
fn a_killed_server_fails_the_restart() {
    let mut state = restart_requested(&[N2, N3], false, None);
    apply_restart(&mut state, RestartCommand::Begin { node: N2 });
    let mut node_reports = reports(&BOTH_STANDBYS);
    node_reports[1].restarted = Some(RestartReport {
        request: request("order"),
        held: None,
        killed: true,
        failure: None,
    });
    let restart_command = next_restart_command(&coordinator_view(N1, &state, node_reports));
    assert!(
        matches!(restart_command, Some(RestartCommand::End { .. })),
        "{restart_command:?}"
    );
}

#[test]
fn a_slow_restart_outlasts_its_time_window_unless_a_standby_is_lost() {
    let mut state = restart_requested(&[N2, N3], false, Some(1_000_000));
    apply_restart(&mut state, RestartCommand::Begin { node: N2 });
    apply_restart(&mut state, RestartCommand::Done { node: N2 });
    // The time window is long over. The restart ends only if n2, which has already restarted, no longer streams.
    for streams in [true, false] {
        let mut node_reports = reports(&[(N3, 300)]);
        node_reports[1] = healthy_holder(N2, 1, standby(at(2, 300), streams));
        let mut view = coordinator_view(N1, &state, node_reports);
        view.wall = WallTime(2_000_000);
        assert_eq!(
            matches!(next_restart_command(&view), Some(RestartCommand::End { .. })),
            !streams
        );
    }
}

#[test]
fn a_restart_remembers_its_first_turn_without_the_event_log() {
    let mut state = serving(SyncMode::Quorum);
    state.level = FEATURE_LEVEL;
    let restart_request = RestartCommand::Request {
        nodes: [N2, N3].into(),
        due: Some(WallTime(1_000_000)),
        in_place: false,
    };
    apply_restart(&mut state, restart_request);
    apply_restart(&mut state, RestartCommand::Begin { node: N2 });
    apply_restart(&mut state, RestartCommand::Done { node: N2 });
    state.events.clear();
    // The time window is long over, so only a restart that has begun may continue.
    let mut view = coordinator_view(N1, &state, reports(&BOTH_STANDBYS));
    view.wall = WallTime(2_000_000);
    assert_eq!(
        next_restart_command(&view),
        Some(RestartCommand::Begin { node: N3 })
    );
}

#[test]
fn a_delayed_standby_is_back_before_it_streams() {
    // n2 has restarted but does not stream. That suffices only if it is tagged with a replay delay.
    for (delay, expected) in [("0", None), ("1h", Some(RestartCommand::Done { node: N2 }))] {
        let mut state = restart_requested(&[N2], false, None);
        state.level = FEATURE_LEVEL;
        state
            .tags
            .insert(N2, [("delay".to_owned(), delay.to_owned())].into());
        apply_restart(&mut state, RestartCommand::Begin { node: N2 });
        let mut reports = reports(&BOTH_STANDBYS);
        reports[1] = report(N2, standby(at(2, 300), false));
        reports[1].restarted = Some(RestartReport {
            request: request("order"),
            held: None,
            killed: false,
            failure: None,
        });
        assert_eq!(
            next_restart_command(&coordinator_view(N1, &state, reports)),
            expected,
            "{delay}"
        );
    }
}

#[test]
fn a_restarted_standby_that_cannot_stream_is_not_listed_as_not_restarted() {
    let mut state = restart_requested(&[N2, N3], false, None);
    state.level = FEATURE_LEVEL;
    apply_restart(&mut state, RestartCommand::Begin { node: N2 });
    let mut node_reports = reports(&BOTH_STANDBYS);
    node_reports[1] = healthy_holder(N2, 1, standby(at(2, 300), false));
    node_reports[1].restarted = Some(RestartReport {
        request: request("order"),
        held: None,
        killed: false,
        failure: None,
    });
    node_reports[1].pg.as_mut().expect("a server").not_streaming = Some(StreamingDiagnosis {
        answer: Some(UpstreamAnswer::Unreachable {
            why: "no route to host".to_owned(),
        }),
        ..StreamingDiagnosis::default()
    });
    let mut view = coordinator_view(N1, &state, node_reports);
    // The time for reconnecting is over.
    view.wall = WallTime(60_000);
    let end = next_restart_command(&view).expect("the restart should end");
    apply_restart(&mut state, end);
    let message = state.last_restart.expect("an outcome").message;
    assert!(
        message.contains("\"n2\" was restarted") && message.ends_with("not restarted: n3"),
        "{message}"
    );
}

#[test]
fn a_failed_restart_quotes_its_switchover_only_if_that_has_failed() {
    const MESSAGE: &str = "the outcome of the switchover";
    for succeeded in [false, true] {
        let mut state = restart_requested(&[N1], false, None);
        apply_restart(&mut state, RestartCommand::Begin { node: N1 });
        // The switchover has ended, but n1 is the primary.
        state.last_switchover = Some(SwitchoverOutcome {
            request: state.restart.as_ref().expect("a restart").switchover_request_id(),
            from: N1,
            to: N2,
            succeeded,
            message: MESSAGE.to_owned(),
        });
        let view = coordinator_view(N2, &state, reports(&BOTH_STANDBYS));
        let Some(RestartCommand::End { why }) = next_restart_command(&view) else {
            panic!("the restart did not end");
        };
        assert_eq!(why.contains(MESSAGE), !succeeded, "{why}");
    }
}
