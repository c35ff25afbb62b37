//! Tests of the health check HTTP server over real sockets, with a manual clock.
//!
//! The clock starts at 1000 ms, with the snapshot of a primary whose lease (its permission to be primary) ends at 3000
//! ms.

use super::http::{Clock, HttpLimits, HttpServer};
use super::listen;
use agent_core::cluster::{ClusterState, Member, MemberKind};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::{ClockReading, MonoTime};
use agent_core::view::{ClusterView, PgObservation, PrimaryView, Server};
use agent_health::{HealthSnapshot, HeldLease, Probe, RequestTime};
use pg_formats::{Position, TimelineHistory};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use trust::OptionalTlsAcceptor;

pub(super) const DEADLINE: Duration = Duration::from_secs(20);

/// An HTTP server whose clock advances only when the test sets it.
pub(super) struct HttpFixture {
    pub(super) server: HttpServer,
    clock_ms: Arc<AtomicU64>,
    pub(super) snapshots: watch::Sender<Arc<HealthSnapshot>>,
}

fn reading(ms: u64) -> ClockReading {
    ClockReading {
        boot_ns: ms * 1_000_000,
        raw_ns: ms * 1_000_000,
    }
}

/// Returns the snapshot of a primary at time `at_ms`, with 2 s of its lease left.
pub(super) fn primary_snapshot(at_ms: u64) -> HealthSnapshot {
    let node = NodeId(1);
    let member = Member {
        name: "n1".to_owned(),
        kind: MemberKind::Data,
        peer: "n1:7432".to_owned(),
        http: "n1:8008".to_owned(),
        postgres: "n1:5432".to_owned(),
        tags: BTreeMap::new(),
        nofailover: false,
    };
    let primary = PrimaryView {
        position: Position::default(),
        history: TimelineHistory {
            timeline: Position::default().timeline,
            switches: Vec::new(),
        },
        synchronous_standby_names: String::new(),
        standbys: Vec::new(),
        read_only: false,
    };
    let pg = PgObservation::new(Server::Primary(primary), 150_000);
    HealthSnapshot {
        membership: Default::default(),
        patroni_compatible: false,
        taken: Default::default(),
        server_started: None,
        node,
        last_known: Default::default(),
        name: "n1".to_owned(),
        state: Arc::new(ClusterState {
            members: BTreeMap::from([(node, member)]),
            epoch: Epoch(1),
            holder: Some(node),
            ..ClusterState::default()
        }),
        probe: Some(Probe {
            at: MonoTime(at_ms),
            pg: Arc::new(pg),
        }),
        lease: Some(HeldLease {
            epoch: Epoch(1),
            deadline: reading(at_ms + 2_000),
        }),
        client_gate_open: true,
        fencing: false,
        awaits_admission: false,
        heartbeat: MonoTime(at_ms),
        view: Arc::new(ClusterView::default()),
        raft_leader: Some(node),
        log_writes: None,
        agent_version: "0.1.0".to_owned(),
    }
}

pub(super) fn http_fixture(limits: HttpLimits) -> HttpFixture {
    fixture_with_tls(None, limits)
}

fn fixture_with_tls(tls_acceptor: Option<Arc<OptionalTlsAcceptor>>, limits: HttpLimits) -> HttpFixture {
    let clock_ms = Arc::new(AtomicU64::new(1_000));
    let (snapshots, newest) = watch::channel(Arc::new(primary_snapshot(1_000)));
    let now = Arc::clone(&clock_ms);
    let clock: Clock = Arc::new(move || {
        let ms = now.load(Ordering::SeqCst);
        RequestTime {
            reading: reading(ms),
            mono: MonoTime(ms),
        }
    });
    let listener = listen("http.listen", "127.0.0.1:0".parse().expect("an address")).expect("a free port");
    let server = HttpServer::start(listener, tls_acceptor, limits, newest, clock).expect("a thread");
    HttpFixture {
        server,
        clock_ms,
        snapshots,
    }
}

impl HttpFixture {
    pub(super) fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.server.address()).expect("the port is open");
        stream.set_read_timeout(Some(DEADLINE)).expect("a socket");
        stream
    }

    /// Sends `request` and returns everything received until the server closes the connection.
    fn send_raw(&self, request: &[u8]) -> String {
        let mut stream = self.connect();
        // The server may close the connection before the request is fully written.
        let _ = stream.write_all(request);
        let _ = stream.shutdown(Shutdown::Write);
        let mut bytes = Vec::new();
        let _ = stream.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    }

    pub(super) fn send_request(&self, method: &str, target: &str) -> (u16, String) {
        let response = self.send_raw(
            format!("{method} {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").as_bytes(),
        );
        let status = response.split(' ').nth(1).and_then(|code| code.parse().ok());
        (
            status.unwrap_or_else(|| panic!("no status in {response:?}")),
            response,
        )
    }
}

