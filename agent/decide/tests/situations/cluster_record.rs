//! The comparison of shared keys, the recorded repositories, and the import of a lost cluster's state.

use crate::fixtures::{N1, N2, N3, bootstrapped, member, request, serving};
use agent_core::cluster::{
    Applied, ClusterState, Command, InitialState, KnownRepository, MemberKind, SyncMode,
};
use agent_core::ids::NodeId;
use agent_core::shared_config::{ConfigDigests, SharedBy, differences};
use agent_core::time::WallTime;

/// Returns the pairs of nodes that differ if n1 (the primary), n2 and n3 have these digests. 0 means "not set".
fn differing(
    state: &ClusterState,
    by: SharedBy,
    digests: [u32; 3],
    overriding: &[NodeId],
) -> Vec<(NodeId, NodeId)> {
    let configs = [N1, N2, N3].into_iter().zip(digests).map(|(node, digest)| {
        let config = ConfigDigests {
            digests: (digest > 0)
                .then(|| ("a.b.c".to_owned(), (by, digest)))
                .into_iter()
                .collect(),
            overrides: Vec::from_iter(overriding.contains(&node).then(|| "a.b".to_owned())),
        };
        (node, config)
    });
    let configs: Vec<_> = configs.collect();
    differences(state, &configs.iter().map(|(node, it)| (*node, it)).collect())
        .into_keys()
        .collect()
}

#[test]
fn a_node_is_compared_with_the_first_one_that_shares_the_key() {
    let mut state = serving(SyncMode::Quorum);
    state.level = agent_core::cluster::FEATURE_LEVEL;
    assert_eq!(
        differing(&state, SharedBy::Candidates, [1, 1, 0], &[]),
        [(N3, N1)]
    );
    assert_eq!(
        differing(&state, SharedBy::Candidates, [0, 1, 0], &[]),
        [(N2, N1)]
    );
    assert_eq!(
        differing(&state, SharedBy::Candidates, [1, 2, 3], &[N1]),
        [(N3, N2)]
    );

    for (node, site) in [(N1, "a"), (N2, "b"), (N3, "b")] {
        state
            .tags
            .insert(node, [("site".to_owned(), site.to_owned())].into());
    }
    assert_eq!(differing(&state, SharedBy::SiteCandidates, [1, 2, 2], &[]), []);
    assert_eq!(
        differing(&state, SharedBy::SiteCandidates, [1, 2, 1], &[]),
        [(N3, N2)]
    );

    state
        .tags
        .insert(N2, [("nofailover".to_owned(), "true".to_owned())].into());
    state.members.insert(N3, member("n3", MemberKind::Witness));
    assert_eq!(differing(&state, SharedBy::Candidates, [1, 0, 0], &[]), []);
    assert_eq!(differing(&state, SharedBy::DataNodes, [1, 0, 0], &[]), [(N2, N1)]);
    assert_eq!(
        differing(&state, SharedBy::AllNodes, [1, 0, 0], &[]),
        [(N2, N1), (N3, N1)]
    );
}

#[test]
fn a_delayed_command_does_not_replace_the_recorded_repository() {
    let mut state = serving(SyncMode::Quorum);
    for (id, previous_id, recorded) in [("a", None, "a"), ("b", None, "a"), ("b", Some("a"), "b")] {
        let command = Command::RecordRepository {
            name: "main".to_owned(),
            repository: KnownRepository {
                stored_secret: None,
                id: id.to_owned(),
                encrypted: true,
                latest_record: None,
            },
            previous_id: previous_id.map(str::to_owned),
        };
        state.apply(&command).unwrap();
        assert_eq!(state.repositories["main"].id, recorded);
    }
}

#[test]
fn only_a_new_cluster_imports_state_and_tags_wait_for_their_node() {
    let (mut lost, at) = (serving(SyncMode::Strict), WallTime(1));
    lost.tags
        .insert(N2, [("nofailover".to_owned(), "true".to_owned())].into());
    lost.credentials.revoked.insert("former".to_owned(), at);
    let initial = InitialState {
        state: lost.record(Default::default(), None).state,
        ..InitialState::default()
    };
    let import = Command::Import {
        initial: initial.clone().into(),
        at,
    };
    assert_eq!(serving(SyncMode::Quorum).apply(&import), Ok(Applied::Unchanged));

    let mut new = bootstrapped(SyncMode::Quorum);
    assert!(new.apply(&import).is_err(), "the other members may be too old");
    new.members.retain(|node, _| *node == N1);
    new.apply(&import).unwrap();
    assert_eq!(new.record(Default::default(), None).state, initial.state);
    let add = Command::AddMember {
        request: request("add"),
        member: member("n2", MemberKind::Data),
        at,
    };
    new.apply(&add).unwrap();
    assert!(!new.is_auto_promotable(new.member_named("n2").unwrap().0));
}

#[test]
fn the_schedules_of_init_yield_to_those_of_the_node_file() {
    let mut new = bootstrapped(SyncMode::Quorum);
    new.members.retain(|node, _| *node == N1);
    new.settings.backup_schedule = "0 0 1 * *".to_owned();
    let mut initial = InitialState {
        is_new: true,
        ..InitialState::default()
    };
    for key in ["backup_schedule", "verify_schedule"] {
        initial
            .state
            .settings
            .insert(key.to_owned(), "0 2 * * *".to_owned());
    }
    let (initial, at) = (initial.into(), WallTime(1));
    new.apply(&Command::Import { initial, at }).unwrap();
    assert_eq!(new.settings.backup_schedule, "0 0 1 * *");
    assert_eq!(new.settings.verify_schedule, "0 2 * * *");
}
