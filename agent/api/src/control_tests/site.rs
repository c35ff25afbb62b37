//! Tests the checks before the promotion of a standby cluster.

use super::fixture::*;
use agent_core::cluster::{SitePhase, StandbyClusterState};
use agent_core::time::WallTime;
use agent_core::view::Server;
use pg_formats::SystemId;
use proto::control as wire;
use proto::control::control_server::Control;
use tonic::{Code, Request};

#[tokio::test]
async fn a_connected_receiver_blocks_the_promotion_although_new_connections_fail() {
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
    // Its stream is of no use, for example because it has replayed past a fork.
    let mut report = standby(N2, u64::MAX);
    let Some(Server::Standby(view)) = report.pg.as_mut().map(|pg| &mut pg.server) else {
        panic!("a standby");
    };
    view.receiver.as_mut().expect("a receiver").streaming = false;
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
    let reply = fixture.service.direct_site(Request::new(request)).await;
    assert_rejected(reply, Code::FailedPrecondition, "other-site-serves");
}
