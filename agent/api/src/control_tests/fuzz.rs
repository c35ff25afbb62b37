//! Fuzzes the gRPC port. A real client's traffic is recorded and then corrupted byte by byte, so that faults affect
//! HTTP/2 frames, headers and messages alike.

use super::fixture::{FakeConsensus, N1, N2, assignment, control_fixture};
use crate::control::ControlService;
use agent_core::ids::NodeId;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use proto::control as wire;
use proto::control::control_client::ControlClient;
use proto::control::control_server::ControlServer;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Server};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn serve(service: ControlService) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let server = Server::builder().add_service(ControlServer::new(service));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

async fn client(address: SocketAddr) -> ControlClient<Channel> {
    let connector = agent_ports::connections::Connector::default();
    let connected = tokio::time::timeout(TIMEOUT, connector.connect_to(address)).await;
    ControlClient::new(connected.expect("in time").expect("connect to the server"))
}

/// Starts a proxy to `server` that records the bytes that clients send.
async fn recording_proxy(server: SocketAddr) -> (SocketAddr, Arc<Mutex<Vec<u8>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let captured = Arc::new(Mutex::new(Vec::new()));
    let record = Arc::clone(&captured);
    tokio::spawn(async move {
        while let Ok((from, _)) = listener.accept().await {
            let to = TcpStream::connect(server).await.expect("connect to the server");
            let (mut client_read, mut client_write) = from.into_split();
            let (mut server_read, mut server_write) = to.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut server_read, &mut client_write).await });
            let record = Arc::clone(&record);
            tokio::spawn(async move {
                let mut buffer = [0; 4096];
                while let Ok(count @ 1..) = client_read.read(&mut buffer).await {
                    record
                        .lock()
                        .expect("no panic")
                        .extend_from_slice(&buffer[..count]);
                    if server_write.write_all(&buffer[..count]).await.is_err() {
                        break;
                    }
                }
            });
        }
    });
    (address, captured)
}

/// Sends seven kinds of requests, and returns the bytes that the client sent for each. None changes the state: the
/// settings change is based on a wrong version (77), and the switchover names an unknown node.
async fn record_requests(server: SocketAddr) -> Vec<Vec<u8>> {
    let mut recorded = Vec::new();
    for request_kind in 0..7 {
        let (address, captured) = recording_proxy(server).await;
        let mut client = client(address).await;
        // Only the request matters, so the result is ignored.
        match request_kind {
            0 => drop(client.get_cluster(wire::GetClusterRequest {}).await),
            1 => drop(client.explain(wire::ExplainRequest {}).await),
            2 => drop(
                client
                    .events(wire::EventsRequest {
                        from: 0,
                        follow: false,
                    })
                    .await,
            ),
            3 => drop(
                client
                    .check_settings(wire::CheckSettingsRequest {
                        assignments: vec![
                            assignment("timing.renew_ms", "400"),
                            assignment("sync_mode", "strict"),
                        ],
                    })
                    .await,
            ),
            4 => drop(
                client
                    .change_settings(wire::ChangeSettingsRequest {
                        request: "r1".to_owned(),
                        version: 77,
                        assignments: vec![assignment("hang_after_ms", "9000")],
                    })
                    .await,
            ),
            5 => drop(
                client
                    .preview_failover(wire::PreviewFailoverRequest { to: "n2".to_owned() })
                    .await,
            ),
            _ => drop(
                client
                    .switchover(wire::SwitchoverRequest {
                        lose_slots: false,
                        request: "r2".to_owned(),
                        to: "nobody".to_owned(),
                    })
                    .await,
            ),
        }
        drop(client);
        recorded.push(captured.lock().expect("no panic").clone());
    }
    assert!(recorded.iter().all(|bytes| bytes.starts_with(b"PRI * HTTP/2.0")));
    recorded
}

/// Sends `bytes`, reads briefly and disconnects. Returns the number of bytes received.
async fn send(address: SocketAddr, bytes: &[u8]) -> usize {
    let Ok(mut stream) = TcpStream::connect(address).await else {
        return 0;
    };
    // The server may close the connection at any point.
    let _ = stream.write_all(bytes).await;
    let (mut buffer, mut received) = ([0; 4096], 0);
    while let Ok(Ok(count @ 1..)) =
        tokio::time::timeout(Duration::from_millis(5), stream.read(&mut buffer)).await
    {
        received += count;
    }
    received
}

