//! Tests the coordinator's rules for end times and schedules, and for a cluster that the agents stop managing.

use super::{assert_coordinator_waits, proposed};
use crate::fixtures::{N1, N2, N3, coordinator_view, nodes, pledged_at, round, serving};
use crate::procedures::{AT, healthy};
use agent_core::cluster::{ClusterState, Command, Departure, FEATURE_LEVEL, Pause, RestartCommand, SyncMode};
use agent_core::time::WallTime;
use agent_decide::cluster::{CoordinatorView, decide};
use std::collections::BTreeMap;

fn pause(until: Option<WallTime>) -> Pause {
    Pause {
        reason: "storage maintenance".to_owned(),
        since: WallTime(0),
        until,
    }
}

#[test]
fn a_pause_ends_at_its_end_time() {
    let mut state = serving(SyncMode::Quorum);
    state.level = FEATURE_LEVEL;
    for until in [None, Some(WallTime(AT.0 + 1))] {
        state.pause = Some(pause(until));
        assert_coordinator_waits(&healthy(&state), "holder-is-well");
    }
    state.pause = Some(pause(Some(AT)));
    // A failover may be waiting for the pause to end, so no report of the primary is needed.
    let mut view = healthy(&state);
    view.reports.reports.remove(&N1);
    let resume = proposed(&view, "pause-is-over");
    state.apply(&resume).expect("the cluster resumes");
    assert!(state.pause.is_none());
}

#[test]
fn maintenance_ends_only_for_the_node_whose_time_has_come() {
    let mut state = serving(SyncMode::Quorum);
    state.level = FEATURE_LEVEL;
    state.maintenance = nodes(&[N2, N3]);
    state.maintenance_until = BTreeMap::from([(N2, WallTime(AT.0 + 1)), (N3, AT)]);
    let end = proposed(&healthy(&state), "maintenance-is-over");
    state.apply(&end).expect("the maintenance ends");
    assert_eq!(state.maintenance, nodes(&[N2]));
    assert_coordinator_waits(&healthy(&state), "holder-is-well");
}

#[test]
fn an_expiration_in_flight_does_not_end_an_extension() {
    let mut state = serving(SyncMode::Quorum);
    state.level = FEATURE_LEVEL;
    state.maintenance = nodes(&[N2]);
    state.maintenance_until = BTreeMap::from([(N2, AT)]);
    let end_of_maintenance = proposed(&healthy(&state), "maintenance-is-over");
    state.pause = Some(pause(Some(AT)));
    let end_of_pause = proposed(&healthy(&state), "pause-is-over");
    for until in [None, Some(WallTime(AT.0 + 60_000))] {
        state.pause = Some(pause(until));
        state.maintenance_until = BTreeMap::from_iter(until.map(|until| (N2, until)));
        for command in [&end_of_pause, &end_of_maintenance] {
            state.apply(command).expect("the command is accepted");
        }
        assert!(state.pause.is_some() && state.maintenance.contains(&N2));
    }
}

#[test]
fn older_agents_get_the_commands_that_they_know() {
    let mut state = serving(SyncMode::Quorum);
    state.level = 5;
    state.pause = Some(pause(Some(AT)));
    state.maintenance = nodes(&[N2]);
    state.maintenance_until = BTreeMap::from([(N2, AT)]);
    for rule in ["pause-is-over", "maintenance-is-over"] {
        let end = proposed(&healthy(&state), rule);
        assert!(matches!(
            end,
            Command::Resume { .. } | Command::Maintenance { .. }
        ));
        state.apply(&end).expect("the command is accepted");
    }
    assert!(state.pause.is_none() && state.maintenance.is_empty());
}

/// 02:00 UTC on an arbitrary day.
const RESTART_DUE: WallTime = WallTime(20_000 * 86_400_000 + 2 * 3_600_000);

/// Returns the coordinator's view a minute after `RESTART_DUE`. Only n2 has a pending restart.
fn with_pending_restart(state: &ClusterState) -> CoordinatorView<'_> {
    let mut view = healthy(state);
    view.wall = WallTime(RESTART_DUE.0 + 60_000);
    let (_, report) = view.reports.reports.get_mut(&N2).expect("n2 reports");
    report.pg.as_mut().expect("a server").pending_restart = vec!["shared_buffers".to_owned()];
    view
}

#[test]
fn the_schedule_restarts_only_pending_nodes_and_not_during_a_pause() {
    let mut state = serving(SyncMode::Quorum);
    state.settings.restart_schedule = "0 2 * * *".to_owned();
    let command = proposed(&with_pending_restart(&state), "restart-by-schedule");
    let expected = RestartCommand::Request {
        nodes: nodes(&[N2]),
        due: Some(RESTART_DUE),
        in_place: false,
    };
    assert!(
        matches!(&command, Command::Restart { action, .. } if *action == expected),
        "{command:?}"
    );
    state.pause = Some(pause(None));
    assert_coordinator_waits(&with_pending_restart(&state), "holder-is-well");
}

#[test]
fn no_failover_follows_a_departure() {
    let mut state = serving(SyncMode::Quorum);
    // The primary is silent, and both standbys have abandoned its epoch.
    let decision = |state: &ClusterState| {
        let mut view = coordinator_view(N2, state, Vec::new());
        view.memory.round = Some(round(2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]));
        decide(&view)
    };
    assert_ne!(decision(&state).rule, "leaving");
    state.departure = Some(Departure {
        epoch: state.epoch,
        primary: N1,
        upstreams: BTreeMap::new(),
        sets_data_aside: false,
        since: WallTime(0),
    });
    let leaving = decision(&state);
    assert_eq!(leaving.rule, "leaving");
    assert!(leaving.actions.is_empty(), "{leaving:?}");
}
