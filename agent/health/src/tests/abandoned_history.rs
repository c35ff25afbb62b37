//! Tests that no reader is routed to a standby with commits that the cluster has discarded.

use super::fixture::*;
use super::interruptions::{after_probe, unresponsive};
use crate::*;
use agent_core::cluster::{Cause, EpochRecord, RestoredTimeline, SitePhase, SourceSite, StandbyClusterState};
use agent_core::streaming_diagnosis::{StreamingDiagnosis, UpstreamAnswer};
use agent_core::time::WallTime;
use agent_core::view::{Server, StandbyView, Upstream};
use pg_formats::{Lsn, Position, TimelineId};

/// Returns a position on the parent of the cluster's timeline.
fn on_parent(lsn: u64) -> Position {
    Position {
        timeline: TimelineId(2),
        lsn: Lsn(lsn),
    }
}

pub(super) fn grant(position: Position, may_have_lost_bytes: Option<u64>) -> EpochRecord {
    EpochRecord {
        epoch: Epoch(5),
        holder: N1,
        holder_name: "n1".to_owned(),
        cause: Cause::Failover,
        why: String::new(),
        proof: Vec::new(),
        timeline: TimelineId(3),
        mark: None,
        position: Some(position),
        previous_end: None,
        granted_at: WallTime(0),
        opened_at: None,
        may_have_lost_bytes,
        stonith: Vec::new(),
        steps: Vec::new(),
        stop_reason: None,
    }
}

#[track_caller]
fn assert_readers_get(expected: u16, state: &ClusterState, position: Position) {
    let standby = StandbyView {
        position,
        replay: position.lsn,
        ..standby_view()
    };
    let node = HealthSnapshot {
        state: Arc::new(state.clone()),
        ..snapshot(N3, Server::Standby(standby))
    };
    for request in ["/replica?lag=1MB", "/readiness"] {
        assert_status(request, &node, expected);
    }
    let slow = after_probe(&node, unresponsive(), NOW);
    for request in ["/replica", "/read-only", "/async"] {
        assert_status(request, &node, expected);
        assert_status(request, &slow, expected);
    }
}

#[test]
fn a_standby_that_missed_a_restore_gets_no_readers() {
    let mut state = state();
    state.restores.restored = Some(RestoredTimeline {
        epoch: Epoch(5),
        node: N1,
        timeline: TimelineId(3),
        position: on_parent(0x500),
    });
    assert_readers_get(503, &state, on_parent(0x9000));
    assert_readers_get(200, &state, at(0x2000));
}

#[test]
fn a_standby_with_commits_of_an_accepted_loss_gets_no_readers() {
    let mut state = state();
    state.history.extend([grant(on_parent(0x500), Some(1))]);
    assert_readers_get(503, &state, on_parent(0x9000));
    assert_readers_get(200, &state, on_parent(0x500));
    assert_readers_get(200, &state, at(0x2000));

    // The promotion has failed, and a node with all commits has taken over.
    state.history.extend([grant(on_parent(0x9000), None)]);
    assert_readers_get(200, &state, on_parent(0x9000));
}

#[test]
fn a_standby_on_the_timeline_of_a_loss_that_was_undone_gets_no_readers() {
    let mut state = state();
    state.history.extend([grant(on_parent(0x500), Some(1))]);
    assert_readers_get(200, &state, at(0x2000));
    state.history.extend([EpochRecord {
        epoch: Epoch(6),
        timeline: TimelineId(4),
        ..grant(on_parent(0x9000), None)
    }]);
    assert_readers_get(503, &state, at(0x2000));
}

#[test]
fn a_standby_on_a_timeline_that_an_accepted_loss_has_skipped_gets_no_readers() {
    let mut state = state();
    state.history.extend([grant(on_parent(0x500), None)]);
    let mut with_next_grant = |position, may_have_lost_bytes| {
        state.history.truncate(1);
        state.history.push_back(EpochRecord {
            epoch: Epoch(6),
            timeline: TimelineId(4),
            ..grant(position, may_have_lost_bytes)
        });
        state.clone()
    };
    assert_readers_get(503, &with_next_grant(on_parent(0x400), Some(1)), at(0x2000));
    assert_readers_get(200, &with_next_grant(at(0x2000), Some(1)), at(0x2000));
}

