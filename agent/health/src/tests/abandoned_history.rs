//! Tests that no reader is routed to a standby with commits that the cluster has discarded.

use super::fixture::*;
use super::interruptions::{after_probe, unresponsive};
use crate::*;
use agent_core::cluster::{Cause, EpochRecord, RestoredTimeline, SitePhase, SourceSite, StandbyClusterState};
use agent_core::streaming_diagnosis::{StreamingDiagnosis, UpstreamAnswer};
use agent_core::time::WallTime;
use agent_core::view::{Server, StandbyView};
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
fn a_standby_cluster_gets_no_readers_once_its_source_is_known_to_have_discarded_its_wal() {
    let after_answer = |fork, demoted_source_end| {
        let mut node = snapshot(N3, Server::Standby(standby_view()));
        Arc::make_mut(&mut node.state).following = Some(StandbyClusterState {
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
        let probe = node.probe.as_mut().expect("a probe");
        Arc::make_mut(&mut probe.pg).not_streaming = Some(StreamingDiagnosis {
            answer: Some(UpstreamAnswer::Diverged { at: Lsn(fork) }),
            demoted_source_end,
            ..StreamingDiagnosis::default()
        });
        node
    };
    for request in ["/replica", "/readiness"] {
        assert_status(request, &after_answer(0x500, None), 503);
        assert_status(request, &after_answer(0, None), 200);
        assert_status(request, &after_answer(0x500, Some(Lsn(0x900))), 200);
    }
}
