//! Converts between openraft's types and the protobuf messages that are sent and stored.
//!
//! Input is never trusted. A missing or invalid field yields a [`WireError`], never a panic or a default value that
//! could be mistaken for a vote.

use super::types::{
    Entry, LeaderId, LogId, Membership, Payload, Proposal, RaftNode, Snapshot, SnapshotMeta,
    StoredMembership, Vote,
};
use super::version_check::TooOld;
use agent_core::cluster::{ClusterState, Command, FEATURE_LEVEL};
use proto::peer;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// The reason why a message cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("the message has no {0}")]
    Missing(&'static str),
    #[error("could not decode the {what} in the message: {why}")]
    Unreadable { what: &'static str, why: String },
    #[error("the message contains {0}")]
    /// This agent is too old to understand the message.
    TooOld(#[from] TooOld),
}

/// Unwraps a mandatory field.
pub(super) fn required<T>(field: Option<T>, name: &'static str) -> Result<T, WireError> {
    field.ok_or(WireError::Missing(name))
}

/// Decodes an `agent_core` value that is embedded as JSON. `what` names the value in the error.
pub(super) fn from_json<T: serde::de::DeserializeOwned>(
    bytes: &[u8],
    what: &'static str,
) -> Result<T, WireError> {
    serde_json::from_slice(bytes).map_err(|error| WireError::Unreadable {
        what,
        why: error.to_string(),
    })
}

/// Decodes a command of the replicated state.
pub(super) fn decode_command(json: &[u8]) -> Result<Command, WireError> {
    /// The only field that is read from an unknown command. In the stored format, the JSON tag `do` names it.
    #[derive(Deserialize)]
    struct Name {
        #[serde(rename = "do")]
        name: String,
    }
    match serde_json::from_slice(json) {
        // The feature level is the cluster's protocol version, and `FEATURE_LEVEL` is the newest that this agent
        // supports.
        Ok(Command::RaiseLevel { level, .. }) if level > FEATURE_LEVEL => Err(level_too_high(level)),
        Ok(command) => Ok(command),
        // The JSON is well-formed but matches no known command. If it has a name, a newer agent wrote it.
        Err(error) if error.is_data() => {
            let Name { name } = from_json(json, "command")?;
            Err(TooOld::new(format!("command {name:?} in an unknown format")).into())
        }
        Err(error) => Err(WireError::Unreadable {
            what: "command",
            why: error.to_string(),
        }),
    }
}

/// Decodes the replicated state of a snapshot.
pub(super) fn decode_state(json: &[u8]) -> Result<ClusterState, WireError> {
    #[derive(Deserialize)]
    struct Level {
        #[serde(default)]
        level: u64,
    }
    // Check the level first, because it may be the only readable part of a newer state.
    let Level { level } = from_json(json, "replicated state")?;
    if level > FEATURE_LEVEL {
        return Err(level_too_high(level));
    }
    from_json(json, "replicated state")
}

fn level_too_high(level: u64) -> WireError {
    TooOld::new(format!("feature level {level}")).into()
}

/// Encodes an `agent_core` value as JSON. This cannot fail, because those types are plain data whose map keys JSON
/// supports.
pub(super) fn to_json<T: serde::Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain data with string or integer keys can always be written as JSON")
}

pub(super) fn encode_vote(vote: &Vote) -> peer::Vote {
    peer::Vote {
        term: vote.leader_id.term,
        node: vote.leader_id.node_id,
        committed: vote.committed,
    }
}

pub(super) fn decode_vote(vote: peer::Vote) -> Result<Vote, WireError> {
    check_range(vote.term, "term")?;
    Ok(Vote {
        leader_id: LeaderId {
            term: vote.term,
            node_id: vote.node,
        },
        committed: vote.committed,
    })
}

pub(super) fn encode_log_id(id: &LogId) -> peer::LogId {
    peer::LogId {
        term: id.leader_id.term,
        node: id.leader_id.node_id,
        index: id.index,
    }
}

pub(super) fn decode_log_id(id: peer::LogId) -> Result<LogId, WireError> {
    check_range(id.term, "term")?;
    check_range(id.index, "index")?;
    Ok(LogId {
        leader_id: LeaderId {
            term: id.term,
            node_id: id.node,
        },
        index: id.index,
    })
}

/// Terms and indexes count up from zero, so no cluster ever gets near this limit. Without it, a vote for the maximum
/// term would be stored, and prevent all later elections.
const MAX_TERM_OR_INDEX: u64 = 1 << 56;

fn check_range(number: u64, what: &'static str) -> Result<(), WireError> {
    if number <= MAX_TERM_OR_INDEX {
        return Ok(());
    }
    Err(WireError::Unreadable {
        what,
        why: format!("{number} exceeds the maximum of {MAX_TERM_OR_INDEX}"),
    })
}

pub(super) fn encode_membership(membership: &Membership) -> peer::Membership {
    peer::Membership {
        voters: membership
            .get_joint_config()
            .iter()
            .map(|set| peer::VoterSet {
                nodes: set.iter().copied().collect(),
            })
            .collect(),
        nodes: membership
            .nodes()
            .map(|(id, node)| peer::RaftNode {
                id: *id,
                name: node.name.clone(),
                peer: node.peer.clone(),
            })
            .collect(),
    }
}

pub(super) fn decode_membership(message: peer::Membership) -> Result<Membership, WireError> {
    let sets: Vec<BTreeSet<u64>> = message
        .voters
        .into_iter()
        .map(|set| set.nodes.into_iter().collect())
        .collect();
    let nodes: BTreeMap<u64, RaftNode> = message
        .nodes
        .into_iter()
        .map(|node| {
            (
                node.id,
                RaftNode {
                    name: node.name,
                    peer: node.peer,
                },
            )
        })
        .collect();
    Membership::new(sets, nodes).map_err(|error| WireError::Unreadable {
        what: "membership",
        why: error.to_string(),
    })
}

pub(super) fn encode_entry(entry: &Entry) -> peer::Entry {
    let payload = match &entry.payload {
        Payload::Blank => None,
        Payload::Normal(proposal) => Some(peer::entry::Payload::Command(to_json(&proposal.0))),
        Payload::Membership(membership) => {
            Some(peer::entry::Payload::Membership(encode_membership(membership)))
        }
    };
    peer::Entry {
        id: Some(encode_log_id(&entry.log_id)),
        payload,
    }
}

pub(super) fn decode_entry(message: peer::Entry) -> Result<Entry, WireError> {
    let payload = match message.payload {
        None => Payload::Blank,
        Some(peer::entry::Payload::Command(json)) => Payload::Normal(Proposal(decode_command(&json)?)),
        Some(peer::entry::Payload::Membership(membership)) => {
            Payload::Membership(decode_membership(membership)?)
        }
    };
    Ok(Entry {
        log_id: decode_log_id(required(message.id, "log entry ID")?)?,
        payload,
    })
}

pub(super) fn encode_stored_membership(stored: &StoredMembership) -> peer::StoredMembership {
    peer::StoredMembership {
        id: stored.log_id().as_ref().map(encode_log_id),
        membership: Some(encode_membership(stored.membership())),
    }
}

pub(super) fn decode_stored_membership(
    message: peer::StoredMembership,
) -> Result<StoredMembership, WireError> {
    let membership = decode_membership(required(message.membership, "membership")?)?;
    Ok(StoredMembership::new(
        message.id.map(decode_log_id).transpose()?,
        membership,
    ))
}

pub(super) fn encode_snapshot(snapshot: &Snapshot) -> peer::Snapshot {
    peer::Snapshot {
        last_applied: snapshot.meta.last_log_id.as_ref().map(encode_log_id),
        membership: Some(encode_stored_membership(&snapshot.meta.last_membership)),
        state: snapshot.snapshot.clone(),
    }
}

pub(super) fn decode_snapshot(message: peer::Snapshot) -> Result<Snapshot, WireError> {
    let meta = SnapshotMeta {
        last_log_id: message.last_applied.map(decode_log_id).transpose()?,
        last_membership: decode_stored_membership(required(message.membership, "membership")?)?,
    };
    Ok(Snapshot {
        meta,
        snapshot: message.state,
    })
}

/// Addresses a message from node `from` to node `to` of a cluster.
pub(super) fn route(cluster_id: &str, from: u64, to: u64) -> peer::Route {
    peer::Route {
        cluster_id: cluster_id.to_owned(),
        from,
        to,
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::Command;
    use agent_core::time::WallTime;
    use proptest::prelude::*;
    use prost::Message;

    fn id(term: u64, node: u64, index: u64) -> LogId {
        LogId {
            leader_id: LeaderId { term, node_id: node },
            index,
        }
    }

    #[test]
    fn every_entry_kind_round_trips() {
        let note = Command::Note {
            kind: "test".into(),
            text: "ä \0 ✓".into(),
            at: WallTime(7),
        };
        let nodes: BTreeMap<u64, RaftNode> = [1, 2, 9]
            .map(|n| {
                (
                    n,
                    RaftNode {
                        name: format!("n{n}"),
                        peer: format!("host{n}:7432"),
                    },
                )
            })
            .into();
        let joint = Membership::new(vec![[1, 2].into(), [2, 9].into()], nodes).expect("valid");
        for payload in [
            Payload::Blank,
            Payload::Normal(Proposal(note)),
            Payload::Membership(joint),
        ] {
            let entry = Entry {
                log_id: id(3, 2, 17),
                payload,
            };
            assert_eq!(decode_entry(encode_entry(&entry)), Ok(entry));
        }
    }

    #[test]
    fn rejects_missing_or_invalid_fields() {
        let entry = peer::Entry {
            id: None,
            payload: None,
        };
        assert_eq!(decode_entry(entry), Err(WireError::Missing("log entry ID")));
        for garbage in ["{\"do\":\"no", "{}", "7"] {
            let entry = peer::Entry {
                id: Some(encode_log_id(&id(1, 1, 1))),
                payload: Some(peer::entry::Payload::Command(garbage.into())),
            };
            assert!(matches!(
                decode_entry(entry),
                Err(WireError::Unreadable { what: "command", .. })
            ));
        }
        let voter_without_address = peer::Membership {
            voters: vec![peer::VoterSet { nodes: vec![4] }],
            nodes: Vec::new(),
        };
        assert!(matches!(
            decode_membership(voter_without_address),
            Err(WireError::Unreadable {
                what: "membership",
                ..
            })
        ));
    }

    #[test]
    fn distinguishes_newer_format_from_damage() {
        let newer = FEATURE_LEVEL + 1;
        let raise = format!("{{\"do\":\"raise-level\",\"level\":{newer},\"at\":7,\"more\":true}}");
        let settings =
            "{\"do\":\"change-settings\",\"request\":\"r\",\"settings\":{\"unheard_of\":1},\"at\":7}";
        for command in [raise.as_str(), settings, "{\"do\":\"unheard-of\"}"] {
            let read = decode_command(command.as_bytes());
            assert!(matches!(read, Err(WireError::TooOld(_))), "{command}: {read:?}");
        }
        let state = format!("{{\"level\":{newer},\"members\":\"in another form\"}}");
        assert!(matches!(
            decode_state(state.as_bytes()),
            Err(WireError::TooOld(_))
        ));
        let mine = ClusterState {
            level: FEATURE_LEVEL,
            ..ClusterState::default()
        };
        assert_eq!(decode_state(&to_json(&mine)), Ok(mine));
    }

    #[test]
    fn rejects_oversized_terms_and_indexes() {
        for (term, index) in [(u64::MAX, 1), (1, u64::MAX), (MAX_TERM_OR_INDEX + 1, 1)] {
            let id = peer::LogId { term, node: 1, index };
            assert!(matches!(decode_log_id(id), Err(WireError::Unreadable { .. })));
        }
        let vote = peer::Vote {
            term: u64::MAX,
            node: 1,
            committed: true,
        };
        assert!(matches!(
            decode_vote(vote),
            Err(WireError::Unreadable { what: "term", .. })
        ));
    }

    #[test]
    fn proposal_display_omits_content() {
        let proposal = Proposal(Command::Note {
            kind: "k".into(),
            text: "secret".into(),
            at: WallTime(0),
        });
        assert_eq!(proposal.to_string(), "Note");
    }

    fn any_entry() -> impl Strategy<Value = Entry> {
        let payload = prop_oneof![
            Just(Payload::Blank),
            mangled::any_text(0..40).prop_map(|text| {
                Payload::Normal(Proposal(Command::Note {
                    kind: "test".into(),
                    text,
                    at: WallTime(7),
                }))
            }),
            proptest::collection::btree_set(any::<u64>(), 1..4).prop_map(|voters| {
                let nodes: BTreeMap<u64, RaftNode> =
                    voters.iter().map(|id| (*id, RaftNode::default())).collect();
                Payload::Membership(Membership::new(vec![voters], nodes).expect("valid"))
            }),
        ];
        let number = || 0..=MAX_TERM_OR_INDEX;
        (number(), any::<u64>(), number(), payload).prop_map(|(term, node, index, payload)| Entry {
            log_id: id(term, node, index),
            payload,
        })
    }

    proptest! {
        #[test]
        fn entries_round_trip_and_corruption_never_panics(
            (entry, found) in any_entry().prop_flat_map(|entry| {
                let bytes = encode_entry(&entry).encode_to_vec();
                (Just(entry), mangled::bytes(&bytes))
            }),
        ) {
            prop_assert_eq!(decode_entry(encode_entry(&entry)), Ok(entry));
            if let Some(read) = peer::Entry::decode(found.as_slice()).ok().and_then(|read| decode_entry(read).ok()) {
                prop_assert_eq!(decode_entry(encode_entry(&read)), Ok(read));
            }
        }

        #[test]
        fn corrupted_snapshot_is_rejected_or_round_trips(
            found in Just(()).prop_flat_map(|()| {
                let voters: BTreeSet<u64> = [1, 2].into();
                let nodes: BTreeMap<u64, RaftNode> = voters.iter().map(|id| (*id, RaftNode::default())).collect();
                let membership = Membership::new(vec![voters], nodes).expect("valid");
                let meta = SnapshotMeta {
                    last_log_id: Some(id(2, 1, 9)),
                    last_membership: StoredMembership::new(Some(id(1, 1, 3)), membership),
                };
                let snapshot = Snapshot { meta, snapshot: b"{}".to_vec() };
                mangled::bytes(&encode_snapshot(&snapshot).encode_to_vec())
            }),
        ) {
            if let Some(read) = peer::Snapshot::decode(found.as_slice()).ok().and_then(|read| decode_snapshot(read).ok()) {
                let again = decode_snapshot(encode_snapshot(&read)).expect("a decoded snapshot can be decoded again");
                prop_assert!((&again.meta, &again.snapshot) == (&read.meta, &read.snapshot));
            }
        }
    }
}