/// Spot-checks the fixture's state: n1 is still the primary (`holder`), n2 is still a member, and there is no node 9.
fn assert_state_unchanged(consensus: &FakeConsensus) {
    let state = Arc::clone(&consensus.state.borrow());
    assert_eq!(state.holder, Some(N1));
    assert!(state.members.contains_key(&N2) && !state.members.contains_key(&NodeId(9)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_traffic_affects_neither_clients_nor_state() {
    let fixture = control_fixture();
    let address = serve(fixture.service).await;
    let recorded = record_requests(address).await;
    // The inputs are corrupted recordings, random bytes, random bytes after the HTTP/2 preface, and random frames. The
    // `mangled` crate provides the strategies that corrupt valid input.
    let inputs = prop_oneof![
        6 => prop::sample::select(recorded).prop_flat_map(|bytes| mangled::bytes(&bytes)),
        1 => prop::collection::vec(any::<u8>(), 0..400),
        2 => prop::collection::vec(any::<u8>(), 0..400)
            .prop_map(|bytes| [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), &bytes].concat()),
        2 => prop::collection::vec((0..12_u8, any::<u8>(), 0..3_u32, prop::collection::vec(any::<u8>(), 0..60)), 1..8)
            .prop_map(frames),
    ];
    let mut runner = TestRunner::new(mangled::cases(1_200));
    let mut answered = 0_usize;
    for case in 0..runner.config().cases {
        let bytes = inputs.new_tree(&mut runner).expect("a case").current();
        answered += usize::from(send(address, &bytes).await > 0);
        if case % 100 == 0 {
            // The service must also respond during the fuzzing.
            assert_eq!(query_cluster_name(address).await, "demo");
        }
    }
    assert!(answered > 0, "the server answered none of the corrupted requests");
    assert_eq!(query_cluster_name(address).await, "demo");
    assert_state_unchanged(&fixture.consensus);
}

/// Encodes well-formed HTTP/2 frames from arbitrary (type, flags, stream, payload) tuples.
fn frames(frames: Vec<(u8, u8, u32, Vec<u8>)>) -> Vec<u8> {
    // Start with the connection preface and an empty SETTINGS frame.
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    for (kind, flags, stream, payload) in frames {
        let length = u32::try_from(payload.len()).unwrap_or_default().to_be_bytes();
        bytes.extend_from_slice(&length[1..]);
        bytes.extend([kind, flags]);
        bytes.extend(stream.to_be_bytes());
        bytes.extend(payload);
    }
    bytes
}

async fn query_cluster_name(address: SocketAddr) -> String {
    let mut client = client(address).await;
    let reply = tokio::time::timeout(TIMEOUT, client.get_cluster(wire::GetClusterRequest {})).await;
    reply.expect("in time").expect("an answer").into_inner().name
}

#[tokio::test]
async fn arbitrary_arguments_succeed_or_return_error_id() {
    use proto::control::control_server::Control;
    let fixture = control_fixture();
    let mut runner = TestRunner::new(mangled::cases(256));
    let words = prop::collection::vec(
        prop_oneof![
            mangled::any_text(0..30),
            mangled::text("timing.renew_ms"),
            mangled::text("n2"),
            mangled::text("2000"),
        ],
        4,
    );
    for _ in 0..runner.config().cases {
        let drawn = words.new_tree(&mut runner).expect("a case").current();
        let [request, to, key, value] = drawn.as_slice() else {
            unreachable!("the strategy generates four strings")
        };
        // The wrong settings version (77) and the `!` in the member name ensure that no request changes the state.
        let refusals = [
            fixture
                .service
                .preview_failover(tonic::Request::new(wire::PreviewFailoverRequest {
                    to: to.clone(),
                }))
                .await
                .err(),
            fixture
                .service
                .check_settings(tonic::Request::new(wire::CheckSettingsRequest {
                    assignments: vec![assignment(key, value)],
                }))
                .await
                .err(),
            fixture
                .service
                .change_settings(tonic::Request::new(wire::ChangeSettingsRequest {
                    request: request.clone(),
                    version: 77,
                    assignments: vec![assignment(key, value)],
                }))
                .await
                .err(),
            fixture
                .service
                .remove_member(tonic::Request::new(wire::RemoveMemberRequest {
                    request: request.clone(),
                    name: format!("{to}!"),
                }))
                .await
                .err(),
        ];
        for status in refusals.into_iter().flatten() {
            assert!(!status.message().is_empty());
            assert!(status.metadata().contains_key("pgctl-id"), "{status:?}");
        }
    }
    assert_state_unchanged(&fixture.consensus);
}