/// Returns n3 in a standby cluster whose leader is `leader`.
fn in_standby_cluster(leader: NodeId) -> HealthSnapshot {
    let mut node = snapshot(N3, Server::Standby(standby_view()));
    let state = Arc::make_mut(&mut node.state);
    state.creator = Some(leader);
    state.following = Some(StandbyClusterState {
        site: SourceSite {
            servers: Vec::new(),
            user: String::new(),
            password: String::new().into(),
            tls: Default::default(),
            slot: None,
        },
        phase: SitePhase::Following,
        since: WallTime(0),
    });
    node
}

fn diverged_at(fork: u64, demoted_source_end: Option<Lsn>) -> Option<StreamingDiagnosis> {
    Some(StreamingDiagnosis {
        answer: Some(UpstreamAnswer::Diverged { at: Lsn(fork) }),
        demoted_source_end,
        ..StreamingDiagnosis::default()
    })
}

#[test]
fn a_standby_leader_gets_no_readers_once_its_source_is_known_to_have_discarded_its_wal() {
    let after = |diagnosis| {
        let mut node = in_standby_cluster(N3);
        let probe = node.probe.as_mut().expect("a probe");
        Arc::make_mut(&mut probe.pg).not_streaming = diagnosis;
        node
    };
    for request in ["/replica", "/readiness"] {
        assert_status(request, &after(diverged_at(0x500, None)), 503);
        assert_status(request, &after(diverged_at(0, None)), 200);
        // Only WAL that is not replayed is past the fork.
        assert_status(request, &after(diverged_at(standby_view().replay.0, None)), 200);
        assert_status(request, &after(diverged_at(0x500, Some(Lsn(0x900)))), 200);
    }
}

#[test]
fn neither_does_its_follower_until_it_is_rewound_or_the_source_continues_that_timeline() {
    // Returns the snapshot after `previous`, with a report of the leader, n2.
    let after = |previous: &HealthSnapshot, leader: StandbyView, diagnosis| {
        let mut leader = report(N2, Server::Standby(leader));
        leader.pg.as_mut().expect("an observation").not_streaming = diagnosis;
        let mut view = view();
        view.reports.insert(N2, (NOW.mono, leader.into()));
        HealthSnapshot {
            view: view.into(),
            ..after_probe(previous, Server::Standby(standby_view()), NOW)
        }
    };
    let disconnected = StandbyView {
        receiver: None,
        ..standby_view()
    };
    let told = after(
        &in_standby_cluster(N2),
        disconnected.clone(),
        diverged_at(0x500, None),
    );
    assert_status("/replica", &told, 503);
    let forgotten = after(&told, disconnected.clone(), None);
    assert_status("/replica", &forgotten, 503);

    let rewound = StandbyView {
        position: at(0x500),
        replay: Lsn(0x500),
        ..standby_view()
    };
    assert_status(
        "/replica",
        &after_probe(&forgotten, Server::Standby(rewound), NOW),
        200,
    );
    let from_source = |lsn| StandbyView {
        position: at(lsn),
        upstream: Some(Upstream {
            host: "source".to_owned(),
            port: 5432,
            application_name: String::new(),
            certified: false,
            outside: true,
        }),
        ..standby_view()
    };
    // A diverged leader streams for a moment in every attempt.
    assert_status("/replica", &after(&forgotten, from_source(0x2000), None), 503);
    assert_status("/replica", &after(&forgotten, from_source(0x2100), None), 200);

    let with_more_discarded_wal = StandbyView {
        position: at(0x2100),
        ..disconnected
    };
    let new_leader = after(&forgotten, with_more_discarded_wal, None);
    assert_status("/replica", &after(&new_leader, from_source(0x2100), None), 503);
}
