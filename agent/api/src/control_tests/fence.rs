//! Tests manual fencing, fence device tests, and the validation of settings against watchdog timeouts.
//!
//! Fencing keeps a server from acknowledging writes, and a fence device powers off its machine. In the fixture, n1 is
//! the primary, and only n2 can reach the fence devices.

use super::fixture::{ControlFixture, N1, N2, assert_rejected, control_fixture, report};
use agent_core::ids::NodeId;
use agent_core::view::{Server, WatchdogReport, WatchdogState};
use agent_ports::Consensus;
use proto::control as wire;
use proto::control::control_server::Control;
use tonic::{Code, Request};

/// Builds a request to fence a node. `even_primary` is the confirmation that fencing the primary requires.
fn fence(name: &str, even_primary: bool) -> Request<wire::FenceNodeRequest> {
    Request::new(wire::FenceNodeRequest {
        request: format!("f-{name}-{even_primary}"),
        name: name.to_owned(),
        reason: " memory\nerrors ".to_owned(),
        even_primary,
    })
}

/// Makes `node` report that it has applied the fence and stopped its server.
fn report_stopped(rig: &ControlFixture, node: NodeId) {
    let mut stopped = report(node, Server::Down);
    stopped.applied = rig.consensus.applied_index();
    let mut reports = rig.overview.reports.lock().expect("no panic");
    reports.insert(node, (std::time::Duration::ZERO, stopped));
}

#[tokio::test(start_paused = true)]
async fn fence_fails_until_the_server_is_seen_to_stop() {
    let rig = control_fixture();
    let still_running = rig.service.fence_node(fence("n2", false)).await;
    assert_rejected(still_running, Code::FailedPrecondition, "fence-not-confirmed");
    assert!(rig.consensus.state().fenced.contains_key(&N2));
    report_stopped(&rig, N2);
    rig.service
        .fence_node(fence("n2", false))
        .await
        .expect("confirmed");
    rig.make_report_stale(N2);
    let silent = rig.service.fence_node(fence("n2", false)).await;
    assert_rejected(silent, Code::FailedPrecondition, "fence-not-confirmed");
}

#[tokio::test]
async fn fences_and_unfences_a_standby() {
    let rig = control_fixture();
    report_stopped(&rig, N2);
    let changed = rig.service.fence_node(fence("n2", false)).await.expect("fenced");
    assert!(changed.into_inner().changed);
    assert_eq!(rig.consensus.state().fenced[&N2].reason, "memory errors");
    let cluster = rig.service.get_cluster(Request::new(wire::GetClusterRequest {}));
    let cluster = cluster.await.expect("an answer").into_inner();
    let member_status = cluster
        .members
        .iter()
        .find(|member| member.name == "n2")
        .expect("a member");
    assert_eq!(
        member_status.fenced.as_ref().expect("fenced").reason,
        "memory errors"
    );
    let unfence = |id: &str| {
        Request::new(wire::UnfenceNodeRequest {
            request: id.to_owned(),
            name: "n2".to_owned(),
        })
    };
    let first = rig.service.unfence_node(unfence("u1")).await.expect("unfenced");
    assert!(first.into_inner().changed);
    let again = rig
        .service
        .unfence_node(unfence("u2"))
        .await
        .expect("unfencing twice succeeds");
    assert!(!again.into_inner().changed);
}

#[tokio::test]
async fn fencing_primary_requires_confirmation() {
    let rig = control_fixture();
    // n1 is the primary, so the request fails until it is confirmed.
    let unconfirmed = rig.service.fence_node(fence("n1", false)).await;
    assert_rejected(unconfirmed, Code::FailedPrecondition, "is-the-primary");
    report_stopped(&rig, N1);
    rig.service
        .fence_node(fence("n1", true))
        .await
        .expect("the confirmed request succeeds");
    assert!(rig.consensus.state().fenced.contains_key(&N1));
}

