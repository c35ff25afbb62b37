//! Tests the detection of another server that streams under a standby's name.

use super::assessment::Scene;
use super::fixture::*;
use crate::assess;
use agent_core::streaming_diagnosis::{StreamingDiagnosis, UpstreamSlotState};
use agent_core::view::Server;

type Change = fn(&mut Scene);

#[test]
fn another_server_under_a_standbys_name_is_reported() {
    fn connect_twice(scene: &mut Scene, streaming: bool) {
        let mut primary = primary_view();
        let mut second = primary.standbys[0].clone();
        second.streaming = streaming;
        primary.standbys.push(second);
        scene.pg(N1).server = Server::Primary(primary);
    }
    fn disconnect(scene: &mut Scene, slot: UpstreamSlotState, lsn: u64) {
        scene.standby(N2).receiver = None;
        scene.standby(N2).position = at(lsn);
        scene.pg(N2).not_streaming = Some(StreamingDiagnosis {
            slot: Some(slot),
            ..StreamingDiagnosis::default()
        });
    }
    fn reconnect(scene: &mut Scene) {
        disconnect(scene, UpstreamSlotState::Active, 0x1F00);
        scene.standby(N2).receiver = standby_view().receiver;
    }
    // The primary's connection with the name of n2 has confirmed 0x2000.
    let cases: [(&str, Change, bool); 7] = [
        ("an outdated diagnosis", reconnect, false),
        ("two streams", |it| connect_twice(it, true), true),
        ("a reconnection", |it| connect_twice(it, false), false),
        (
            "a copy has the slot",
            |it| disconnect(it, UpstreamSlotState::Active, 0x1F00),
            true,
        ),
        (
            "its old sender has the slot",
            |it| disconnect(it, UpstreamSlotState::Active, 0x2000),
            false,
        ),
        (
            "it has just connected",
            |it| disconnect(it, UpstreamSlotState::Free, 0x1F00),
            false,
        ),
        (
            "an older report",
            |it| it.standby(N2).position = at(0x1F00),
            false,
        ),
    ];
    for (case, change, expected) in cases {
        let problems = assess(&Scene::after(change).evidence()).problems;
        let problem = problems.iter().find(|it| it.id == "standby-name-in-use");
        assert_eq!(problem.and_then(|it| it.node), expected.then_some(N2), "{case}");
    }
}
