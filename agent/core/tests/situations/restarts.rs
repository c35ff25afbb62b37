//! Tests rolling restarts, which restart one server at a time while commits continue.

use crate::fixtures::{
    N1, N2, N3, at, coordinator_view, node_view, primary, report, request, serving, standby, well,
};
use agent_core::cluster::{ClusterState, Command, FEATURE_LEVEL, RestartAct, SwitchoverPhase, SyncMode};
use agent_core::decide::cluster::{ClusterAction, CoordinatorView, decide};
use agent_core::decide::node::{self, NodeAction};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use agent_core::view::{NodeReport, Restarted};

fn ordered(nodes: &[NodeId], in_place: bool, due: Option<u64>) -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    let act = RestartAct::Order {
        nodes: nodes.iter().copied().collect(),
        due: due.map(WallTime),
        in_place,
    };
    act_on(&mut state, act);
    state
}

fn act_on(state: &mut ClusterState, act: RestartAct) {
    let command = Command::Restart {
        request: Some(request("order")),
        act,
        at: WallTime(0),
    };
    state.requests.clear();
    state.apply(&command).expect("accepted");
}

fn reports(streaming: &[(NodeId, u64)]) -> Vec<NodeReport> {
    vec![
        well(N1, 1, primary(at(2, 300), 100, 1, streaming)),
        well(N2, 1, standby(at(2, 300), true)),
        well(N3, 1, standby(at(2, 300), true)),
    ]
}

fn next(view: &CoordinatorView<'_>) -> Option<Command> {
    match decide(view).actions.into_iter().next()? {
        ClusterAction::Propose(command) => Some(command),
        _ => None,
    }
}

fn turn(view: &CoordinatorView<'_>) -> Option<RestartAct> {
    match next(view)? {
        Command::Restart { act, .. } => Some(act),
        _ => None,
    }
}

const BOTH: [(NodeId, u64); 2] = [(N2, 300), (N3, 300)];

#[test]
fn standbys_come_first_and_only_while_another_confirms_commits() {
    let mut state = ordered(&[N1, N2, N3], false, None);
    let alone = coordinator_view(N1, &state, reports(&[(N2, 300)]));
    // n3 is not streaming, so restarting it blocks no commits.
    assert_eq!(turn(&alone), Some(RestartAct::Begin { node: N3 }));
    act_on(&mut state, RestartAct::Begin { node: N3 });
    let mut told = reports(&[(N2, 300)]);
    told[2] = well(N3, 1, standby(at(2, 300), false));
    let restarted = Some(Restarted {
        order: request("order"),
        held: None,
        killed: false,
    });
    told[2].restarted.clone_from(&restarted);
    assert_eq!(
        turn(&coordinator_view(N1, &state, told.clone())),
        None,
        "it is not back"
    );
    told[2] = well(N3, 1, standby(at(2, 300), true));
    told[2].restarted = restarted;
    let back = coordinator_view(N1, &state, told);
    assert_eq!(turn(&back), Some(RestartAct::Done { node: N3 }));
}

#[test]
fn the_primary_comes_last_and_another_node_takes_over() {
    let mut state = ordered(&[N1], false, None);
    let view = coordinator_view(N2, &state, reports(&BOTH));
    assert_eq!(turn(&view), Some(RestartAct::Begin { node: N1 }));
    act_on(&mut state, RestartAct::Begin { node: N1 });
    assert_eq!(state.switchover, None);
    let view = coordinator_view(N2, &state, reports(&BOTH));
    assert!(matches!(next(&view), Some(Command::StartSwitchover { .. })));
}

#[test]
fn a_primary_that_stays_is_switched_over_to_itself() {
    let mut state = ordered(&[N1, N2, N3], true, None);
    let view = coordinator_view(N2, &state, reports(&BOTH));
    assert_eq!(turn(&view), Some(RestartAct::Begin { node: N1 }));
    act_on(&mut state, RestartAct::Begin { node: N1 });
    let running = state.switchover.clone().expect("a switchover");
    assert_eq!((running.from, running.to), (N1, N1));
    let mut told = reports(&BOTH);
    told[0].prepared_for = Some(running.request);
    let view = coordinator_view(N2, &state, told);
    let stop = next(&view).expect("an action");
    assert!(matches!(stop, Command::StopForSwitchover { .. }), "{stop:?}");
    state.apply(&stop).expect("accepted");
    let phase = state.switchover.as_ref().map(|running| running.phase);
    assert_eq!(phase, Some(SwitchoverPhase::Stopping));
}

#[test]
fn settings_with_which_a_server_does_not_start_end_the_order() {
    let mut state = ordered(&[N2, N3], false, None);
    act_on(&mut state, RestartAct::Begin { node: N2 });
    let mut told = reports(&BOTH);
    told[1].restarted = Some(Restarted {
        order: request("order"),
        held: Some("the server does not start with huge_pages = on".to_owned()),
        killed: false,
    });
    let Some(RestartAct::End { why }) = turn(&coordinator_view(N1, &state, told)) else {
        panic!("the restart did not end");
    };
    assert!(why.contains("huge_pages"), "{why}");
    act_on(&mut state, RestartAct::End { why });
    let last = state.last_restart.expect("an outcome");
    assert!(
        !last.succeeded && last.message.contains("not restarted: n2, n3"),
        "{last:?}"
    );
}

