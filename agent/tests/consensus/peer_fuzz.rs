//! Fuzzes the peer port, on which agents exchange Raft messages over gRPC, with corrupted versions of valid requests,
//! as a broken agent or network might send.
//!
//! A "note" is a log entry that only appends a text to the cluster's event log. It shows that Raft still works.

use crate::support::*;
use agent_ports::Consensus;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use prost::Message;
use proto::peer;
use proto::peer::peer_client::PeerClient;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

/// Returns a `Route` (cluster ID, sender and recipient) for another cluster. Corrupting a few bytes cannot turn it into
/// this cluster's, so no decoded message has an effect.
fn foreign_route() -> Option<peer::Route> {
    Some(peer::Route {
        cluster_id: "8b0f7f4e-0000-4000-8000-000000000000".to_owned(),
        from: 2,
        to: 9,
        agent_version: String::new(),
    })
}

fn vote(term: u64) -> Option<peer::Vote> {
    Some(peer::Vote {
        term,
        node: 2,
        committed: true,
    })
}

fn log_id(term: u64, index: u64) -> peer::LogId {
    peer::LogId { term, node: 2, index }
}

/// Returns one message of each kind, with its method name.
fn valid_messages() -> Vec<(&'static str, Vec<u8>)> {
    let command = serde_json::to_vec(&note("forged")).expect("json");
    let entry = peer::Entry {
        id: Some(log_id(3, 7)),
        payload: Some(peer::entry::Payload::Command(command.clone())),
    };
    let append = peer::AppendRequest {
        route: foreign_route(),
        vote: vote(3),
        previous: Some(log_id(3, 6)),
        entries: vec![entry; 3],
        leader_commit: Some(log_id(3, 6)),
    };
    let vote_request = peer::VoteRequest {
        route: foreign_route(),
        vote: vote(3),
        last_log: Some(log_id(3, 6)),
        leadership_transfer: true,
    };
    let snapshot = peer::SnapshotRequest {
        route: foreign_route(),
        vote: vote(3),
        snapshot: Some(peer::Snapshot {
            last_applied: Some(log_id(3, 6)),
            membership: Some(peer::StoredMembership::default()),
            state: b"{}".to_vec(),
        }),
    };
    let transfer = peer::TransferRequest {
        route: foreign_route(),
        from_leader: vote(3),
        last_log: Some(log_id(3, 6)),
    };
    let forward = peer::ForwardRequest {
        route: foreign_route(),
        deadline_ms: 50,
        change: Some(peer::forward_request::Change::Command(command)),
    };
    let adopt = peer::AdoptRequest {
        cluster_name: "elsewhere".to_owned(),
        cluster_id: "x".to_owned(),
        node_id: 9,
        name: "n1".to_owned(),
        members_hash: "0".repeat(64),
        founding_members: b"{\"9\":{}}".to_vec(),
    };
    let join = peer::JoinRequest {
        cluster_name: "elsewhere".to_owned(),
        member: b"{\"name\":\"n9\"}".to_vec(),
        start_id: 5,
        passed_on: true,
        feature_level: 0,
    };
    let hello = peer::HelloRequest {
        cluster_name: "testing".to_owned(),
        from: "n9".to_owned(),
    };
    vec![
        ("AppendEntries", append.encode_to_vec()),
        ("RequestVote", vote_request.encode_to_vec()),
        ("PreVote", vote_request.encode_to_vec()),
        ("InstallSnapshot", snapshot.encode_to_vec()),
        ("TransferLeader", transfer.encode_to_vec()),
        ("Forward", forward.encode_to_vec()),
        ("Adopt", adopt.encode_to_vec()),
        ("Join", join.encode_to_vec()),
        ("Hello", hello.encode_to_vec()),
    ]
}

/// Encodes an HPACK literal header field without compression.
fn hpack_field(name: &str, value: &str) -> Vec<u8> {
    let mut bytes = vec![0];
    for text in [name, value] {
        // Both strings are shorter than 127 bytes, so each length fits in one byte.
        bytes.push(u8::try_from(text.len()).expect("short"));
        bytes.extend(text.as_bytes());
    }
    bytes
}

// HTTP/2 frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;

// HTTP/2 frame flags.
const NO_FLAGS: u8 = 0;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

// HTTP/2 stream IDs.
const CONNECTION_STREAM: u32 = 0;
const REQUEST_STREAM: u32 = 1;

/// Encodes an HTTP/2 frame. It begins with the length of the payload in three bytes.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("short").to_be_bytes();
    let mut bytes = length[1..].to_vec();
    bytes.extend([kind, flags]);
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
    bytes
}

