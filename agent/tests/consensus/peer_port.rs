//! Tests that the peer port, on which agents exchange Raft messages, rejects misaddressed messages and garbage.
//!
//! A "note" is a log entry that only appends a text to the cluster's event log. It shows that Raft still works.

use crate::support::*;
use agent_ports::Consensus;
use proto::peer;
use proto::peer::peer_client::PeerClient;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn rejects_messages_for_other_cluster_or_node() {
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
    let cluster = handle.cluster_id().to_owned();
    let vote = peer::Vote {
        term: 1_000,
        node: 9,
        committed: true,
    };
    // The vote's high term would depose the leader if any of the following messages were accepted.
    let route = |cluster_id: &str, from, to| {
        Some(peer::Route {
            cluster_id: cluster_id.to_owned(),
            from,
            to,
            agent_version: String::new(),
        })
    };
    // A route is the cluster ID, the sender and the recipient. The agent under test is node 1.
    for (route, expected_error) in [
        (route("elsewhere", 2, 1), "for cluster elsewhere"),
        (route(&cluster, 2, 3), "the message is for node 3"),
        (route(&cluster, 1, 1), "must not share a state directory"),
        (None, "no route"),
    ] {
        // Every kind of message must be rejected with this route.
        let request = peer::AppendRequest {
            route: route.clone(),
            vote: Some(vote),
            ..Default::default()
        };
        let refused = client.append_entries(request).await.expect_err("refused");
        assert!(refused.message().contains(expected_error), "{refused}");
        let request = peer::VoteRequest {
            route: route.clone(),
            vote: Some(vote),
            ..Default::default()
        };
        assert!(client.request_vote(request.clone()).await.is_err());
        assert!(client.pre_vote(request).await.is_err());
        let request = peer::SnapshotRequest {
            route: route.clone(),
            vote: Some(vote),
            snapshot: None,
        };
        assert!(client.install_snapshot(request).await.is_err());
        let request = peer::TransferRequest {
            route: route.clone(),
            from_leader: Some(vote),
            last_log: None,
        };
        assert!(client.transfer_leader(request).await.is_err());
        let request = peer::ForwardRequest {
            route,
            deadline_ms: 100,
            change: Some(peer::forward_request::Change::Command(
                serde_json::to_vec(&note("forged")).expect("json"),
            )),
        };
        assert!(client.forward(request).await.is_err());
    }
    // Correctly addressed, but without required fields.
    let request = peer::VoteRequest {
        route: route(&cluster, 2, 1),
        ..Default::default()
    };
    assert_eq!(
        client.request_vote(request).await.expect_err("refused").code(),
        Code::InvalidArgument
    );
    let request = peer::ForwardRequest {
        route: route(&cluster, 2, 1),
        deadline_ms: 100,
        change: Some(peer::forward_request::Change::Command(b"{}".to_vec())),
    };
    assert_eq!(
        client.forward(request).await.expect_err("refused").code(),
        Code::InvalidArgument
    );
    // The node refuses to adopt another identity.
    let hello = client
        .hello(peer::HelloRequest::default())
        .await
        .expect("hello")
        .into_inner();
    let adopt = peer::AdoptRequest {
        cluster_name: hello.cluster_name,
        cluster_id: "elsewhere".to_owned(),
        node_id: 1,
        name: hello.name,
        members_hash: hello.members_hash,
        founding_members: b"{}".to_vec(),
    };
    let reply = client.adopt(adopt).await.expect("an answer").into_inner();
    assert!(
        !reply.accepted && reply.refusal.contains(&cluster),
        "{}",
        reply.refusal
    );

    // None of the messages had an effect.
    assert!(handle.leads());
    propose_note(&handle, "after").await;
    assert!(!notes(&handle).contains(&"forged".to_owned()));
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn live_leader_blocks_votes_except_for_transfer() {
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
    let vote = peer::Vote {
        term: 1_000,
        node: 2,
        committed: false,
    };
    let request = peer::VoteRequest {
        route: Some(peer::Route {
            cluster_id: handle.cluster_id().to_owned(),
            from: 2,
            to: 1,
            agent_version: String::new(),
        }),
        vote: Some(vote),
        last_log: Some(peer::LogId {
            term: 999,
            node: 2,
            index: 1_000_000,
        }),
        leadership_transfer: false,
    };
    // While the leader is alive, no vote is granted and the term does not change.
    for _ in 0..3 {
        let reply = client
            .pre_vote(request.clone())
            .await
            .expect("an answer")
            .into_inner();
        assert!(!reply.granted && reply.vote.expect("a vote").term < 1_000);
        let reply = client
            .request_vote(request.clone())
            .await
            .expect("an answer")
            .into_inner();
        assert!(!reply.granted && reply.vote.expect("a vote").term < 1_000);
        assert!(handle.leads());
    }
    // A leadership transfer is exempt, but only for the term after the leader's.
    let unrelated = peer::VoteRequest {
        leadership_transfer: true,
        ..request
    };
    let reply = client
        .request_vote(unrelated.clone())
        .await
        .expect("an answer")
        .into_inner();
    assert!(!reply.granted && handle.leads(), "{reply:?}");
    let vote = peer::Vote {
        term: reply.vote.expect("a vote").term + 1,
        ..vote
    };
    let transfer = peer::VoteRequest {
        vote: Some(vote),
        ..unrelated
    };
    let reply = client
        .request_vote(transfer)
        .await
        .expect("an answer")
        .into_inner();
    assert!(reply.granted && reply.vote == Some(vote), "{reply:?}");
    propose_note(&handle, "elected again").await;
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn survives_garbage_on_peer_port() {
    let mut nodes = [TestNode::new("n1")];
    let members = vec![nodes[0].initial_member()];
    let agent = nodes[0].start(&members);
    let handle = agent.handle().await;
    propose_note(&handle, "before").await;
    let address = nodes[0].address;
    let inputs: Vec<Vec<u8>> = vec![
        Vec::new(),
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
        vec![0xff; 70_000],
        // These are pseudorandom bytes, from a multiplicative hash.
        (0..70_000_u32)
            .map(|number| (number.wrapping_mul(2_654_435_761) >> 13) as u8)
            .collect(),
        // A valid HTTP/2 preface, followed by a frame of the maximum length.
        [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), &[0xff; 200]].concat(),
    ];
    let mut idle = Vec::new();
    tokio::task::spawn_blocking(move || {
        for garbage in inputs {
            let mut socket = TcpStream::connect(address).expect("connects");
            socket
                .set_read_timeout(Some(Duration::from_millis(300)))
                .expect("timeout");
            // The server may close the connection at any point.
            drop(socket.write_all(&garbage));
            drop(socket.read(&mut [0; 1_000]));
            idle.push(socket);
        }
        idle
    })
    .await
    .expect("no panic");
    assert!(handle.leads());
    propose_note(&handle, "after").await;
    agent.kill().await;
}