fn body(response: &str) -> &str {
    response.split_once("\r\n\r\n").map_or("", |(_, body)| body)
}

#[tokio::test]
async fn serves_tls_and_plaintext_on_one_port() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let key = rcgen::KeyPair::generate().expect("a key");
    let certificate = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
    let certificate = certificate.self_signed(&key).expect("signed").pem();
    let write = |name: &str, text: &str| {
        let file = dir.path().join(name);
        std::fs::write(&file, text).expect("written");
        file
    };
    let tls_acceptor =
        OptionalTlsAcceptor::open(&write("crt", &certificate), &write("key", &key.serialize_pem()))
            .expect("usable");
    let fixture = fixture_with_tls(Some(Arc::new(tls_acceptor)), HttpLimits::default());
    let request = b"GET /liveness HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    assert!(fixture.send_raw(request).starts_with("HTTP/1.1 200"));
    let stream = tokio::net::TcpStream::connect(fixture.server.address())
        .await
        .expect("open");
    let tls = pg_client::tls::Tls::verifying(&certificate).expect("load the CA certificate");
    let mut stream = tls
        .connect("localhost", stream)
        .await
        .expect("verify the server's certificate");
    stream.write_all(request).await.expect("send the request");
    let mut response = Vec::new();
    // The server may close the connection without a TLS `close_notify`.
    let _ = stream.read_to_end(&mut response).await;
    assert!(
        response.starts_with(b"HTTP/1.1 200"),
        "{}",
        String::from_utf8_lossy(&response)
    );
}

#[test]
fn head_and_options_return_status_without_body() {
    let fixture = http_fixture(HttpLimits::default());
    let (status, get) = fixture.send_request("GET", "/primary");
    assert_eq!(status, 200, "{get}");
    assert!(body(&get).contains("\"role\":\"primary\""), "{get}");
    let (status, head) = fixture.send_request("HEAD", "/primary");
    assert_eq!((status, body(&head)), (200, ""));
    assert!(
        head.contains(&format!("content-length: {}", body(&get).len())),
        "{head}"
    );
    let (status, options) = fixture.send_request("OPTIONS", "/primary");
    assert_eq!((status, body(&options)), (200, ""));
    assert!(options.contains("allow: GET, HEAD, OPTIONS"), "{options}");
    assert_eq!(fixture.send_request("OPTIONS", "/replica").0, 503);
    assert_eq!(fixture.send_request("HEAD", "/replica").0, 503);
}

#[test]
fn answers_haproxy_default_check() {
    let fixture = http_fixture(HttpLimits::default());
    let response = fixture.send_raw(b"OPTIONS /primary HTTP/1.0\r\n\r\n");
    assert!(response.starts_with("HTTP/1.0 200"), "{response}");
}

#[test]
fn other_methods_paths_and_parameters_are_refused() {
    let fixture = http_fixture(HttpLimits::default());
    for method in ["POST", "PUT", "PATCH", "DELETE", "BREW"] {
        let (status, response) = fixture.send_request(method, "/config");
        assert_eq!(status, 405, "{method}");
        assert!(response.contains("allow: GET, HEAD, OPTIONS"), "{response}");
    }
    assert_eq!(fixture.send_request("GET", "/nothing").0, 404);
    let (status, response) = fixture.send_request("GET", "/replica?lag=far");
    assert_eq!(status, 400);
    assert!(body(&response).contains("\"parameter\":\"lag\""), "{response}");
}

#[test]
fn supports_keep_alive() {
    let fixture = http_fixture(HttpLimits::default());
    let mut stream = fixture.connect();
    for _ in 0..3 {
        stream
            .write_all(b"HEAD /primary HTTP/1.1\r\nHost: x\r\n\r\n")
            .expect("open");
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).expect("an answer");
            response.push(byte[0]);
        }
        assert!(response.starts_with(b"HTTP/1.1 200"));
    }
}

#[test]
fn garbage_does_not_affect_other_clients() {
    let fixture = http_fixture(HttpLimits::default());
    // The inputs are a TLS ClientHello, a PostgreSQL SSLRequest, an incomplete request, blank lines and two oversized
    // inputs.
    let long = [b"GET /".as_slice(), &[b'a'; 100_000], b" HTTP/1.1\r\n\r\n"].concat();
    for garbage in [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".as_slice(),
        b"\0\0\0\x08\x04\xd2\x16\x2f",
        b"GET\r\n\r\n",
        b"\r\n\r\n\r\n\r\n",
        &long,
        &[0xff; 70_000],
    ] {
        let response = fixture.send_raw(garbage);
        assert!(
            response.is_empty() || response.starts_with("HTTP/1.1 4"),
            "{response}"
        );
    }
    assert_eq!(fixture.send_request("GET", "/primary").0, 200);
}

