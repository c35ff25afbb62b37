//! Tests that one cause is not reported as several problems.

use super::assessment::Scene;
use super::fixture::N2;
use crate::assess;
use agent_core::cluster::ManualFence;
use agent_core::readiness::{Check, CheckOutcome, CheckResult};
use agent_core::time::WallTime;
use agent_core::view::Server;

#[test]
fn a_fenced_node_has_no_unknown_takeover_checks() {
    let has = |scene: &Scene, id: &str| assess(&scene.evidence()).problems.iter().any(|it| it.id == id);
    let mut scene = Scene::after(|it| {
        it.pg(N2).server = Server::Down;
        let readiness = it.report(N2).readiness.as_mut().expect("results");
        readiness.results.push(CheckResult {
            check: Check::Replay,
            outcome: CheckOutcome::Unknown {
                why: "the server is not running as a standby".to_owned(),
            },
        });
    });
    assert!(has(&scene, "takeover-unknown"));
    let fence = ManualFence {
        reason: "repairs".to_owned(),
        since: WallTime(0),
    };
    scene.state.fenced.insert(N2, fence);
    assert!(has(&scene, agent_core::catalog::problem::FENCED.id));
    assert!(!has(&scene, "takeover-unknown"));
}