#[tokio::test]
async fn confirm_off_requires_unreachable_primary() {
    let rig = control_fixture();
    let confirm = |name: &str| {
        Request::new(wire::ConfirmOffRequest {
            request: format!("c-{name}"),
            name: name.to_owned(),
        })
    };
    let standby = rig.service.confirm_off(confirm("n2")).await;
    assert_rejected(standby, Code::FailedPrecondition, "not-the-holder");
    let alive = rig.service.confirm_off(confirm("n1")).await;
    assert_rejected(alive, Code::FailedPrecondition, "it-is-on");
    rig.grant(N1, agent_core::cluster::Cause::Failover);
    rig.make_report_stale(N1);
    rig.service
        .confirm_off(confirm("n1"))
        .await
        .expect("the operator's confirmation is accepted");
    let state = rig.consensus.state();
    assert_eq!(
        state.holder_power_off_proof().expect("recorded").by,
        "an operator"
    );
}

/// Builds a request that queries a node's fence device and, with `off`, powers the node off. `even_primary` is the
/// confirmation that powering off the primary requires.
fn test_fence_request(name: &str, off: bool, even_primary: bool) -> Request<wire::TestFenceRequest> {
    Request::new(wire::TestFenceRequest {
        name: name.to_owned(),
        off,
        even_primary,
    })
}

#[tokio::test]
async fn fence_test_queries_peers_and_powers_off() {
    let rig = control_fixture();
    // Without a power-off, the other agents only query the device.
    let status_test = rig
        .service
        .test_fence(test_fence_request("n1", false, false))
        .await;
    let status_test = status_test
        .expect("a status query needs no confirmation")
        .into_inner();
    let agents: Vec<&str> = status_test
        .results
        .iter()
        .map(|result| result.by.as_str())
        .collect();
    assert_eq!(agents, ["n2", "n3"]);
    assert_eq!(status_test.results[0].power, "on");
    assert_eq!(status_test.results[1].error, "no route");
    assert_eq!(status_test.turned_off, None);
    let unconfirmed = rig
        .service
        .test_fence(test_fence_request("n1", true, false))
        .await;
    assert_rejected(unconfirmed, Code::FailedPrecondition, "is-the-primary");
    let power_off = rig.service.test_fence(test_fence_request("n1", true, true)).await;
    let power_off = power_off
        .expect("the confirmed request succeeds")
        .into_inner()
        .turned_off
        .expect("done");
    assert_eq!((power_off.by.as_str(), power_off.power.as_str()), ("n2", "off"));
    // A node must be powered off by another agent.
    let no_peer = rig
        .service
        .test_fence(test_fence_request("n2", true, false))
        .await;
    let no_peer = no_peer.expect("the fence test runs").into_inner();
    assert_eq!(
        no_peer.turned_off, None,
        "n2 is the only one that reaches devices"
    );
}

#[tokio::test]
async fn rejects_timing_incompatible_with_required_watchdog() {
    let rig = control_fixture();
    let with_watchdog = |required| {
        let mut reports = rig.overview.reports.lock().expect("no panic");
        let (_, report) = reports.get_mut(&N2).expect("a report");
        report.watchdog = Some(WatchdogReport {
            required,
            timeout_s: 1,
            state: WatchdogState::Ready,
            detail: "/dev/watchdog".to_owned(),
        });
    };
    let assignments = vec![wire::Assignment {
        key: "timing".to_owned(),
        value: "lan-fast".to_owned(),
        unset: false,
    }];
    let check = || {
        let assignments = assignments.clone();
        rig.service
            .check_settings(Request::new(wire::CheckSettingsRequest { assignments }))
    };
    assert!(
        check().await.expect("checked").into_inner().watchdog.is_empty(),
        "no watchdog is configured"
    );
    with_watchdog(false);
    let checked = check().await.expect("checked").into_inner();
    assert!(
        checked.problems.is_empty(),
        "an optional watchdog must not cause a problem: {:?}",
        checked.problems
    );
    let broken = checked
        .watchdog
        .iter()
        .find(|check| !check.holds)
        .expect("a violated timing constraint");
    assert!(broken.rule.contains("watchdog of n2"), "{broken:?}");
    with_watchdog(true);
    let checked = check().await.expect("checked").into_inner();
    assert!(checked.problems[0].contains("n2"), "{:?}", checked.problems);
    let change = wire::ChangeSettingsRequest {
        request: "s1".to_owned(),
        version: rig.consensus.state().settings.version,
        assignments: assignments.clone(),
    };
    let changed = rig.service.change_settings(Request::new(change)).await;
    assert_rejected(changed, Code::InvalidArgument, "bad-settings");
}
