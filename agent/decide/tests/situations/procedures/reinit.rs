//! Tests the procedure (a long operation that the agents execute) that reinitializes a standby, here n2.
//!
//! The operator requests the reinitialization, which `started("reinit")` does with the request ID `"first"`. The node's
//! agent commits `BeginReinit`, sets its data directory aside by renaming it, and copies a new one. `reinit_due` tells
//! the agent whether it must still set aside the directory that it observes. `BeginReinit` records the ID of the old
//! directory, so that an agent that has crashed does not discard the new one.
//!
//! The old directory has the ID 7, and the new one 8. `with_data` sets that ID in an observation of the server.
//! `first_state` returns the state of the procedure, and `grant` makes a node the primary.

use super::{AT, apply_procedure, control, first_state, grant, healthy, proposal, start, started, with_data};
use crate::fixtures::{N1, N2, N3, at, down, nodes, request, standby};
use agent_core::cluster::ProcedureControl::Cancel;
use agent_core::cluster::ProcedureState::{Failed, Succeeded};
use agent_core::cluster::{Applied, Cause, Command, ProcedureCommand, SiteCommand};
use agent_core::ids::DataId;
use agent_core::time::WallTime;
use agent_core::view::PgObservation;
use agent_decide::cluster::CoordinatorView;

#[test]
fn a_reinit_replaces_the_data_directory_exactly_once() {
    let mut state = started("reinit");
    let begin = |old_id| ProcedureCommand::BeginReinit {
        node: N2,
        request: request("first"),
        old: old_id,
    };
    // A canceled reinitialization cannot begin.
    let mut canceled = state.clone();
    control(&mut canceled, Cancel).unwrap();
    assert!(apply_procedure(&mut canceled, begin(Some(DataId(7)))).is_err());

    // The old directory may or may not have an ID.
    for old_id in [None, Some(7)] {
        let mut state = state.clone();
        apply_procedure(&mut state, begin(old_id.map(DataId))).unwrap();
        // After a crash before the rename, the work is still due, and beginning again changes nothing.
        assert!(state.reinit_due(N2, &with_data(old_id, down())).is_some());
        assert_eq!(
            apply_procedure(&mut state, begin(old_id.map(DataId))),
            Ok(Applied::Unchanged)
        );
        // The new copy must not be set aside, either before it has an ID or afterward.
        let copy = PgObservation {
            unrecovered: true,
            ..with_data(None, down())
        };
        assert!(state.reinit_due(N2, &copy).is_none());
        assert!(state.reinit_due(N2, &with_data(Some(8), down())).is_none());
        assert!(apply_procedure(&mut state, begin(Some(DataId(8)))).is_err());
    }

    apply_procedure(&mut state, begin(Some(DataId(7)))).unwrap();
    // The procedure ends once n2 streams with the new data directory.
    let proposal_with_directory = |data| {
        let mut view = healthy(&state);
        view.reports.reports.get_mut(&N2).unwrap().1.pg =
            Some(with_data(Some(data), standby(at(2, 300), true)));
        proposal(&view)
    };
    assert_eq!(proposal_with_directory(7), None);
    let end = proposal_with_directory(8).unwrap();
    state.apply(&end).unwrap();
    assert_eq!(first_state(&state), Succeeded);
}

#[test]
fn a_reinit_that_cannot_start_ends_and_never_runs_later() {
    // n2 itself becomes the primary.
    let mut promoted = started("reinit");
    grant(&mut promoted, Cause::Failover, N2);
    // Another node becomes the primary.
    let mut failed_over = started("reinit");
    grant(&mut failed_over, Cause::Failover, N3);
    // An hour passes, and n2 has not begun.
    let mut stuck = started("reinit");
    let late = CoordinatorView {
        wall: WallTime(AT.0 + 3_600_000),
        ..healthy(&stuck)
    };
    let end = proposal(&late).unwrap();
    stuck.apply(&end).unwrap();
    for state in [promoted, failed_over, stuck] {
        assert_eq!(first_state(&state), Failed);
        assert!(state.reinit_due(N2, &down()).is_none());
    }
}

#[test]
fn a_reinit_yields_to_a_failover_and_to_a_site_promotion() {
    let mut state = started("reinit");
    let old = with_data(Some(7), down());
    apply_procedure(
        &mut state,
        ProcedureCommand::BeginReinit {
            node: N2,
            request: request("first"),
            old: old.data,
        },
    )
    .unwrap();
    // A failover stops a reinitialization that has already begun.
    let mut failed_over = state.clone();
    grant(&mut failed_over, Cause::Failover, N3);
    assert!(failed_over.reinit_due(N2, &old).is_none());

    // The operator turns this cluster into a standby of another cluster.
    state.apply(&start("site-follow", "follow")).unwrap();
    let stopped = SiteCommand::Stopped {
        epoch: state.epoch,
        released: nodes(&[N1, N2]),
    };
    // The reinitialization stays due while this cluster becomes a standby cluster, but not once it is being promoted
    // again.
    for command in [stopped, SiteCommand::TakeOver] {
        assert!(state.reinit_due(N2, &old).is_some());
        state
            .apply(&Command::Site {
                request: None,
                action: command,
                at: AT,
            })
            .unwrap();
    }
    assert!(state.reinit_due(N2, &old).is_none());
}
