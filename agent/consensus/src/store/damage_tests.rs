//! Property tests with corrupted Raft logs and snapshots. Reading must return only data that was once written, or an
//! error that names the file and a way to recover.
//!
//! A log file is a header followed by checksummed frames, each of which holds a batch of records. `mangled::bytes`
//! generates corrupted versions of valid input.

use super::content::{self, LogContent, MAGIC};
use super::frame;
use super::{OpenError, RECOVERY, snapshot_file};
use crate::types::{
    Entry, LeaderId, LogId, Membership, Payload, Proposal, RaftNode, Snapshot, SnapshotMeta,
    StoredMembership, Vote,
};
use agent_core::cluster::Command;
use agent_core::time::WallTime;
use proptest::collection::vec;
use proptest::prelude::*;
use prost::Message;
use proto::peer;
use std::collections::BTreeMap;

const PATH: &str = "state/raft.log";

fn log_id(term: u64, index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term, node_id: 1 },
        index,
    }
}

fn membership() -> Membership {
    let node = RaftNode {
        name: "n1".to_owned(),
        peer: "n1:7432".to_owned(),
    };
    let nodes: BTreeMap<u64, RaftNode> = [(1, node.clone()), (2, node)].into();
    Membership::new(vec![[1].into(), [1, 2].into()], nodes).expect("valid")
}

/// One write in a generated history. Entries get consecutive indexes.
#[derive(Debug, Clone)]
enum Step {
    /// Saves a vote in this term.
    Vote(u64),
    /// Appends an event entry with this text.
    Note(String),
    /// Appends a membership entry.
    Members,
    /// Removes this many entries from the end of the log.
    Truncate(u64),
    /// Saves this commit index.
    Committed(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (0..9_u64).prop_map(Step::Vote),
        4 => mangled::any_text(0..60).prop_map(Step::Note),
        1 => Just(Step::Members),
        1 => (0..4_u64).prop_map(Step::Truncate),
        1 => (0..9_u64).prop_map(Step::Committed),
    ]
}

/// Returns the log file's bytes, and its content after each durable write.
fn write_log(steps: &[Step]) -> (Vec<u8>, Vec<LogContent>) {
    let mut bytes = frame::header(MAGIC).to_vec();
    let mut stages = vec![LogContent::default()];
    for step in steps {
        let mut new_content = stages.last().expect("the list starts with the empty log").clone();
        let next_index = new_content.last().map_or(0, |last| last.index + 1);
        let record = match step {
            Step::Vote(term) => {
                let vote = Vote {
                    leader_id: LeaderId {
                        term: *term,
                        node_id: 2,
                    },
                    committed: term % 2 == 0,
                };
                new_content.vote = Some(vote);
                content::vote_record(&vote)
            }
            Step::Note(text) => {
                let note = Command::Note {
                    kind: "test".to_owned(),
                    text: text.clone(),
                    at: WallTime(next_index),
                };
                append_entry(&mut new_content, next_index, Payload::Normal(Proposal(note)))
            }
            Step::Members => append_entry(&mut new_content, next_index, Payload::Membership(membership())),
            Step::Truncate(removed_count) => {
                let last = next_index
                    .checked_sub(1 + removed_count)
                    .map(|index| log_id(1, index));
                new_content.truncate_after(last);
                content::truncate_record(last.as_ref())
            }
            Step::Committed(index) => {
                new_content.committed = Some(log_id(1, *index));
                content::committed_record(&log_id(1, *index))
            }
        };
        let batch = peer::Batch {
            records: vec![record],
        };
        bytes.extend(frame::frame(&batch.encode_to_vec()).expect("fits"));
        stages.push(new_content);
    }
    (bytes, stages)
}

/// Appends an entry to `content`, and returns the record that stores it in the log file.
fn append_entry(content: &mut LogContent, index: u64, payload: Payload) -> peer::Record {
    let entry = Entry {
        log_id: log_id(1, index),
        payload,
    };
    let record = content::entry_record(&entry);
    content.put(entry).expect("the entry has the next index");
    record
}

/// Returns whether the error names the file and either explains how to recover or reports an unsupported format
/// version.
fn has_recovery_hint(error: &OpenError, path: &str) -> bool {
    let message = error.to_string();
    let has_hint =
        message.contains(RECOVERY) || matches!(error, OpenError::Newer { .. } | OpenError::TooOld { .. });
    message.contains(path) && has_hint
}

/// Generates records that pgctl would never write, with numbers from their whole range.
fn any_record() -> impl Strategy<Value = peer::Record> {
    use peer::record::Record;
    let number = || prop_oneof![0..6_u64, Just(u64::MAX), Just(u64::MAX - 1), any::<u64>()];
    let id = move || {
        (number(), number(), number()).prop_map(|(term, node, index)| peer::LogId { term, node, index })
    };
    let payload = prop_oneof![
        Just(None),
        vec(any::<u8>(), 0..20).prop_map(|json| Some(peer::entry::Payload::Command(json))),
        (vec(vec(number(), 0..3), 0..3), vec(number(), 0..3)).prop_map(|(sets, nodes)| {
            let voters = sets.into_iter().map(|nodes| peer::VoterSet { nodes }).collect();
            let nodes = nodes.into_iter().map(|id| peer::RaftNode {
                id,
                ..Default::default()
            });
            Some(peer::entry::Payload::Membership(peer::Membership {
                voters,
                nodes: nodes.collect(),
            }))
        }),
    ];
    prop_oneof![
        (number(), number(), any::<bool>()).prop_map(|(term, node, committed)| Record::Vote(peer::Vote {
            term,
            node,
            committed
        })),
        (proptest::option::of(id()), payload)
            .prop_map(|(id, payload)| Record::Entry(peer::Entry { id, payload })),
        id().prop_map(Record::Committed),
        proptest::option::of(id()).prop_map(|last| Record::Truncate(peer::Truncation { last })),
        id().prop_map(Record::Purged),
    ]
    .prop_map(|record| peer::Record { record: Some(record) })
}

