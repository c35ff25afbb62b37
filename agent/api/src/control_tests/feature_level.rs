//! Tests reporting of the feature level and of the members that hold it back.

use super::fixture::*;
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

/// n3 serves the request, and n2 is the Raft leader.
#[tokio::test]
async fn reports_members_holding_back_feature_level() {
    let rig = control_fixture();
    set_reported_levels(&rig, &[(N1, 0), (N2, FEATURE_LEVEL), (N3, FEATURE_LEVEL)]);
    let (level, newest, held_back) = feature_level_status(&rig).await;
    assert_eq!((level, newest), (0, FEATURE_LEVEL));
    let [(n1, upgrade), (w4, silent)] = held_back.as_slice() else {
        panic!("{held_back:?}");
    };
    assert!(n1 == "n1" && upgrade.contains("upgrade it"), "{upgrade}");
    assert!(w4 == "w4" && silent.contains("no report"), "{silent}");

    rig.make_report_stale(N1);
    let (_, _, held_back) = feature_level_status(&rig).await;
    assert!(held_back[0].1.contains("no report"), "{held_back:?}");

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
    let why: Vec<&str> = held_back.iter().map(|(_, why)| why.as_str()).collect();
    assert!(why[0].contains("unknown while the older agent of n2"), "{why:?}");
    assert!(why[1].contains("upgrade it"), "{why:?}");
}