#[test]
fn a_time_to_come_is_waited_for_and_not_made_up_for() {
    let state = ordered(&[N2], false, Some(1_000_000));
    let mut view = coordinator_view(N1, &state, reports(&BOTH));
    view.wall = WallTime(999_999);
    assert_eq!(turn(&view), None);
    view.wall = WallTime(1_000_000);
    assert_eq!(turn(&view), Some(RestartAct::Begin { node: N2 }));
    let mut silent = coordinator_view(N1, &state, reports(&BOTH)[..1].to_vec());
    silent.wall = WallTime(1_000_000 + 3_600_000);
    assert!(matches!(turn(&silent), Some(RestartAct::End { .. })));
}

#[test]
fn a_node_restarts_its_server_once_in_its_turn() {
    let mut state = ordered(&[N2], false, None);
    let restarts = |state: &ClusterState, restarted: bool| {
        let mut view = node_view(N2, state, standby(at(2, 300), true));
        view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &BOTH)).into());
        view.memory.lineage = Some(Epoch(1));
        view.memory.restarted_for = restarted.then(|| request("order"));
        node::decide(&view).actions.contains(&NodeAction::Restart)
    };
    assert!(!restarts(&state, false), "it is not its turn");
    act_on(&mut state, RestartAct::Begin { node: N2 });
    assert!(restarts(&state, false));
    assert!(!restarts(&state, true));
}

#[test]
fn what_waits_for_a_restart_gets_it_at_its_time_and_once() {
    const DAY: u64 = 86_400_000;
    let mut state = serving(SyncMode::Quorum);
    state.settings.restart_schedule = "0 2 * * *".to_owned();
    let mut told = reports(&BOTH);
    let ordered = |state: &ClusterState, told: &[NodeReport], minute: u64| {
        let mut view = coordinator_view(N1, state, told.to_vec());
        view.wall = WallTime(20_000 * DAY + minute * 60_000);
        next(&view)
    };
    assert_eq!(ordered(&state, &told, 121), None, "no restart is pending");
    for report in &mut told[..2] {
        let pg = report.pg.as_mut().expect("a server");
        pg.pending_restart = vec!["shared_buffers".to_owned()];
    }
    assert_eq!(ordered(&state, &told, 119), None, "too early");
    assert_eq!(
        ordered(&state, &told, 140),
        None,
        "the window has passed"
    );
    let order = ordered(&state, &told, 121).expect("it is due");
    let Command::Restart {
        act: RestartAct::Order { nodes, in_place, .. },
        ..
    } = &order
    else {
        panic!("{order:?}");
    };
    assert_eq!((nodes.len(), *in_place), (2, false));
    state.apply(&order).expect("accepted");
    act_on(
        &mut state,
        RestartAct::End {
            why: "it did not start".to_owned(),
        },
    );
    assert_eq!(
        ordered(&state, &told, 122),
        None,
        "not again before the next night"
    );
}

#[test]
fn a_killed_server_fails_the_restart() {
    let mut state = ordered(&[N2, N3], false, None);
    act_on(&mut state, RestartAct::Begin { node: N2 });
    let mut told = reports(&BOTH);
    told[1].restarted = Some(Restarted {
        order: request("order"),
        held: None,
        killed: true,
    });
    let act = turn(&coordinator_view(N1, &state, told));
    assert!(matches!(act, Some(RestartAct::End { .. })), "{act:?}");
}

#[test]
fn a_slow_restart_outlasts_its_time_window_unless_a_standby_is_lost() {
    let mut state = ordered(&[N2, N3], false, Some(1_000_000));
    act_on(&mut state, RestartAct::Begin { node: N2 });
    act_on(&mut state, RestartAct::Done { node: N2 });
    for streams in [true, false] {
        let mut told = reports(&[(N3, 300)]);
        told[1] = well(N2, 1, standby(at(2, 300), streams));
        let mut view = coordinator_view(N1, &state, told);
        view.wall = WallTime(2_000_000);
        assert_eq!(matches!(turn(&view), Some(RestartAct::End { .. })), !streams);
    }
}

#[test]
fn a_delayed_standby_is_back_before_it_streams() {
    for (delay, expected) in [("0", None), ("1h", Some(RestartAct::Done { node: N2 }))] {
        let mut state = ordered(&[N2], false, None);
        state.level = FEATURE_LEVEL;
        state
            .tags
            .insert(N2, [("delay".to_owned(), delay.to_owned())].into());
        act_on(&mut state, RestartAct::Begin { node: N2 });
        let mut reports = reports(&BOTH);
        reports[1] = report(N2, standby(at(2, 300), false));
        reports[1].restarted = Some(Restarted {
            order: request("order"),
            held: None,
            killed: false,
        });
        assert_eq!(turn(&coordinator_view(N1, &state, reports)), expected, "{delay}");
    }
}
