//! Tests reporting of the feature level and of the members that hold it back.

use super::rig::*;
use agent_core::cluster::FEATURE_LEVEL;
use agent_core::ids::NodeId;
use proto::control as wire;
use proto::control::control_server::Control;
use tonic::Request;

/// Sets the feature level that each member's agent reports.
fn understands(rig: &Rig, levels: &[(NodeId, u64)]) {
    let mut reports = rig.overview.reports.lock().expect("no panic");
    for (node, level) in levels {
        reports.get_mut(node).expect("a report").1.level = *level;
    }
}

async fn shown(rig: &Rig) -> (u64, u64, Vec<(String, String)>) {
    let request = Request::new(wire::GetClusterRequest {});
    let cluster = rig
        .service
        .get_cluster(request)
        .await
        .expect("shown")
        .into_inner();
    let level = cluster.feature_level.expect("always told");
    let held_back = level.held_back_by.into_iter().map(|by| (by.node, by.why));
    (level.level, level.newest, held_back.collect())
}

/// n3 serves the request, and n2 is the Raft leader.
#[tokio::test]
async fn those_who_hold_the_feature_level_back_are_named_with_the_reason() {
    let rig = rig();
    understands(&rig, &[(N1, 0), (N2, FEATURE_LEVEL), (N3, FEATURE_LEVEL)]);
    let (level, newest, held_back) = shown(&rig).await;
    assert_eq!((level, newest), (0, FEATURE_LEVEL));
    let [(n1, upgrade), (w4, silent)] = held_back.as_slice() else {
        panic!("{held_back:?}");
    };
    assert!(n1 == "n1" && upgrade.contains("upgrade it"), "{upgrade}");
    assert!(w4 == "w4" && silent.contains("no report"), "{silent}");

    rig.silence(N1);
    let (_, _, held_back) = shown(&rig).await;
    assert!(held_back[0].1.contains("no report"), "{held_back:?}");

    rig.consensus.change(|state| state.level = FEATURE_LEVEL);
    assert_eq!(shown(&rig).await, (FEATURE_LEVEL, FEATURE_LEVEL, Vec::new()));
}

#[tokio::test]
async fn what_comes_through_an_older_raft_leader_is_not_taken_for_their_word() {
    let rig = rig();
    understands(&rig, &[(N1, 0), (N2, 0), (N3, FEATURE_LEVEL)]);
    let (_, _, held_back) = shown(&rig).await;
    let why: Vec<&str> = held_back.iter().map(|(_, why)| why.as_str()).collect();
    assert!(why[0].contains("unknown while the older agent of n2"), "{why:?}");
    assert!(why[1].contains("upgrade it"), "{why:?}");
}
