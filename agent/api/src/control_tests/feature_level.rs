//! Tests reporting of the feature level (the protocol version that all agents understand) and of the members that keep
//! it from rising.

use super::fixture::*;
use crate::feature_level::Blocker;
use agent_core::cluster::FEATURE_LEVEL;
use agent_core::ids::NodeId;
use proto::control as wire;
use proto::control::control_server::Control;
use tonic::Request;

/// Sets the feature level that each member's agent reports.
fn set_reported_levels(rig: &ControlFixture, levels: &[(NodeId, u64)]) {
    let mut reports = rig.overview.reports.lock().expect("no panic");
    for (node, level) in levels {
        reports.get_mut(node).expect("a report").1.level = *level;
    }
}

/// Returns the cluster's level, the newest level that this agent supports, and each blocking member with its reason.
async fn feature_level_status(rig: &ControlFixture) -> (u64, u64, Vec<(String, String)>) {
    let request = Request::new(wire::GetClusterRequest {});
    let cluster = rig
        .service
        .get_cluster(request)
        .await
        .expect("get the cluster status")
        .into_inner();
    let level = cluster
        .feature_level
        .expect("the status includes the feature level");
    let held_back = level.held_back_by.into_iter().map(|by| (by.node, by.why));
    (level.level, level.newest, held_back.collect())
}

/// Returns the entry that the status has for a member with this blocker.
fn blocked(node: &str, blocker: Blocker) -> (String, String) {
    (node.to_owned(), blocker.to_string())
}

/// n3 serves the request, and n2 is the Raft leader.
#[tokio::test]
async fn reports_members_holding_back_feature_level() {
    let rig = control_fixture();
    set_reported_levels(&rig, &[(N1, 0), (N2, FEATURE_LEVEL), (N3, FEATURE_LEVEL)]);
    let (level, newest, held_back) = feature_level_status(&rig).await;
    assert_eq!((level, newest), (0, FEATURE_LEVEL));
    assert_eq!(
        held_back,
        [
            blocked("n1", Blocker::OutdatedAgent(0)),
            blocked("w4", Blocker::NoReport)
        ]
    );

    rig.make_report_stale(N1);
    let (_, _, held_back) = feature_level_status(&rig).await;
    assert_eq!(held_back[0], blocked("n1", Blocker::NoReport));

    rig.consensus.change(|state| state.level = FEATURE_LEVEL);
    assert_eq!(
        feature_level_status(&rig).await,
        (FEATURE_LEVEL, FEATURE_LEVEL, Vec::new())
    );
}

#[tokio::test]
async fn ignores_levels_relayed_by_older_leader() {
    let rig = control_fixture();
    set_reported_levels(&rig, &[(N1, 0), (N2, 0), (N3, FEATURE_LEVEL)]);
    let (_, _, held_back) = feature_level_status(&rig).await;
    assert_eq!(
        held_back[..2],
        [
            blocked("n1", Blocker::OutdatedLeader("n2".to_owned())),
            blocked("n2", Blocker::OutdatedAgent(0))
        ]
    );
}
