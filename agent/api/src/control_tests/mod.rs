//! Tests of the gRPC control service against fakes of the rest of the agent.
//!
//! In the fixture, n1 is the primary (the lease `holder`) in epoch 5, n2 and n3 are synchronous standbys, and w4 is a
//! witness without PostgreSQL. n3 serves the requests, and n2 is the Raft leader.

mod access;
mod feature_level;
mod fence;
mod fixture;
mod freshness;
mod fuzz;
mod site;
mod switchover;

use agent_core::cluster::{Command, Settings};
use agent_core::time::WallTime;
use agent_ports::{Consensus, ProposeError};
use proto::control as wire;
use proto::control::control_server::Control;
use std::time::Duration;
use tokio_stream::StreamExt;
use tonic::{Code, Request};

use fixture::*;

#[tokio::test]
async fn get_cluster_reports_member_states() {
    let fixture = control_fixture();
    fixture.make_report_stale(N2);
    let cluster = fixture
        .service
        .get_cluster(Request::new(wire::GetClusterRequest {}))
        .await
        .expect("get the cluster status")
        .into_inner();
    assert_eq!(
        (cluster.name.as_str(), cluster.epoch, cluster.holder.as_str()),
        ("demo", 5, "n1")
    );
    assert!(cluster.writable);
    assert_eq!(
        (cluster.answered_by.as_str(), cluster.raft_leader.as_str()),
        ("n3", ""),
        "a silent node is not named as the Raft leader"
    );
    let states: Vec<(&str, &str, Option<u64>)> = cluster
        .members
        .iter()
        .map(|member| (member.role.as_str(), member.state.as_str(), member.lag_bytes))
        .collect();
    assert_eq!(
        states,
        [
            ("primary", "running", None),
            ("standby", "silent", None),
            ("standby", "streaming", Some(0)),
            ("witness", "unknown", None)
        ]
    );
}

#[tokio::test]
async fn cluster_is_not_writable_with_stale_primary_report() {
    let fixture = control_fixture();
    fixture.make_report_stale(N1);
    let cluster = fixture
        .service
        .get_cluster(Request::new(wire::GetClusterRequest {}))
        .await
        .expect("get the cluster status")
        .into_inner();
    assert!(!cluster.writable);
}

#[tokio::test]
async fn consensus_errors_map_to_status_codes() {
    let fixture = control_fixture();
    let pause = || {
        Request::new(wire::PauseRequest {
            request: "p1".to_owned(),
            reason: "work".to_owned(),
            until_unix_ms: 0,
        })
    };
    let fail = |error| *fixture.consensus.failure.lock().expect("no panic") = Some(error);
    fail(ProposeError::NoLeader {
        waited: Duration::from_secs(1),
        detail: "test".to_owned(),
    });
    assert_rejected(
        fixture.service.pause(pause()).await,
        Code::Unavailable,
        "no-raft-leader",
    );
    fail(ProposeError::Unknown {
        detail: "test".to_owned(),
    });
    assert_rejected(
        fixture.service.pause(pause()).await,
        Code::Unknown,
        "outcome-unknown",
    );
}

#[tokio::test]
async fn pause_resume_and_maintenance_report_changes() {
    let fixture = control_fixture();
    let resume = |id: &str| {
        Request::new(wire::ResumeRequest {
            request: id.to_owned(),
        })
    };
    let pause = wire::PauseRequest {
        request: "p1".to_owned(),
        reason: "work".to_owned(),
        until_unix_ms: 0,
    };
    assert!(
        fixture
            .service
            .pause(Request::new(pause))
            .await
            .expect("paused")
            .into_inner()
            .changed
    );
    assert_eq!(
        fixture
            .consensus
            .state()
            .pause
            .as_ref()
            .map(|pause| pause.reason.clone()),
        Some("work".to_owned())
    );
    assert!(
        fixture
            .service
            .resume(resume("r1"))
            .await
            .expect("resumed")
            .into_inner()
            .changed
    );
    assert!(
        !fixture
            .service
            .resume(resume("r2"))
            .await
            .expect("resumed")
            .into_inner()
            .changed
    );
    let maintenance = |name: &str| {
        Request::new(wire::MaintenanceRequest {
            request: format!("m-{name}"),
            name: name.to_owned(),
            on: true,
            until_unix_ms: 0,
        })
    };
    assert!(
        fixture
            .service
            .maintenance(maintenance("n2"))
            .await
            .expect("done")
            .into_inner()
            .changed
    );
    assert_rejected(
        fixture.service.maintenance(maintenance("n22")).await,
        Code::FailedPrecondition,
        "not-a-member",
    );
}

#[tokio::test]
async fn rejects_invalid_request_ids() {
    let fixture = control_fixture();
    for id in ["", "two words", &"x".repeat(65)] {
        assert_rejected(
            fixture.switchover(id, "n2").await,
            Code::InvalidArgument,
            "bad-request-id",
        );
    }
}

