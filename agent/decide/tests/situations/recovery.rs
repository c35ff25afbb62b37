//! Tests a standby that stays in startup because it lacks the WAL to become consistent. It is restarted to stream under
//! a name that cannot confirm synchronous commits.
//!
//! n2 is that standby, on timeline 2. The primary (the `holder`) is n1, on timeline 3.

use crate::fixtures::*;
use agent_core::cluster::SyncMode;
use agent_core::ids::Epoch;
use agent_core::time::MonoTime;
use agent_core::view::{Server, ServerPhase};
use agent_decide::node::{NodeAction, decide};
use pg_formats::ControlState::{self, InArchiveRecovery, InCrashRecovery};
use pg_formats::{Lsn, TimelineId};
use std::time::Duration;

#[derive(Clone, Copy)]
struct Situation {
    phase: ServerPhase,
    control: ControlState,
    /// The time between the two observations of the starting server.
    waited_ms: u64,
    /// The minimum recovery point at the second observation. At the first, it is LSN 200.
    needs: u64,
    /// The LSN at which the primary's timeline forked from the standby's.
    fork: u64,
    /// The epoch (term of a primary) to which the node has committed. Above 1, a failover is in progress.
    pledge: u64,
}

const STALLED: Situation = Situation {
    phase: ServerPhase::WaitingForWal,
    control: InArchiveRecovery,
    waited_ms: 61_000,
    needs: 200,
    fork: 250,
    pledge: 1,
};

/// Returns whether the server is stopped, and the application name with which it connects afterward.
fn outcome(situation: Situation) -> (bool, Option<String>) {
    let mut state = serving(SyncMode::Quorum);
    state.timeline = TimelineId(3);
    let mut view = node_view(
        N2,
        &state,
        observed(
            Server::Starting {
                phase: situation.phase,
            },
            situation.control,
            2,
        ),
    );
    view.holder = Some(report(N1, primary(at(3, 300), situation.fork, 1, &[])).into());
    (view.memory.lineage, view.conf, view.pledge) = (None, None, Epoch(situation.pledge));
    for (needs, elapsed) in [(200, 0), (situation.needs, situation.waited_ms)] {
        view.pg.control.as_mut().expect("has data").min_recovery = Lsn(needs);
        view.now = MonoTime(NOW.0 + elapsed);
        view.memory
            .stall
            .track(&view.pg, &view.lease, Duration::MAX, view.now);
    }
    let stops = decide(&view).actions == [NodeAction::Stop];
    view.pg.server = Server::Down;
    view.memory
        .stall
        .track(&view.pg, &view.lease, Duration::MAX, view.now);
    match decide(&view).actions.pop() {
        Some(NodeAction::Start { conf }) => (stops, conf.upstream.map(|upstream| upstream.application_name)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn stalled_recovery_restarts_with_unlisted_name() {
    assert_eq!(outcome(STALLED), (true, Some("n2_recovering".to_owned())));
}

#[test]
fn advancing_or_diverged_recovery_is_not_restarted() {
    for situation in [
        Situation {
            waited_ms: 5_000,
            ..STALLED
        },
        Situation {
            needs: 210,
            ..STALLED
        },
        Situation {
            control: InCrashRecovery,
            ..STALLED
        },
        Situation {
            phase: ServerPhase::Startup,
            ..STALLED
        },
        Situation {
            phase: ServerPhase::Replaying,
            ..STALLED
        },
        Situation { fork: 150, ..STALLED },
        Situation { pledge: 2, ..STALLED },
    ] {
        assert_eq!(outcome(situation), (false, None));
    }
}
