//! Tests mutual TLS authentication with cluster secrets, user credentials and an external PKI.
//!
//! `refresh` reloads credentials from their files, and returns whether they have changed.

use super::*;
use crate::issue_credential;
use std::fs;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// A temporary directory for secret and credential files.
struct Files(TempDir);

impl Files {
    fn new() -> Files {
        Files(tempfile::tempdir().expect("a temporary directory"))
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(name);
        fs::write(&path, text).expect("the file should be written");
        path
    }

    /// Writes a newly generated cluster secret to the file `name`.
    fn secret(&self, name: &str) -> PathBuf {
        self.write(name, &secret().to_line())
    }
}

fn secret() -> Secret {
    Secret::generate().expect("the secret should be generated")
}

/// Loads an agent's credentials from a cluster secret file.
fn agent(file: &Path) -> Credentials {
    Credentials::open(file, Principal::Agent).expect("the secret file should load")
}

/// Loads a user's credentials. With a cluster secret, the user is the admin `annb`. With a credential file, its name
/// and role apply.
fn user_credentials(file: &Path) -> Credentials {
    Credentials::open(file, Principal::Admin("Ann B.".to_owned())).expect("the credentials should load")
}

/// Connects `client` to `server` and sends one byte back, to confirm that both sides accepted. Returns the caller that
/// the server identified.
async fn handshake(client: &Credentials, server: &Credentials) -> std::io::Result<Caller> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("the socket should have an address");
    let serve = async {
        let (stream, _) = listener.accept().await.expect("a client should connect");
        let (mut stream, caller) = server.accept(stream).await?;
        stream.write_all(b"!").await?;
        // Keep the connection open until the client has read the byte.
        let _ = stream.read(&mut [0]).await;
        std::io::Result::Ok(caller)
    };
    let call = async {
        let stream = TcpStream::connect(address)
            .await
            .expect("the listener should accept the connection");
        let mut stream = client.connect(stream).await?;
        let mut byte = [0];
        stream.read_exact(&mut byte).await?;
        std::io::Result::Ok(())
    };
    let (served, called) = tokio::join!(serve, call);
    called.and(served)
}

#[tokio::test]
async fn agents_and_admins_with_same_secret_authenticate() {
    let files = Files::new();
    let secret_file = files.secret("own");
    let caller = handshake(&agent(&secret_file), &agent(&secret_file))
        .await
        .expect("the handshake should succeed");
    assert_eq!(caller.role, Role::Agent);
    let caller = handshake(&user_credentials(&secret_file), &agent(&secret_file))
        .await
        .expect("the handshake should succeed");
    assert_eq!(caller.to_string(), "annb (admin)");
}

/// Credentials issued by earlier releases, named by commit, must keep working. `tests/released/README.md` describes the
/// fixtures.
#[tokio::test]
async fn credentials_of_released_commits_are_accepted() {
    check_released("869b924").await;
    check_released("48344fd7").await;
    check_released("c126b319").await;
    check_released("a3a83a81").await;
}

#[tokio::test]
async fn join_tokens_of_released_commits_are_accepted() {
    check_join_token("c126b319", None).await;
    check_join_token("a3a83a81", Some(2)).await;
}

async fn check_join_token(commit: &str, uses: Option<u8>) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/released")
        .join(commit);
    let token = fs::read_to_string(dir.join("join.token")).expect("the file should be readable");
    let credential = crate::join_token::decode(&token).expect("the token should be complete");
    let files = Files::new();
    let client = user_credentials(&files.write("joiner.access", &credential));
    let caller = handshake(&client, &agent(&dir.join("cluster.key")))
        .await
        .expect("the handshake should succeed");
    assert_eq!(caller.role, Role::Joiner);
    assert!(caller.name.as_deref().is_some_and(crate::join_token::is_name));
    assert_eq!(caller.name.as_deref().and_then(crate::join_token::uses), uses);
}

/// Asserts that the secret and credential files that `commit` wrote still give the same CA and authenticate each role.
async fn check_released(commit: &str) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/released")
        .join(commit);
    let server = agent(&dir.join("cluster.key"));
    // Clients have stored this CA certificate as their `sslrootcert`.
    let ca = fs::read_to_string(dir.join("server-ca.crt")).expect("the file should be readable");
    assert_eq!(server.server_ca_pem(), ca);
    for role in ["viewer", "operator", "admin"] {
        let client = user_credentials(&dir.join(format!("{role}.access")));
        let caller = handshake(&client, &server)
            .await
            .expect("the handshake should succeed");
        assert_eq!(caller.to_string(), format!("ann ({role})"));
    }
}

