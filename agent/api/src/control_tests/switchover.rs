//! Tests switchover and manual failover requests.
//!
//! In the fixture, n1 is the primary in epoch 5, n3 has all of its WAL, n2 is 256 bytes behind, and w4 is a witness.
//! The tests play the part of the cluster: `grant` names the primary of a new epoch, and `open_gate` records that it
//! accepts writes. The progress phase `ordered` means that a failover was requested, and `granted` that the new primary
//! was named.

use crate::switchover_progress::{Kind, WatchedRequest, stage};
use agent_core::cluster::{Cause, ClusterState, Command};
use agent_core::ids::{Epoch, RequestId};
use agent_core::time::WallTime;
use agent_core::view::{NodeReport, Server};
use proto::control as wire;
use proto::control::control_server::Control;
use std::time::Duration;
use tokio_stream::StreamExt;
use tonic::{Code, Request};

use super::fixture::*;

#[tokio::test]
async fn switchover_picks_most_advanced_standby_and_streams_progress() {
    let fixture = control_fixture();
    // An empty target lets the service choose one.
    let mut stream = fixture.switchover("s1", "").await.expect("started");
    let progress = next(&mut stream).await;
    assert_eq!(progress.phase, "preparing");
    assert!(progress.message.contains("n3"), "{}", progress.message);
    let request = RequestId("s1".to_owned());
    fixture
        .consensus
        .apply(&Command::StopForSwitchover {
            request,
            at: WallTime(2),
        })
        .expect("applied");
    assert_eq!(next(&mut stream).await.phase, "stopping");
    fixture.grant(N3, Cause::Switchover);
    assert_eq!(next(&mut stream).await.phase, "granted");
    fixture.open_gate();
    let progress = next(&mut stream).await;
    let outcome = progress.outcome.expect("the last message has an outcome");
    assert!(outcome.succeeded);
    assert_eq!(
        (outcome.from.as_str(), outcome.to.as_str(), outcome.epoch),
        ("n1", "n3", 6)
    );
    assert!(stream.next().await.is_none());
}

#[tokio::test]
async fn aborted_switchover_reports_reason() {
    let fixture = control_fixture();
    let mut stream = fixture.switchover("s1", "n2").await.expect("started");
    assert_eq!(next(&mut stream).await.phase, "preparing");
    let request = RequestId("s1".to_owned());
    fixture
        .consensus
        .apply(&Command::EndSwitchover {
            request,
            why: "n2 lags".to_owned(),
            at: WallTime(2),
        })
        .expect("applied");
    let progress = next(&mut stream).await;
    assert_eq!(
        (progress.phase.as_str(), progress.message.as_str()),
        ("failed", "n2 lags")
    );
    assert!(
        !progress
            .outcome
            .expect("the last message has an outcome")
            .succeeded
    );
}

#[tokio::test]
async fn repeated_switchover_request_is_deduplicated() {
    let fixture = control_fixture();
    let _first = fixture.switchover("s1", "n2").await.expect("started");
    // n2 is no longer eligible, but the repeated request must not be validated again.
    fixture.make_report_stale(N2);
    let mut second = fixture.switchover("s1", "n2").await.expect("joined");
    assert_eq!(next(&mut second).await.phase, "preparing");
    assert_eq!(fixture.consensus.proposals(), 1);
    fixture.grant(N2, Cause::Switchover);
    fixture.open_gate();
    let mut third = fixture
        .switchover("s1", "n2")
        .await
        .expect("the retry succeeds after the switchover");
    assert!(
        next(&mut third)
            .await
            .outcome
            .expect("the last message has an outcome")
            .succeeded
    );
}

fn set_report(fixture: &ControlFixture, report: NodeReport) {
    let mut reports = fixture.overview.reports.lock().expect("no panic");
    reports.insert(report.node, (Duration::ZERO, report));
}

#[tokio::test(start_paused = true)]
async fn a_switchover_waits_for_a_restarting_target_unless_the_primary_changes() {
    for primary_changes in [false, true] {
        let fixture = control_fixture();
        set_report(&fixture, report(N2, Server::STARTUP));
        let (started, ()) = tokio::join!(fixture.switchover("s1", "n2"), async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            set_report(&fixture, standby(N2, 1000));
            if primary_changes {
                fixture.grant(N3, Cause::Failover);
            }
        });
        assert_eq!(started.is_ok(), !primary_changes);
    }
}

