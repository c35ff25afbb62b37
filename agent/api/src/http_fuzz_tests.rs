//! Tests the HTTP server with malformed requests and misbehaving clients.

use super::http::HttpLimits;
use super::http_tests::{DEADLINE, HttpFixture, http_fixture, primary_snapshot};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Requests that must fail on a node that is not the primary, in the forms that real clients send.
const FAILING_REQUESTS: &[&str] = &[
    "GET /primary HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",
    "OPTIONS /primary HTTP/1.0\r\n\r\n",
    "HEAD / HTTP/1.1\r\nHost: x\r\n\r\nGET /primary HTTP/1.1\r\nHost: x\r\n\r\nGET /leader HTTP/1.1\r\nHost: x\r\n\r\n",
    "GET /primary?tag_zone=eu%2Dwest&lag=16MB HTTP/1.1\r\nHost: x\r\nUser-Agent: check/1.0\r\nAccept: */*\r\n\r\n",
    "GET http://x:8008/primary?lag=1MB HTTP/1.1\r\nHost: x\r\n\r\n",
    "POST /primary HTTP/1.1\r\nHost: x\r\nContent-Length: 11\r\n\r\nGET / HTTP/",
    "PUT /leader HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
    "GET /primary HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nUpgrade: h2c\r\nConnection: Upgrade\r\n\r\n",
];

/// How a client sends its request and reads the response.
#[derive(Debug, Clone, Copy)]
enum ClientBehavior {
    /// Sends the whole request, then reads until the connection closes.
    Complete,
    /// Sends the request in small pieces with pauses.
    Slow,
    /// Disconnects without reading.
    Disconnect,
    /// Keeps the connection open and idle.
    Idle,
}

/// Generates corrupted, valid, random and oversized requests. `mangled::bytes` corrupts valid input.
fn request() -> impl Strategy<Value = Vec<u8>> {
    let valid = || prop::sample::select(FAILING_REQUESTS);
    prop_oneof![
        6 => valid().prop_flat_map(|request| mangled::bytes(request.as_bytes())),
        1 => valid().prop_map(|request| request.as_bytes().to_vec()),
        1 => prop::collection::vec(any::<u8>(), 0..300),
        1 => (valid(), 1..40_usize).prop_map(|(request, times)| {
            // The larger sizes exceed the header limit.
            let header = format!("\r\nX-Padding: {}\r\n", "y".repeat(times * 1_000));
            request.replacen("\r\n", &header, 1).into_bytes()
        }),
        1 => (valid(), 1..400_usize).prop_map(|(request, times)| {
            request.replacen("\r\n", &format!("\r\n{}", "A: b\r\n".repeat(times)), 1).into_bytes()
        }),
    ]
}

fn behavior() -> impl Strategy<Value = ClientBehavior> {
    prop_oneof![
        12 => Just(ClientBehavior::Complete),
        1 => Just(ClientBehavior::Slow),
        3 => Just(ClientBehavior::Disconnect),
        2 => Just(ClientBehavior::Idle),
    ]
}

/// Starts a server whose node is not the primary.
fn standby(limits: HttpLimits) -> HttpFixture {
    let fixture = http_fixture(limits);
    let mut snapshot = primary_snapshot(1_000);
    snapshot.lease = None;
    snapshot.client_gate_open = false;
    std::sync::Arc::make_mut(&mut snapshot.state).holder = Some(agent_core::ids::NodeId(2));
    fixture.snapshots.send_replace(Arc::new(snapshot));
    fixture
}

/// Returns the response, and the connection if it must stay open.
fn send(fixture: &HttpFixture, request: &[u8], behavior: ClientBehavior) -> (Vec<u8>, Option<TcpStream>) {
    let mut stream = fixture.connect();
    let piece_length = match behavior {
        ClientBehavior::Slow => request.len().div_ceil(4).max(1),
        _ => request.len().max(1),
    };
    for piece in request.chunks(piece_length) {
        // The server may close the connection at any point.
        if stream.write_all(piece).is_err() {
            break;
        }
        if matches!(behavior, ClientBehavior::Slow) {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
    let mut answer = Vec::new();
    match behavior {
        ClientBehavior::Disconnect => (answer, None),
        ClientBehavior::Idle => (answer, Some(stream)),
        ClientBehavior::Complete | ClientBehavior::Slow => {
            let _ = stream.shutdown(Shutdown::Write);
            if let Err(error) = stream.read_to_end(&mut answer) {
                assert!(
                    !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
                    "the server did not finish its response to {:?}",
                    String::from_utf8_lossy(request)
                );
            }
            (answer, None)
        }
    }
}

/// Polls `/liveness` until `stop` is set, counting requests in `poll_count`. Returns the longest response time.
fn poll_liveness(fixture: &HttpFixture, stop: &AtomicBool, poll_count: &AtomicU64) -> Duration {
    let mut slowest = Duration::ZERO;
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        let (status, answer) = fixture.send_request("GET", "/liveness");
        assert_eq!(status, 200, "{answer}");
        slowest = slowest.max(began.elapsed());
        poll_count.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(1));
    }
    slowest
}