#[test]
fn idle_connections_do_not_block_new_ones() {
    let fixture = http_fixture(HttpLimits {
        connections: 20,
        idle: DEADLINE * 10,
    });
    let silent: Vec<TcpStream> = (0..100).map(|_| fixture.connect()).collect();
    for _ in 0..20 {
        assert_eq!(fixture.send_request("GET", "/primary").0, 200);
    }
    drop(silent);
}

#[test]
fn closes_idle_connections() {
    let fixture = http_fixture(HttpLimits {
        idle: Duration::from_millis(50),
        ..HttpLimits::default()
    });
    let mut silent = fixture.connect();
    let mut half = fixture.connect();
    half.write_all(b"GET /primary HTT").expect("open");
    for stream in [&mut silent, &mut half] {
        let mut rest = Vec::new();
        // EOF and a reset are both acceptable, but a client-side timeout is not.
        if let Err(error) = stream.read_to_end(&mut rest) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
    }
}

#[test]
fn checks_fail_until_stale_snapshot_is_replaced() {
    let fixture = http_fixture(HttpLimits::default());
    assert_eq!(fixture.send_request("GET", "/primary").0, 200);
    // Shortly before the lease ends, the node is still healthy but no longer reported as the primary.
    fixture.clock_ms.store(2_900, Ordering::SeqCst);
    let (status, response) = fixture.send_request("GET", "/primary");
    assert_eq!(status, 503);
    assert!(response.contains("lease-is-held"), "{response}");
    assert_eq!(fixture.send_request("GET", "/health").0, 200);
    // Later, the snapshot itself is too old, so the other checks fail too.
    fixture.clock_ms.store(4_100, Ordering::SeqCst);
    assert_eq!(fixture.send_request("GET", "/health").0, 503);
    assert_eq!(fixture.send_request("GET", "/liveness").0, 503);
    fixture.snapshots.send_replace(Arc::new(primary_snapshot(4_100)));
    assert_eq!(fixture.send_request("GET", "/primary").0, 200);
}

#[test]
fn check_for_the_primary_waits_for_a_promotion_but_not_forever() {
    let fixture = http_fixture(HttpLimits::default());
    let promoting = HealthSnapshot {
        client_gate_open: false,
        ..primary_snapshot(1_000)
    };
    fixture.snapshots.send_replace(Arc::new(promoting));
    assert_eq!(fixture.send_request("GET", "/primary").0, 503);
    let receivers = fixture.snapshots.receiver_count();
    std::thread::scope(|scope| {
        let check = scope.spawn(|| fixture.send_request("GET", "/primary").0);
        // A waiting check has its own receiver.
        while fixture.snapshots.receiver_count() == receivers && !check.is_finished() {
            std::thread::sleep(Duration::from_millis(1));
        }
        fixture.snapshots.send_replace(Arc::new(primary_snapshot(1_000)));
        assert_eq!(check.join().expect("no panic"), 200);
    });
}

#[test]
fn snapshot_expires_after_its_sender_is_dropped() {
    let HttpFixture {
        server,
        clock_ms,
        snapshots,
    } = http_fixture(HttpLimits::default());
    drop(snapshots);
    let (snapshots, _) = watch::channel(Arc::new(primary_snapshot(0)));
    let fixture = HttpFixture {
        server,
        clock_ms,
        snapshots,
    };
    assert_eq!(fixture.send_request("GET", "/primary").0, 200);
    fixture.clock_ms.store(60_000, Ordering::SeqCst);
    assert_eq!(fixture.send_request("GET", "/primary").0, 503);
}

#[test]
fn counts_requests_in_metrics() {
    let fixture = http_fixture(HttpLimits::default());
    fixture.send_request("GET", "/replica");
    let (_, page) = fixture.send_request("GET", "/metrics");
    assert!(page.contains("\npgctl_http_requests_total 2\n"), "{page}");
    assert!(page.contains("\npgctl_http_refusals_total 1\n"), "{page}");
}

#[test]
fn drop_releases_the_port() {
    let fixture = http_fixture(HttpLimits::default());
    let address = fixture.server.address();
    let idle = fixture.connect();
    drop(fixture);
    let began = Instant::now();
    while let Err(error) = listen("http.listen", address) {
        assert!(began.elapsed() < DEADLINE, "{error}");
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(idle);
}
