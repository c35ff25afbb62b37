//! Tests host selection and authentication against mock servers.

use crate::conninfo::{ConninfoError, Environment, Options};
use crate::{Error, Ping, Target};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

fn resolve(string: &str) -> Result<Target, ConninfoError> {
    Target::resolve(&Options::parse(string)?, &Environment::isolated())
}

/// The names of the mock servers that received a connection, in order.
type ContactLog = Arc<Mutex<Vec<&'static str>>>;

/// Starts a server that rejects every client with SQLSTATE `code`, and records its name on each connection.
async fn rejecting_server(name: &'static str, code: &str, contacted: &ContactLog) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let port = listener
        .local_addr()
        .expect("the listener should have an address")
        .port();
    let fields = format!("SFATAL\0C{code}\0Mit is {name}\0\0");
    let length = u32::try_from(fields.len() + 4).expect("the message length should fit in u32");
    let response = [b"E", &length.to_be_bytes()[..], fields.as_bytes()].concat();
    let contacted = Arc::clone(contacted);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            contacted
                .lock()
                .expect("the mutex should not be poisoned")
                .push(name);
            let _ = stream.read(&mut [0; 500]).await;
            let _ = stream.write_all(&response).await;
        }
    });
    port
}

/// Returns a port without a listener.
async fn closed_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    listener
        .local_addr()
        .expect("the listener should have an address")
        .port()
}

#[tokio::test]
async fn tries_next_host_unless_login_is_rejected() {
    // 57P03 means that the server is starting, and 28P01 that the password is wrong.
    let contacted = ContactLog::default();
    let starting = rejecting_server("starting", "57P03", &contacted).await;
    let strict = rejecting_server("strict", "28P01", &contacted).await;
    let last = rejecting_server("last", "57P03", &contacted).await;
    let ports = format!("{},{starting},{strict},{last}", closed_port().await);
    let string =
        format!("host=127.0.0.1,127.0.0.1,127.0.0.1,127.0.0.1 port={ports} user=ann sslmode=disable");
    let server = resolve(&string).expect("the connection string should be valid");
    let refused = server
        .connect()
        .await
        .map(drop)
        .expect_err("the attempt should be rejected")
        .to_string();
    assert_eq!(
        *contacted.lock().expect("the mutex should not be poisoned"),
        ["starting", "strict"]
    );
    assert!(
        refused.contains("it is strict") && refused.contains("it is starting"),
        "{refused}"
    );
}

#[tokio::test]
async fn rejects_unsupported_options() {
    for (string, word) in [
        ("gssencmode=require", "gssencmode"),
        ("min_protocol_version=3.2", "min_protocol_version"),
        ("sslmode=verify", "invalid sslmode value"),
        ("connect_timeout=soon", "invalid integer value"),
    ] {
        let refused = resolve(string).expect_err(string).to_string();
        assert!(refused.contains(word), "{string}: {refused}");
    }
    let usual = "min_protocol_version=3.0 replication=off gssencmode=prefer channel_binding=require sslcrl=x";
    assert_eq!(
        resolve(usual)
            .expect("the connection string should be valid")
            .ineffective_options(),
        ["gssencmode"]
    );
}

#[tokio::test]
async fn requirepeer_rejects_socket_of_other_user() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join(".s.PGSQL.5432");
    let _listener = tokio::net::UnixListener::bind(path).expect("the socket should be bound");
    let string = format!(
        "host={} user=ann requirepeer=nobody-of-this-name",
        dir.path().display()
    );
    let server = resolve(&string).expect("the connection string should be valid");
    let refused = server
        .connect()
        .await
        .map(drop)
        .expect_err("the attempt should be rejected")
        .to_string();
    assert!(refused.contains("actual peer user name"), "{refused}");
}

/// Starts a server that sends the protocol messages `response` to one client. The task returns all bytes that the
/// client sends after the startup packet.
async fn scripted(response: &'static [u8]) -> (Target, tokio::task::JoinHandle<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let port = listener
        .local_addr()
        .expect("the listener should have an address")
        .port();
    let task = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.expect("a client should connect");
        // Skip the startup packet. Its length includes the four bytes of the length itself.
        for _ in 4..stream
            .read_u32()
            .await
            .expect("the client should send the packet length")
        {
            stream
                .read_u8()
                .await
                .expect("the client should send a startup packet");
        }
        stream
            .write_all(response)
            .await
            .expect("the response should be sent");
        stream.shutdown().await.expect("the stream should shut down");
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest).await;
        rest
    });
    let target = Target::tcp("127.0.0.1", port, "ann").with("password", "secret");
    (target.with("sslmode", "disable"), task)
}

#[tokio::test]
async fn a_forbidden_method_gets_no_password() {
    for (name, value) in [
        ("require_auth", "scram-sha-256"),
        ("require_auth", "!password"),
        ("channel_binding", "require"),
    ] {
        // The server requests a cleartext password.
        let (target, received) = scripted(b"R\0\0\0\x08\0\0\0\x03").await;
        let error = target
            .with(name, value)
            .connect()
            .await
            .map(drop)
            .expect_err(value);
        assert!(matches!(error.last, Error::Authentication(_)), "{error}");
        assert!(
            received
                .await
                .expect("the mock server should not panic")
                .is_empty()
        );
    }
}

#[tokio::test]
async fn an_incomplete_scram_exchange_is_rejected() {
    // The server offers SCRAM, and then sends `AuthenticationOk` without proving that it knows the password.
    let (target, _task) =
        scripted(b"R\0\0\0\x17\0\0\0\x0aSCRAM-SHA-256\0\0R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I").await;
    let error = target
        .connect()
        .await
        .map(drop)
        .expect_err("the login should be rejected");
    assert!(matches!(error.last, Error::Authentication(_)), "{error}");
}

#[tokio::test]
async fn a_login_sends_only_the_startup_packet() {
    // The server sends `AuthenticationOk` and `ReadyForQuery`.
    let (target, received) = scripted(b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I").await;
    let connection = target.connect().await.expect("the login should succeed");
    assert!(connection.into_driver().await.is_ok());
    assert!(
        received
            .await
            .expect("the mock server should not panic")
            .is_empty()
    );
}

#[tokio::test]
async fn ping_classifies_responses_as_libpq_does() {
    // The responses are a password request, a `pg_hba.conf` rejection, a server that is not ready, another protocol,
    // and nothing.
    let cases: [(&[u8], Ping); 5] = [
        (b"R\0\0\0\x08\0\0\0\x03", Ping::Accepting),
        (b"E\0\0\0\x0cC28000\0\0", Ping::Accepting),
        (b"E\0\0\0\x0cC57P03\0\0", Ping::Rejecting),
        (b"HTTP/1.1 400", Ping::NoResponse),
        (b"", Ping::NoResponse),
    ];
    for (response, expected) in cases {
        let (target, received) = scripted(response).await;
        assert_eq!(target.ping().await, expected);
        assert!(
            received
                .await
                .expect("the mock server should not panic")
                .is_empty()
        );
    }
}