/// Returns whether the indexes are consecutive, starting after `purged`.
fn is_contiguous(content: &LogContent) -> bool {
    let indices: Vec<u64> = content.entries.keys().copied().collect();
    let has_no_gaps = indices.windows(2).all(|pair| pair[0] + 1 == pair[1]);
    let starts_after_purged = match (content.purged, indices.first()) {
        (Some(purged), Some(first)) => purged.index + 1 == *first,
        _ => true,
    };
    has_no_gaps && starts_after_purged
}

/// Returns the contents of the leading valid frames.
fn valid_frames(bytes: &[u8]) -> Vec<&[u8]> {
    let (mut at, mut found) = (frame::HEADER_LEN, Vec::new());
    while let frame::FrameRead::Frame { contents, next } = frame::read_frame(bytes, at) {
        found.push(contents);
        at = next;
    }
    found
}

proptest! {
    #[test]
    fn corrupted_log_is_rejected_or_read_as_a_prefix(
        (intact, stages, corrupted) in vec(step(), 0..12).prop_flat_map(|steps| {
            let (bytes, stages) = write_log(&steps);
            (Just(bytes.clone()), Just(stages), mangled::bytes(&bytes))
        }),
    ) {
        let (content, length) = LogContent::read(&intact, PATH).expect("the intact log is readable");
        prop_assert_eq!((&content, length), (stages.last().expect("the list starts with the empty log"), intact.len()));
        // Skip cases that remove or duplicate exactly one frame. No disk does that, and all checksums would stay valid.
        let (written_frames, remaining_frames) = (valid_frames(&intact), valid_frames(&corrupted));
        let is_prefix = written_frames.starts_with(&remaining_frames);
        let has_unknown_frame = remaining_frames.iter().any(|frame| !written_frames.contains(frame));
        prop_assume!(is_prefix || has_unknown_frame);
        match LogContent::read(&corrupted, PATH) {
            Ok((content, valid_len)) => {
                prop_assert!(stages.contains(&content), "{:?} was never written", content);
                prop_assert!(valid_len <= corrupted.len() && intact.starts_with(&corrupted[..valid_len]));
            }
            Err(error) => prop_assert!(has_recovery_hint(&error, PATH), "{}", error),
        }
    }

    #[test]
    fn garbage_is_never_read_as_entries(
        garbage in vec(any::<u8>(), 0..600),
        with_header in any::<bool>(),
    ) {
        let bytes = if with_header { [frame::header(MAGIC).as_slice(), &garbage].concat() } else { garbage };
        match LogContent::read(&bytes, PATH) {
            Ok((content, _)) => prop_assert_eq!(content, LogContent::default()),
            Err(error) => prop_assert!(has_recovery_hint(&error, PATH), "{}", error),
        }
    }

    #[test]
    fn arbitrary_records_never_yield_a_gap(
        batches in vec(vec(any_record(), 1..4), 1..5),
    ) {
        let mut bytes = frame::header(MAGIC).to_vec();
        for records in batches {
            bytes.extend(frame::frame(&peer::Batch { records }.encode_to_vec()).expect("fits"));
        }
        match LogContent::read(&bytes, PATH) {
            Ok((content, _)) => prop_assert!(is_contiguous(&content), "{:?}", content),
            Err(error) => prop_assert!(has_recovery_hint(&error, PATH), "{}", error),
        }
    }

    #[test]
    fn corrupted_records_with_valid_checksums_are_read_or_rejected(
        // Corrupt the contents of the first frame. The test frames them again, which gives them a valid checksum.
        contents in vec(step(), 1..6).prop_flat_map(|steps| {
            let (bytes, _) = write_log(&steps);
            let frame::FrameRead::Frame { contents, .. } = frame::read_frame(&bytes, frame::HEADER_LEN) else {
                return mangled::bytes(&[]);
            };
            mangled::bytes(contents)
        }),
    ) {
        let mut bytes = frame::header(MAGIC).to_vec();
        bytes.extend(frame::frame(&contents).unwrap_or_default());
        match LogContent::read(&bytes, PATH) {
            Ok((content, _)) => prop_assert!(is_contiguous(&content)),
            Err(error) => prop_assert!(has_recovery_hint(&error, PATH), "{}", error),
        }
    }

    #[test]
    fn corrupted_snapshot_is_unchanged_or_rejected(
        (snapshot, corrupted) in vec(any::<u8>(), 0..900).prop_flat_map(|state| {
            let snapshot = Snapshot {
                meta: SnapshotMeta {
                    last_log_id: Some(log_id(3, 17)),
                    last_membership: StoredMembership::new(Some(log_id(1, 2)), membership()),
                },
                snapshot: state,
            };
            let bytes = snapshot_file::write(&snapshot).expect("fits");
            (Just(snapshot), mangled::bytes(&bytes))
        }),
    ) {
        match snapshot_file::read(&corrupted, "state/raft.snapshot") {
            Ok(read) => prop_assert!((&read.meta, &read.snapshot) == (&snapshot.meta, &snapshot.snapshot)),
            Err(error) => prop_assert!(has_recovery_hint(&error, "state/raft.snapshot"), "{}", error),
        }
    }
}
