//! Tests when a failover returns to the old primary n1, which has restarted and has the most WAL.

use super::{Next, cluster, next, pass, pledge, pledged};
use crate::fixtures::{N1, N2, N3, NOW, down, report, request, round};
use agent_core::cluster::{Command, Release, SyncMode};
use agent_core::time::WallTime;

#[test]
fn failed_primary_is_the_last_choice() {
    for mode in [SyncMode::Quorum, SyncMode::Async] {
        let state = cluster(mode, 0, &[]);
        assert_eq!(
            next(&mut pledged(&state, &[(N1, 400), (N2, 300)])),
            Next::Stream(N2, N1)
        );
        let mut view = pledged(&state, &[(N1, 400), (N2, 400)]);
        assert_eq!(next(&mut view), Next::Grant(N2));
        // n3 has pledged without a position, and the healthy standby n2 not yet.
        view.memory.round = Some(round(2, &[(N1, pledge(N1, 400)), (N3, Release::at(None))]));
        assert_eq!(next(&mut view), Next::Wait);
        pass(&mut view, 5);
        assert_eq!(next(&mut view), Next::Grant(N1));
    }
}

#[test]
fn a_primary_that_could_not_serve_returns_only_after_every_source_has_stalled() {
    for was_withheld in [true, false] {
        let mut state = cluster(SyncMode::Quorum, 1, &[(N3, "nofailover", "true")]);
        if !was_withheld {
            state.promotion = None;
        }
        for ahead in [400, 1 << 30] {
            let mut view = pledged(&state, &[(N1, ahead + 100), (N2, 300), (N3, ahead)]);
            view.memory.lease_was_withheld = was_withheld;
            assert_eq!(next(&mut view), Next::Stream(N2, N1));
            pass(&mut view, 5);
            assert_eq!(next(&mut view), Next::Stream(N2, N3));
            pass(&mut view, 5);
            assert_eq!(next(&mut view), Next::Grant(N1));
        }
    }
}

#[test]
fn a_restart_in_place_does_not_bring_back_a_primary_that_the_voters_have_deposed() {
    let mut state = cluster(SyncMode::Quorum, 1, &[]);
    let (request, at) = (request("restart"), WallTime(0));
    let start = Command::StartSwitchover {
        request: request.clone(),
        to: N2,
        at,
        keeps_slots: false,
    };
    state.apply(&start).expect("accepted");
    state
        .apply(&Command::StopForSwitchover { request, at })
        .expect("accepted");
    state.switchover.as_mut().expect("a switchover").to = N1;
    for (was_withheld, granted) in [(false, N1), (true, N2)] {
        let mut view = pledged(&state, &[(N1, 400), (N2, 300), (N3, 300)]);
        view.memory.lease_was_withheld = was_withheld;
        assert_eq!(next(&mut view), Next::Grant(granted));
    }
}

#[test]
fn a_deposed_primary_is_passed_over_for_a_while_if_a_running_standby_has_no_position_yet() {
    let state = cluster(SyncMode::Quorum, 1, &[]);
    for (postmaster, at_first) in [(Some(7), Next::Wait), (None, Next::Grant(N1))] {
        let mut view = pledged(&state, &[(N1, 400)]);
        let mut stalled = down();
        stalled.postmaster_pid = postmaster;
        view.reports.reports.insert(N2, (NOW, report(N2, stalled).into()));
        view.memory.round = Some(round(2, &[(N1, pledge(N1, 400)), (N2, Release::at(None))]));
        view.memory.lease_was_withheld = true;
        assert_eq!(next(&mut view), at_first);
        pass(&mut view, 8);
        assert_eq!(next(&mut view), Next::Grant(N1));
    }
}