#[test]
fn survives_corrupt_requests_without_reporting_primary() {
    let fixture = standby(HttpLimits {
        connections: 64,
        ..HttpLimits::default()
    });
    let (stop, poll_count) = (AtomicBool::new(false), AtomicU64::new(0));
    let slowest = std::thread::scope(|scope| {
        // A health check polls throughout, while the loop verifies that no request gets a success status.
        let watcher = scope.spawn(|| poll_liveness(&fixture, &stop, &poll_count));
        let mut runner = TestRunner::new(mangled::cases(3_000));
        let (cases_strategy, mut idle_connections) = ((request(), behavior()), VecDeque::new());
        let cases = runner.config().cases;
        for _ in 0..cases {
            let (request, behavior) = cases_strategy.new_tree(&mut runner).expect("a case").current();
            let (answer, kept_open) = send(&fixture, &request, behavior);
            let text = String::from_utf8_lossy(&answer);
            assert!(answer.is_empty() || text.starts_with("HTTP/1."), "{text}");
            for line in text.lines().filter(|line| line.starts_with("HTTP/1.")) {
                let status = line.split(' ').nth(1).unwrap_or_default();
                assert!(
                    ["100", "400", "404", "405", "408", "414", "431", "503", "505"].contains(&status),
                    "{line} to {:?}",
                    String::from_utf8_lossy(&request)
                );
            }
            // Keep fewer idle connections than the server's limit.
            idle_connections.extend(kept_open);
            if idle_connections.len() > 40 {
                idle_connections.pop_front();
            }
        }
        stop.store(true, Ordering::Relaxed);
        watcher.join().expect("/liveness responded throughout")
    });
    assert!(poll_count.load(Ordering::Relaxed) > 0);
    assert!(slowest < DEADLINE, "{slowest:?}");
    assert_eq!(fixture.send_request("GET", "/primary").0, 503);
    fixture.snapshots.send_replace(Arc::new(primary_snapshot(1_000)));
    assert_eq!(
        fixture.send_request("GET", "/primary").0,
        200,
        "a primary must be reported"
    );
}

#[test]
fn closes_connection_on_oversized_headers() {
    let fixture = standby(HttpLimits::default());
    let mut stream = fixture.connect();
    stream.set_write_timeout(Some(DEADLINE)).expect("a socket");
    stream.write_all(b"GET /primary HTTP/1.1\r\nX: ").expect("open");
    let chunk = [b'y'; 64 << 10];
    // The total far exceeds the capacity of the socket buffers.
    let taken = (0..1_000)
        .take_while(|_| stream.write_all(&chunk).is_ok())
        .count();
    assert!(taken < 1_000, "the server accepted {taken} chunks of 64 KiB");
    assert_eq!(fixture.send_request("GET", "/liveness").0, 200);
}

#[test]
fn slow_clients_do_not_block_health_checks() {
    let fixture = standby(HttpLimits {
        connections: 64,
        idle: DEADLINE * 10,
    });
    let mut slow: Vec<TcpStream> = (0..60).map(|_| fixture.connect()).collect();
    for byte in b"GET /primary HTTP/1.1\r\nX-Slow: ".iter().cycle().take(200) {
        for stream in &mut slow {
            // The write fails if this connection was evicted.
            let _ = stream.write_all(&[*byte]);
        }
        if byte == &b' ' {
            assert_eq!(fixture.send_request("GET", "/liveness").0, 200);
        }
    }
    assert_eq!(fixture.send_request("GET", "/primary").0, 503);
}

proptest! {
    #[test]
    fn arbitrary_target_gets_exactly_one_response(target in "/[!-~]{0,60}") {
        thread_local! {
            static FIXTURE: HttpFixture = standby(HttpLimits::default());
        }
        FIXTURE.with(|fixture| {
            let (status, answer) = fixture.send_request("GET", &target);
            let path = target.split(['?', '#']).next().unwrap_or_default();
            prop_assert!([200, 400, 404, 503].contains(&status), "{}", answer);
            prop_assert!(status != 200 || !["/", "/primary", "/leader", "/read-write"].contains(&path), "{}", answer);
            prop_assert_eq!(answer.matches("HTTP/1.1 ").count(), 1);
            Ok(())
        })?;
    }
}