/// Writes the files of an external PKI, with a certificate for `name`. `authority` is the result of `external_ca`. Each
/// call overwrites the previous files.
fn write_pki_files(
    files: &Files,
    authority: &(rcgen::Certificate, rcgen::Issuer<'static, rcgen::KeyPair>),
    name: &str,
) -> PkiFiles {
    let key = rcgen::KeyPair::generate().expect("the key should be generated");
    let names = vec!["db1.example.com".to_owned(), name.to_owned()];
    let params = rcgen::CertificateParams::new(names).expect("the certificate names should be valid");
    let certificate = params
        .signed_by(&key, &authority.1)
        .expect("signing should succeed");
    PkiFiles {
        ca: files.write("ca.crt", &authority.0.pem()),
        certificate: files.write("own.crt", &certificate.pem()),
        key: files.write("own.key", &key.serialize_pem()),
    }
}

/// Creates a certificate authority, and returns its certificate and its signer.
fn external_ca() -> (rcgen::Certificate, rcgen::Issuer<'static, rcgen::KeyPair>) {
    let key = rcgen::KeyPair::generate().expect("the key should be generated");
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    (
        params.self_signed(&key).expect("signing should succeed"),
        rcgen::Issuer::new(params, key),
    )
}

#[tokio::test]
async fn authenticates_with_external_pki() {
    let (files, authority) = (Files::new(), external_ca());
    let agent_files = write_pki_files(&files, &authority, Caller::AGENT);
    let agent = Credentials::from_pki(agent_files.clone()).expect("the credentials should load");
    let caller = handshake(&agent, &agent)
        .await
        .expect("the handshake should succeed");
    assert_eq!(caller.role, Role::Agent);
    // A user's file contains the certificate, the key and the CA.
    let (other_files, other_authority) = (Files::new(), external_ca());
    let ann = write_pki_files(&other_files, &authority, "ann.viewer.pgctl.internal");
    let text = [&ann.certificate, &ann.key, &ann.ca]
        .map(|file| fs::read_to_string(file).expect("the file should be readable"));
    let ann = user_credentials(&other_files.write("ann", &text.concat()));
    let caller = handshake(&ann, &agent)
        .await
        .expect("the handshake should succeed");
    assert_eq!(caller.to_string(), "ann (viewer)");
    // An agent whose certificate comes from another authority is rejected.
    let foreign_agent = Credentials::from_pki(write_pki_files(&other_files, &other_authority, Caller::AGENT))
        .expect("the credentials should load");
    assert!(handshake(&foreign_agent, &agent).await.is_err());
    // A certificate for another name does not authenticate an agent.
    let wrong = Credentials::from_pki(write_pki_files(&other_files, &authority, "www.example.com")).err();
    let wrong = wrong
        .expect("a certificate for another name should be rejected")
        .to_string();
    assert!(wrong.contains(Caller::AGENT), "{wrong}");
    // Renew the certificate while it is in use. A partly written file is rejected, and a complete one is loaded.
    assert!(!agent.refresh().expect("the credentials should load"));
    fs::write(&agent_files.certificate, "half a file").expect("the write should succeed");
    assert!(agent.refresh().is_err());
    assert!(
        handshake(&agent, &agent).await.is_ok(),
        "the previous certificate remains in use"
    );
    write_pki_files(&files, &authority, Caller::AGENT);
    assert!(agent.refresh().expect("the renewed certificate should load"));
    assert!(handshake(&agent, &agent).await.is_ok());
}

#[tokio::test]
async fn different_secret_gives_a_clear_error() {
    let files = Files::new();
    let (secret_file, other) = (files.secret("own"), files.secret("other"));
    let refused = handshake(&agent(&other), &agent(&secret_file))
        .await
        .expect_err("the handshake should fail with a different secret");
    assert!(
        refused.to_string().contains("different cluster secret"),
        "{refused}"
    );
}

#[tokio::test]
async fn user_credential_has_role_and_expiration() {
    let files = Files::new();
    let secret_file = files.secret("own");
    let issue = |role, until| {
        files.write(
            "access",
            &issue_credential(&secret_file, "bob", role, until).expect("the credential should be issued"),
        )
    };
    let later = SystemTime::UNIX_EPOCH + Duration::from_secs(50_000_000_000);
    let file = issue(Role::Operator, later);
    let caller = handshake(&user_credentials(&file), &agent(&secret_file))
        .await
        .expect("the handshake should succeed");
    assert_eq!(
        (caller.role, caller.name.as_deref()),
        (Role::Operator, Some("bob"))
    );
    assert!(
        Credentials::open(&file, Principal::Agent).is_err(),
        "an agent cannot use a user credential"
    );
    let expired = SystemTime::UNIX_EPOCH + Duration::from_secs(1);
    let file = issue(Role::Operator, expired);
    let refused = handshake(&user_credentials(&file), &agent(&secret_file))
        .await
        .expect_err("an expired credential should be rejected");
    assert!(
        refused.to_string().to_lowercase().contains("expired"),
        "{refused}"
    );
    // A credential cannot be issued for the agent role, or for an invalid name.
    assert!(issue_credential(&secret_file, "bob", Role::Agent, later).is_err());
    for name in ["", "Bob", "a.b", "-a", "a-", "a b"] {
        assert!(
            issue_credential(&secret_file, name, Role::Viewer, later).is_err(),
            "{name:?}"
        );
    }
}

/// A secret is rotated in steps: old only, old then new, new then old, and new only. Agents that are one step apart
/// must accept each other.
#[tokio::test]
async fn adjacent_rotation_steps_accept_each_other() {
    let files = Files::new();
    let (old, new) = (secret().to_line(), secret().to_line());
    let steps = [
        old.clone(),
        format!("{old}\n{new}\n"),
        format!("{new}\n{old}"),
        new,
    ];
    // The agent `ahead` reloads the file "first" at each step. The agent `late` is one step behind, and is created
    // anew from the file "second". That name first holds the path of the file, and then the agent.
    let ahead_file = files.write("first", "");
    fs::write(&ahead_file, &steps[0]).expect("the file should be written");
    let (ahead, late_file) = (agent(&ahead_file), files.write("second", &steps[0]));
    for (step_index, step) in steps.iter().enumerate().skip(1) {
        let late = files.write("second", &steps[step_index - 1]);
        assert_eq!(late, late_file);
        // File timestamps may be coarse, so make the length differ.
        fs::write(&ahead_file, format!("{step}\n# step {}", "x".repeat(step_index)))
            .expect("the file should be written");
        assert!(ahead.refresh().expect("the credentials should load"));
        assert!(
            !ahead.refresh().expect("the check should succeed"),
            "the file is unchanged"
        );
        let late = agent(&late);
        handshake(&ahead, &late)
            .await
            .expect("the agent on the previous step accepts");
        handshake(&late, &ahead)
            .await
            .expect("the agent on the next step accepts");
    }
    // An invalid file fails to load, and the agent keeps the secret of the last step.
    fs::write(&ahead_file, "rubbish").expect("the file should be written");
    assert!(ahead.refresh().is_err());
    let late = files.write("second", &steps[3]);
    handshake(&ahead, &agent(&late))
        .await
        .expect("the previous secret remains in use");
}

#[tokio::test]
async fn reports_server_without_tls() {
    let files = Files::new();
    let client = agent(&files.secret("own"));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("the socket should have an address");
    let answer = async {
        let (mut stream, _) = listener.accept().await.expect("a client should connect");
        // The SETTINGS frame that a plaintext HTTP/2 server sends first.
        stream
            .write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0])
            .await
            .expect("the write should succeed");
        let _ = stream.read(&mut [0; 1_000]).await;
    };
    let stream = TcpStream::connect(address)
        .await
        .expect("the listener should accept the connection");
    let (refused, ()) = tokio::join!(client.connect(stream), answer);
    let refused = refused
        .expect_err("the handshake with a plaintext server should fail")
        .to_string();
    assert!(refused.to_string().contains("does not accept TLS"), "{refused}");
}