/// Encodes a complete gRPC call as raw HTTP/2, so that `message` can be invalid.
fn encode_grpc_call(method: &str, message: &[u8]) -> Vec<u8> {
    let path = format!("/pgctl.peer.v1.Peer/{method}");
    let headers: Vec<u8> = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path.as_str()),
        (":authority", "x"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ]
    .iter()
    .flat_map(|(name, value)| hpack_field(name, value))
    .collect();
    // A gRPC message is preceded by a compression flag (0 means uncompressed) and its length.
    let mut body = vec![0];
    body.extend(u32::try_from(message.len()).expect("short").to_be_bytes());
    body.extend(message);
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, NO_FLAGS, CONNECTION_STREAM, &[]),
        frame(HEADERS, END_HEADERS, REQUEST_STREAM, &headers),
        frame(DATA, END_STREAM, REQUEST_STREAM, &body),
    ]
    .concat()
}

/// Sends `bytes` on a new connection, and returns what arrives until the server closes it or is silent for 5 ms.
async fn send(address: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut received = Vec::new();
    let Ok(mut stream) = TcpStream::connect(address).await else {
        return received;
    };
    // The server may close the connection at any point.
    let _ = stream.write_all(bytes).await;
    let mut buffer = [0; 4096];
    while let Ok(Ok(count @ 1..)) =
        tokio::time::timeout(Duration::from_millis(5), stream.read(&mut buffer)).await
    {
        received.extend_from_slice(&buffer[..count]);
    }
    received
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_corrupt_messages_and_frames() {
    let mut nodes = [TestNode::new("n1")];
    let members = vec![nodes[0].initial_member()];
    let agent = nodes[0].start(&members);
    let handle = agent.handle().await;
    propose_note(&handle, "before").await;
    let address = nodes[0].address;
    let valid = valid_messages();
    let inputs = prop_oneof![
        // Valid frames around a corrupt message.
        3 => prop::sample::select(valid.clone())
            .prop_flat_map(|(method, message)| mangled::bytes(&message).prop_map(move |message| encode_grpc_call(method, &message))),
        // A corrupt byte stream, including the frames.
        2 => prop::sample::select(valid.clone())
            .prop_flat_map(|(method, message)| mangled::bytes(&encode_grpc_call(method, &message))),
        1 => (prop::sample::select(valid), prop::collection::vec(any::<u8>(), 0..200))
            .prop_map(|((method, _), garbage)| encode_grpc_call(method, &garbage)),
    ];
    let mut runner = TestRunner::new(mangled::cases(1_000));
    let (cases, mut answered) = (runner.config().cases, 0);
    for _ in 0..cases {
        let bytes = inputs.new_tree(&mut runner).expect("a case").current();
        answered += usize::from(!send(address, &bytes).await.is_empty());
    }
    // Some requests must have reached the server. Afterward, the agent must still lead, commit and answer, and must not
    // have applied the forged note.
    assert!(answered > 0, "no corrupt request got a response");
    assert!(handle.leads());
    propose_note(&handle, "after").await;
    assert!(!notes(&handle).contains(&"forged".to_owned()));
    let mut client = trust::Connector::new(trust::Trust::default())
        .connect_to(address)
        .await
        .map(PeerClient::new)
        .expect("connects");
    let hello = client.hello(peer::HelloRequest::default()).await.expect("hello");
    assert_eq!(hello.into_inner().name, "n1");
    agent.kill().await;
}

/// Votes are persistent, so a vote for the maximum term would prevent all later elections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_terms_and_indexes_near_overflow() {
    let mut nodes = [TestNode::new("n1")];
    let members = vec![nodes[0].initial_member()];
    let agent = nodes[0].start(&members);
    let handle = agent.handle().await;
    propose_note(&handle, "before").await;
    let mut client = trust::Connector::new(trust::Trust::default())
        .connect_to(&nodes[0].address)
        .await
        .map(PeerClient::new)
        .expect("connects");
    let route = || {
        Some(peer::Route {
            cluster_id: handle.cluster_id().to_owned(),
            from: 2,
            to: 1,
            agent_version: String::new(),
        })
    };
    for (term, index) in [(u64::MAX, 7), (3, u64::MAX), (1 << 60, 1 << 60)] {
        let entry = peer::Entry {
            id: Some(log_id(term, index)),
            payload: None,
        };
        let append = peer::AppendRequest {
            route: route(),
            vote: vote(term),
            previous: Some(log_id(term, index)),
            entries: vec![entry],
            leader_commit: Some(log_id(term, index)),
        };
        let vote_request = peer::VoteRequest {
            route: route(),
            vote: vote(term),
            last_log: Some(log_id(term, index)),
            leadership_transfer: true,
        };
        let transfer = peer::TransferRequest {
            route: route(),
            from_leader: vote(term),
            last_log: Some(log_id(term, index)),
        };
        let refusals = [
            client.append_entries(append).await.map(|_| ()),
            client.request_vote(vote_request.clone()).await.map(|_| ()),
            client.pre_vote(vote_request).await.map(|_| ()),
            client.transfer_leader(transfer).await.map(|_| ()),
        ];
        for refusal in refusals {
            assert_eq!(refusal.expect_err("refused").code(), Code::InvalidArgument);
        }
        assert!(handle.leads());
    }
    propose_note(&handle, "after").await;
    agent.kill().await;
}