#[tokio::test(start_paused = true)]
async fn rejects_ineligible_switchover_targets() {
    let fixture = control_fixture();
    for (to, id) in [
        ("n9", "not-a-member"),
        ("w4", "witness"),
        ("n1", "already-primary"),
    ] {
        assert_rejected(fixture.switchover("s1", to).await, Code::FailedPrecondition, id);
    }
    fixture.make_report_stale(N2);
    assert_rejected(
        fixture.switchover("s1", "n2").await,
        Code::FailedPrecondition,
        "target-is-gone",
    );
    fixture.make_report_stale(N3);
    assert_rejected(
        fixture.switchover("s1", "").await,
        Code::FailedPrecondition,
        "no-target",
    );
    assert_eq!(fixture.consensus.proposals(), 0);
}

#[tokio::test]
async fn rejects_concurrent_switchover() {
    let fixture = control_fixture();
    let _first = fixture.switchover("s1", "n2").await.expect("started");
    assert_rejected(
        fixture.switchover("s2", "n3").await,
        Code::FailedPrecondition,
        "switchover-running",
    );
}

#[tokio::test]
async fn lossy_failover_requires_accepting_data_loss() {
    let fixture = control_fixture();
    fixture.make_report_stale(N1);
    fixture.make_report_stale(N3);
    // Only n2 still reports, and it lacks WAL that the other two nodes have.
    let preview = wire::PreviewFailoverRequest { to: "n2".to_owned() };
    let risk = fixture
        .service
        .preview_failover(Request::new(preview))
        .await
        .expect("a preview")
        .into_inner();
    assert_eq!(
        (risk.bytes_at_risk, risk.span_at_risk_ms),
        (Some(0x100), Some(60_000))
    );
    assert!(!risk.acknowledged_is_safe && risk.target_ready);
    // The last argument is `accept_data_loss`.
    let status = fixture.failover("n2", false).await.expect_err("refused");
    assert!(status.message().contains("256 B"), "{}", status.message());
    assert_rejected(
        fixture.failover("n2", false).await,
        Code::FailedPrecondition,
        "data-loss-not-accepted",
    );
    let mut stream = fixture.failover("n2", true).await.expect("request the failover");
    assert_eq!(next(&mut stream).await.phase, "ordered");
    fixture.grant(N2, Cause::ManualFailover);
    assert_eq!(next(&mut stream).await.phase, "granted");
    fixture.open_gate();
    assert!(
        next(&mut stream)
            .await
            .outcome
            .expect("the last message has an outcome")
            .succeeded
    );
}

#[tokio::test]
async fn lossless_failover_needs_no_confirmation() {
    let fixture = control_fixture();
    fixture.make_report_stale(N1);
    assert_rejected(
        fixture.failover("n1", true).await,
        Code::FailedPrecondition,
        "already-primary",
    );
    let mut stream = fixture.failover("n3", false).await.expect("request the failover");
    assert_eq!(next(&mut stream).await.phase, "ordered");
}

#[tokio::test]
async fn dropped_failover_request_reports_failure() {
    let fixture = control_fixture();
    let mut stream = fixture.failover("n3", true).await.expect("request the failover");
    assert_eq!(next(&mut stream).await.phase, "ordered");
    let request = RequestId("f1".to_owned());
    fixture
        .consensus
        .apply(&Command::DropFailoverRequest {
            request,
            why: "n3 went away".to_owned(),
            at: WallTime(3),
        })
        .expect("applied");
    let progress = next(&mut stream).await;
    assert_eq!(
        (progress.phase.as_str(), progress.message.as_str()),
        ("failed", "n3 went away")
    );
}

#[test]
fn waits_for_request_not_yet_applied() {
    let state = ClusterState::default();
    for kind in [Kind::Switchover, Kind::Failover] {
        let request = RequestId("x".to_owned());
        let watched = WatchedRequest {
            request,
            kind,
            from: None,
            to: N2,
            epoch: Epoch(0),
        };
        assert_eq!(stage(&state, &watched), None);
    }
}