#[tokio::test]
async fn expiry_and_secret_removal_affect_connected_users_only() {
    let files = Files::new();
    let secret_file = files.secret("own");
    let server = agent(&secret_file);
    let end_ms = 9_000_000_000_000;
    let end = SystemTime::UNIX_EPOCH + Duration::from_millis(end_ms);
    let credential =
        issue_credential(&secret_file, "ann", Role::Viewer, end).expect("the credential should be issued");
    let ann = handshake(&user_credentials(&files.write("ann", &credential)), &server)
        .await
        .expect("the handshake should succeed");
    let peer = handshake(&agent(&secret_file), &server)
        .await
        .expect("the handshake should succeed");
    // `verify` checks an already connected caller at a given time. The user's credential expires after `end_ms`.
    assert!(server.verify(&ann, end_ms).is_ok());
    assert!(matches!(
        server.verify(&ann, end_ms + 1_000),
        Err(TrustError::Expired)
    ));
    // A server with a new secret no longer trusts the connected user, but still accepts the connected agent.
    let rotated = agent(&files.secret("new"));
    assert!(matches!(rotated.verify(&ann, end_ms), Err(TrustError::Untrusted)));
    assert!(rotated.verify(&peer, end_ms).is_ok());
}

#[tokio::test]
async fn a_connection_between_agents_ends_with_its_secret_on_either_side() {
    for replaced in ["client", "server"] {
        let files = Files::new();
        let (old, new) = (secret().to_line(), secret().to_line());
        let trusts = ["client", "server"].map(|name| crate::Trust {
            credentials: Some(Arc::new(agent(&files.write(name, &old)))),
            plaintext: false,
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("the socket should have an address");
        let accept = async { trusts[1].accept(listener.accept().await?.0).await };
        let (client, server) = tokio::join!(trusts[0].connect(|| TcpStream::connect(address)), accept);
        let mut streams = [client.expect("a connection"), server.expect("a connection").0];
        let side = usize::from(replaced == "server");
        for (content, is_open) in [(format!("{new}\n{old}"), true), (new.clone(), false)] {
            files.write(replaced, &content);
            let credentials = trusts[side].credentials.as_ref().expect("credentials");
            assert!(credentials.refresh().expect("the file should load"));
            let wait = Duration::from_secs(if is_open { 3 } else { 60 });
            let read = tokio::time::timeout(wait, streams[side].read(&mut [0])).await;
            let kind = read.ok().and_then(|read| Some(read.err()?.kind()));
            assert_eq!(
                kind,
                (!is_open).then_some(io::ErrorKind::PermissionDenied),
                "{replaced}"
            );
        }
    }
}