#[tokio::test]
async fn settings_changes_are_versioned_and_atomic() {
    let fixture = control_fixture();
    let change = |id: &str, version, assignments| {
        Request::new(wire::ChangeSettingsRequest {
            request: id.to_owned(),
            version,
            assignments,
        })
    };
    let wan = || vec![assignment("timing", "wan"), assignment("sync_mode", "strict")];
    let changed = fixture
        .service
        .change_settings(change("c1", 0, wan()))
        .await
        .expect("changed")
        .into_inner();
    assert_eq!(changed.version, 1);
    assert_eq!(fixture.consensus.state().settings.timing.lease_ms, 8_000);
    // A retry with the same request ID succeeds, but a new request based on the outdated version is rejected.
    let again = fixture
        .service
        .change_settings(change("c1", 0, wan()))
        .await
        .expect("the retry succeeds")
        .into_inner();
    assert_eq!(again.version, 1);
    assert_rejected(
        fixture.service.change_settings(change("c2", 0, wan())).await,
        Code::Aborted,
        "settings-changed",
    );
    // One invalid assignment rejects the whole change.
    let partly_invalid = vec![
        assignment("sync_mode", "async"),
        assignment("timing.promise_ms", "100"),
    ];
    assert_rejected(
        fixture
            .service
            .change_settings(change("c3", 1, partly_invalid))
            .await,
        Code::InvalidArgument,
        "bad-settings",
    );
    assert_eq!(
        fixture.consensus.state().settings.sync_mode,
        agent_core::cluster::SyncMode::Strict
    );
    assert_rejected(
        fixture.service.change_settings(change("c4", 1, Vec::new())).await,
        Code::InvalidArgument,
        "nothing-to-change",
    );
}

#[tokio::test]
async fn check_settings_reports_all_problems_without_applying() {
    let fixture = control_fixture();
    let check = |assignments| Request::new(wire::CheckSettingsRequest { assignments });
    let reply = fixture.service.check_settings(check(vec![
        assignment("sync_standby", "2"),
        assignment("timing", "fast"),
    ]));
    let reply = reply.await.expect("checked").into_inner();
    assert_eq!(reply.problems.len(), 2);
    assert!(
        reply.problems[0].contains("did you mean sync_standbys?"),
        "{:?}",
        reply.problems
    );
    let reply = fixture
        .service
        .check_settings(check(vec![assignment("timing.promise_ms", "2000")]));
    let reply = reply.await.expect("checked").into_inner();
    assert!(reply.timing.iter().any(|check| !check.holds) && !reply.problems.is_empty());
    assert_eq!(fixture.consensus.state().settings, Settings::default());
}

#[tokio::test]
async fn validates_member_addition_and_removal() {
    let fixture = control_fixture();
    let add = |name: &str, peer: &str| {
        Request::new(wire::AddMemberRequest {
            request: format!("add-{name}"),
            name: name.to_owned(),
            peer: peer.to_owned(),
            ..wire::AddMemberRequest::default()
        })
    };
    assert_eq!(
        fixture
            .service
            .add_member(add("n5", "n5:7432"))
            .await
            .expect("added")
            .into_inner()
            .id,
        5
    );
    assert_eq!(
        fixture
            .service
            .add_member(add("n5", "n5:7432"))
            .await
            .expect("the retry succeeds")
            .into_inner()
            .id,
        5
    );
    assert_rejected(
        fixture.service.add_member(add("N6", "n6:7432")).await,
        Code::InvalidArgument,
        "bad-name",
    );
    assert_rejected(
        fixture.service.add_member(add("n6", "n6")).await,
        Code::InvalidArgument,
        "bad-peer",
    );
    assert_rejected(
        fixture.service.add_member(add("n6", "n2:7432")).await,
        Code::FailedPrecondition,
        "peer-taken",
    );
    assert_rejected(
        fixture.service.add_member(add("n2", "n9:7432")).await,
        Code::FailedPrecondition,
        "name-taken",
    );
    // Neither the primary nor a synchronous standby can be removed.
    let remove = |name: &str| {
        Request::new(wire::RemoveMemberRequest {
            request: format!("remove-{name}"),
            name: name.to_owned(),
        })
    };
    assert_rejected(
        fixture.service.remove_member(remove("n1")).await,
        Code::FailedPrecondition,
        "holder-stays",
    );
    assert_rejected(
        fixture.service.remove_member(remove("n2")).await,
        Code::FailedPrecondition,
        "in-synchronous-set",
    );
    fixture
        .service
        .remove_member(remove("n5"))
        .await
        .expect("removed");
    fixture
        .service
        .remove_member(remove("n5"))
        .await
        .expect("the retry succeeds");
    assert_rejected(
        fixture.service.remove_member(remove("n7")).await,
        Code::FailedPrecondition,
        "not-a-member",
    );
}

#[tokio::test]
async fn events_stream_from_offset_and_follow() {
    let fixture = control_fixture();
    let note = |text: &str| {
        let command = Command::Note {
            kind: "note".to_owned(),
            text: text.to_owned(),
            at: WallTime(7),
        };
        fixture.consensus.apply(&command).expect("applied");
    };
    note("zero");
    note("one");
    let events = |from, follow| {
        fixture
            .service
            .events(Request::new(wire::EventsRequest { from, follow }))
    };
    let reply: Vec<_> = events(1, false)
        .await
        .expect("open the event stream")
        .into_inner()
        .collect()
        .await;
    assert_eq!(reply.len(), 1);
    let mut stream = events(2, true).await.expect("open the event stream").into_inner();
    note("two");
    let reply = tokio::time::timeout(Duration::from_secs(20), stream.next()).await;
    let reply = reply.expect("in time").expect("an event").expect("no error");
    assert_eq!((reply.number, reply.text.as_str()), (2, "two"));
}

#[tokio::test]
async fn explain_includes_cluster_and_node_checks() {
    let fixture = control_fixture();
    let reply = fixture
        .service
        .explain(Request::new(wire::ExplainRequest {}))
        .await
        .expect("explain succeeds")
        .into_inner();
    assert_eq!(reply.cluster[0].id, "lease-over");
    let local_node = reply
        .nodes
        .iter()
        .find(|node| node.node == "n3")
        .expect("the reply includes the local node");
    assert_eq!(local_node.gates[0].id, "standby-streams");
}
