//! Tests that the Raft files written by released agents (`agent/tests/released`) can be read completely and are written
//! back unchanged.

use super::content::LogContent;
use super::frame::{self, FrameRead, HEADER_LEN};
use super::{LOG_FILE, SNAPSHOT_FILE, snapshot_file};
use crate::types::Payload;
use crate::wire;
use agent_core::cluster::ClusterState;
use prost::Message;
use proto::peer::{Batch, entry, record};
use serde_json::Value;
use std::path::Path;

/// The fixture directories of the releases built from commits 0b0d566, 869b924, 48344fd7, c126b319 and a3a83a81.
const RELEASES: [&str; 5] = [
    "../tests/released",
    "../tests/released/869b924",
    "../tests/released/48344fd7",
    "../tests/released/c126b319",
    "../tests/released/a3a83a81",
];

fn fixture(release: &str, name: &str) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(release).join(name);
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn json(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).expect("JSON")
}

/// Returns the raw commands in a log file.
fn commands(log: &[u8]) -> Vec<Vec<u8>> {
    let (mut found, mut offset) = (Vec::new(), HEADER_LEN);
    while let FrameRead::Frame { contents, next } = frame::read_frame(log, offset) {
        for record in Batch::decode(contents).expect("a batch").records {
            if let Some(record::Record::Entry(entry)) = record.record
                && let Some(entry::Payload::Command(command)) = entry.payload
            {
                found.push(command);
            }
        }
        offset = next;
    }
    found
}

#[test]
fn released_logs_round_trip() {
    RELEASES.into_iter().for_each(check_log);
}

/// Re-encodes each command of a release's log, then replays the log and compares the result with the status that the
/// release reported.
fn check_log(release: &str) {
    let log = fixture(release, &format!("state/{LOG_FILE}"));
    let commands = commands(&log);
    assert!(commands.len() > 10, "only {}", commands.len());
    for command in &commands {
        let read = wire::decode_command(command).expect("the released command can be decoded");
        assert_eq!(json(&wire::to_json(&read)), json(command));
    }
    let (content, valid_len) = LogContent::read(&log, LOG_FILE).expect("the released log is intact");
    assert_eq!((valid_len, content.purged), (log.len(), None));

    let mut state = ClusterState::default();
    for (index, entry) in content.entries {
        match entry.payload {
            Payload::Blank => {}
            Payload::Normal(proposal) => drop(state.apply(&proposal.0)),
            Payload::Membership(membership) => {
                let sets = membership.get_joint_config().iter();
                let sets: Vec<_> = sets
                    .map(|set| set.iter().copied().map(agent_core::ids::NodeId).collect())
                    .collect();
                state.apply_voters(index, &sets);
            }
        }
    }
    // An `epoch` is the numbered tenure of a primary, the `holder` is the primary, and `history` has one record per
    // epoch.
    let expected = json(&fixture(release, "status.json"));
    assert_eq!(expected["epoch"], state.epoch.0);
    assert_eq!(expected["timeline"], state.timeline.0);
    assert_eq!(
        expected["holder"],
        state
            .holder
            .map(|node| state.name_of(node))
            .expect("the cluster has a lease holder")
    );
    assert_eq!(expected["cluster_id"], state.cluster_id);
    assert_eq!(
        expected["history"].as_array().map(Vec::len),
        Some(state.history.len())
    );
    for (expected, record) in expected["history"]
        .as_array()
        .into_iter()
        .flatten()
        .zip(&state.history)
    {
        // `proof` lists the checks that allowed a promotion, as `id: text`. Only the IDs are compared, because the text
        // comes from the agent that applies the log.
        let ids = |proof: &[String]| -> Vec<String> {
            proof
                .iter()
                .map(|check| check.split_once(':').expect("an id").0.to_owned())
                .collect()
        };
        let released: Vec<String> =
            serde_json::from_value(expected["proof"].clone()).expect("a list of checks");
        assert_eq!(ids(&released), ids(&record.proof));
    }
}

#[test]
fn released_snapshots_round_trip() {
    RELEASES.into_iter().for_each(check_snapshot);
}

fn check_snapshot(release: &str) {
    let snapshot = snapshot_file::read(&fixture(release, SNAPSHOT_FILE), SNAPSHOT_FILE)
        .expect("the released snapshot is intact");
    let state = wire::decode_state(&snapshot.snapshot).expect("the released state can be decoded");
    assert!(state.epoch.0 > 1 && state.members.len() == 3);
    assert_eq!(json(&wire::to_json(&state)), json(&snapshot.snapshot));
}
