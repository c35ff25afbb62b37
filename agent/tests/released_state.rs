//! Tests that an agent can read the state directory of each earlier release. Releases are named by their commit hash.
//! `released/README.md` describes the fixtures.

use agent::incarnation;
use agent::lease::PledgeFile;
use agent_consensus::{ConsensusStartup, RaftTiming, StartConfig};
use agent_core::cluster::{Member, MemberKind, Settings};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

#[test]
fn loads_state_directory_of_0b0d566() {
    assert_state_loads("tests/released/state");
}

#[test]
fn loads_state_directory_of_869b924() {
    assert_state_loads("tests/released/869b924/state");
}

#[test]
fn the_state_directory_of_48344fd7_is_taken_over() {
    assert_state_loads("tests/released/48344fd7/state");
}

#[test]
fn loads_state_directory_of_c126b319() {
    assert_state_loads("tests/released/c126b319/state");
}

#[test]
fn loads_state_directory_of_a3a83a81() {
    assert_state_loads("tests/released/a3a83a81/state");
}

#[test]
fn the_node_configuration_of_48344fd7_keeps_its_keys_and_values() {
    assert_configuration_is_kept(include_str!("released/48344fd7/node.toml"));
}

#[test]
fn the_node_configuration_of_c126b319_keeps_its_keys_and_values() {
    assert_configuration_is_kept(include_str!("released/c126b319/node.toml"));
}

#[test]
fn the_node_configuration_of_a3a83a81_keeps_its_keys_and_values() {
    assert_configuration_is_kept(include_str!("released/a3a83a81/node.toml"));
}

fn assert_configuration_is_kept(released: &str) {
    let loaded = agent_config::parse("node.toml", released, std::iter::empty()).expect("valid");
    let dump = loaded.dump();
    let is_kept = |line: &str| dump.lines().any(|it| it.split("  # from ").next() == Some(line));
    let lost: Vec<&str> = released.lines().filter(|line| !is_kept(line)).collect();
    assert!(lost.is_empty(), "{lost:?} are not in {dump}");
}

fn assert_state_loads(fixture: &str) {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join(fixture);
    let dir = tempfile::tempdir().expect("create a temporary directory");
    for file in fs::read_dir(released).expect("the fixture") {
        let file = file.expect("an entry");
        fs::copy(file.path(), dir.path().join(file.file_name())).expect("copied");
    }
    let identity = fs::read_to_string(dir.path().join("identity.json")).expect("text");
    let identity = identity
        .lines()
        .nth(1)
        .expect("the content follows the checksum line");
    let identity: serde_json::Value = serde_json::from_str(identity).expect("JSON");
    let config = StartConfig {
        has_data: false,
        answers_udp_probes: false,
        state_dir: dir.path().to_owned(),
        cluster_name: "released".to_owned(),
        member: Member {
            name: identity["name"].as_str().expect("a name").to_owned(),
            kind: MemberKind::Data,
            peer: String::new(),
            http: String::new(),
            postgres: String::new(),
            tags: BTreeMap::new(),
            nofailover: false,
        },
        members: Vec::new(),
        settings: Settings::default(),
        refuses_clients: false,
        awaits_data: false,
        join_only: false,
        follows: None,
        timing: Some(RaftTiming::LAN),
        start_id: 1,
        connector: Default::default(),
    };
    ConsensusStartup::open(config)
        .map(drop)
        .expect("identity and log are read");
    // The pledge file holds the node's durable commitments as a voter on the primary's lease.
    let pledge = PledgeFile::new(dir.path()).load().expect("read");
    assert!(!pledge.promise_limit.is_zero(), "{pledge:?}");
    assert!(incarnation::next(dir.path()).expect("increment the agent's start counter") > 1);
}
