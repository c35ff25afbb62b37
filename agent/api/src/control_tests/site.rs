//! Tests the checks before the promotion of a standby cluster.

use super::fixture::*;
use agent_core::cluster::{SitePhase, StandbyClusterState};
use agent_core::time::WallTime;
use agent_core::view::Server;
use pg_formats::SystemId;
use proto::control as wire;
use proto::control::control_server::Control;
use tonic::{Code, Request, Status};

/// Requests the promotion of a cluster whose source cannot be reached, and whose WAL receiver is not streaming. Returns
/// the refusal, if any.
async fn promote_with_receiver(connected: bool) -> Result<(), Status> {
    let fixture = control_fixture();
    fixture.consensus.change(|state| {
        state.following = Some(StandbyClusterState {
            site: agent_ports::source_conninfo::parse("host=source user=site password=first", "")
                .expect("a site"),
            phase: SitePhase::Following,
            since: WallTime(0),
        });
        state.creator = Some(N2);
        state.system_id = Some(SystemId(1));
    });
    let mut report = standby(N2, u64::MAX);
    let Some(Server::Standby(view)) = report.pg.as_mut().map(|pg| &mut pg.server) else {
        panic!("a standby");
    };
    let receiver = view.receiver.as_mut().expect("a receiver");
    (receiver.streaming, receiver.connected) = (false, connected);
    fixture
        .overview
        .reports
        .lock()
        .expect("no panic")
        .get_mut(&N2)
        .expect("a report")
        .1 = report;

    let request = wire::DirectSiteRequest {
        request: "promotion".to_owned(),
        ..Default::default()
    };
    fixture.service.direct_site(Request::new(request)).await.map(drop)
}

#[tokio::test]
async fn a_connected_receiver_blocks_the_promotion_although_new_connections_fail() {
    assert_rejected(
        promote_with_receiver(true).await,
        Code::FailedPrecondition,
        "other-site-serves",
    );
}

#[tokio::test]
async fn a_receiver_that_has_outlasted_its_connection_does_not() {
    promote_with_receiver(false).await.expect("a promotion");
}
