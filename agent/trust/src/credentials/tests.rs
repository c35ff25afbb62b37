use super::*;
use crate::grant;
use std::fs;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

struct Files(TempDir);

impl Files {
    fn new() -> Files {
        Files(tempfile::tempdir().expect("a temporary directory"))
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(name);
        fs::write(&path, text).expect("writable");
        path
    }

    fn secret(&self, name: &str) -> PathBuf {
        self.write(name, &secret().line())
    }
}

fn secret() -> Secret {
    Secret::generate().expect("random numbers")
}

fn agent(file: &Path) -> Credentials {
    Credentials::open(file, Who::Agent).expect("a secret")
}

fn admin(file: &Path) -> Credentials {
    Credentials::open(file, Who::Admin("Ann B.".to_owned())).expect("usable")
}

/// Connects `client` to `server` and sends one byte back, to confirm that both sides accepted. Returns the caller that
/// the server identified.
async fn meet(client: &Credentials, server: &Credentials) -> Result<Caller, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let serve = async {
        let (stream, _) = listener.accept().await.expect("a connection");
        let (mut stream, caller) = server.accept(stream).await.map_err(|error| error.to_string())?;
        stream.write_all(b"!").await.map_err(|error| error.to_string())?;
        // Keep the connection open until the client has read the byte.
        let _ = stream.read(&mut [0]).await;
        Ok::<_, String>(caller)
    };
    let call = async {
        let stream = TcpStream::connect(address).await.expect("it listens");
        let mut stream = client.connect(stream).await.map_err(|error| error.to_string())?;
        let mut byte = [0];
        stream
            .read_exact(&mut byte)
            .await
            .map_err(|error| error.to_string())?;
        Ok::<_, String>(())
    };
    let (served, called) = tokio::join!(serve, call);
    called.and(served)
}

#[tokio::test]
async fn agents_and_admins_of_one_secret_know_each_other() {
    let files = Files::new();
    let own = files.secret("own");
    let caller = meet(&agent(&own), &agent(&own)).await.expect("accepted");
    assert_eq!(caller.role, Role::Agent);
    let caller = meet(&admin(&own), &agent(&own)).await.expect("let in");
    assert_eq!(caller.to_string(), "annb (admin)");
}

/// `tests/released/README.md` describes the fixtures.
#[tokio::test]
async fn credentials_of_released_commits_are_accepted() {
    check_released("869b924").await;
    check_released("48344fd7").await;
}

async fn check_released(commit: &str) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/released")
        .join(commit);
    let server = agent(&dir.join("cluster.key"));
    // Clients have stored this CA certificate as their `sslrootcert`.
    let ca = fs::read_to_string(dir.join("server-ca.crt")).expect("readable");
    assert_eq!(server.authorities_of_servers(), ca);
    for role in ["viewer", "operator", "admin"] {
        let client = admin(&dir.join(format!("{role}.access")));
        let caller = meet(&client, &server).await.expect("accepted");
        assert_eq!(caller.to_string(), format!("ann ({role})"));
    }
}

/// Writes the files of an external PKI, with a certificate for `name`.
fn pki(
    files: &Files,
    authority: &(rcgen::Certificate, rcgen::Issuer<'static, rcgen::KeyPair>),
    name: &str,
) -> Pki {
    let key = rcgen::KeyPair::generate().expect("a key");
    let names = vec!["db1.example.com".to_owned(), name.to_owned()];
    let params = rcgen::CertificateParams::new(names).expect("names");
    let own = params.signed_by(&key, &authority.1).expect("signed");
    Pki {
        ca: files.write("ca.crt", &authority.0.pem()),
        certificate: files.write("own.crt", &own.pem()),
        key: files.write("own.key", &key.serialize_pem()),
    }
}

fn own_authority() -> (rcgen::Certificate, rcgen::Issuer<'static, rcgen::KeyPair>) {
    let key = rcgen::KeyPair::generate().expect("a key");
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    (
        params.self_signed(&key).expect("signed"),
        rcgen::Issuer::new(params, key),
    )
}

#[tokio::test]
async fn agents_know_each_other_by_an_authority_of_peoples_own() {
    let (files, authority) = (Files::new(), own_authority());
    let own = pki(&files, &authority, Caller::AGENT);
    let agent = Credentials::of_pki(own.clone()).expect("usable");
    let caller = meet(&agent, &agent).await.expect("accepted");
    assert_eq!(caller.role, Role::Agent);
    // A user's file contains the certificate, the key and the CA.
    let (there, other) = (Files::new(), own_authority());
    let ann = pki(&there, &authority, "ann.viewer.pgctl.internal");
    let text = [&ann.certificate, &ann.key, &ann.ca].map(|file| fs::read_to_string(file).expect("readable"));
    let ann = admin(&there.write("ann", &text.concat()));
    let caller = meet(&ann, &agent).await.expect("accepted");
    assert_eq!(caller.to_string(), "ann (viewer)");
    let stranger = Credentials::of_pki(pki(&there, &other, Caller::AGENT)).expect("usable");
    assert!(meet(&stranger, &agent).await.is_err());
    // A certificate for another name does not authenticate an agent.
    let wrong = Credentials::of_pki(pki(&there, &authority, "www.example.com")).err();
    let wrong = wrong.expect("refused").to_string();
    assert!(wrong.contains(Caller::AGENT), "{wrong}");
    // Renew the certificate while it is in use.
    assert!(!agent.refresh().expect("usable"));
    fs::write(&own.certificate, "half a file").expect("written");
    assert!(agent.refresh().is_err());
    assert!(meet(&agent, &agent).await.is_ok(), "the previous certificate remains in use");
    pki(&files, &authority, Caller::AGENT);
    assert!(agent.refresh().expect("usable"));
    assert!(meet(&agent, &agent).await.is_ok());
}

#[tokio::test]
async fn another_secret_is_refused_in_words() {
    let files = Files::new();
    let (own, other) = (files.secret("own"), files.secret("other"));
    let refused = meet(&agent(&other), &agent(&own)).await.expect_err("refused");
    assert!(refused.contains("different cluster secret"), "{refused}");
}

#[tokio::test]
async fn an_access_has_its_role_and_its_end_and_stands_for_no_agent() {
    let files = Files::new();
    let own = files.secret("own");
    let access = |role, until| files.write("access", &grant(&own, "bob", role, until).expect("granted"));
    let later = SystemTime::UNIX_EPOCH + Duration::from_secs(50_000_000_000);
    let file = access(Role::Operator, later);
    let caller = meet(&admin(&file), &agent(&own)).await.expect("accepted");
    assert_eq!(
        (caller.role, caller.name.as_deref()),
        (Role::Operator, Some("bob"))
    );
    assert!(
        Credentials::open(&file, Who::Agent).is_err(),
        "an agent cannot use a user credential"
    );
    let over = SystemTime::UNIX_EPOCH + Duration::from_secs(1);
    let file = access(Role::Operator, over);
    let refused = meet(&admin(&file), &agent(&own)).await.expect_err("refused");
    assert!(refused.to_lowercase().contains("expired"), "{refused}");
    assert!(grant(&own, "bob", Role::Agent, later).is_err());
    for name in ["", "Bob", "a.b", "-a", "a-", "a b"] {
        assert!(grant(&own, name, Role::Viewer, later).is_err(), "{name:?}");
    }
}

#[tokio::test]
async fn a_secret_is_replaced_step_by_step_and_each_step_lets_the_steps_beside_it_in() {
    let files = Files::new();
    let (old, new) = (secret().line(), secret().line());
    let steps = [
        old.clone(),
        format!("{old}\n{new}\n"),
        format!("{new}\n{old}"),
        new,
    ];
    let file = files.write("first", "");
    fs::write(&file, &steps[0]).expect("writable");
    let (ahead, behind) = (agent(&file), files.write("second", &steps[0]));
    for (at, step) in steps.iter().enumerate().skip(1) {
        let late = files.write("second", &steps[at - 1]);
        assert_eq!(late, behind);
        // File timestamps may be coarse, so make the length differ.
        fs::write(&file, format!("{step}\n# step {}", "x".repeat(at))).expect("writable");
        assert!(ahead.refresh().expect("usable"));
        assert!(!ahead.refresh().expect("usable"), "the file is unchanged");
        let late = agent(&late);
        meet(&ahead, &late).await.expect("the agent on the previous step accepts");
        meet(&late, &ahead).await.expect("the agent on the next step accepts");
    }
    fs::write(&file, "rubbish").expect("writable");
    assert!(ahead.refresh().is_err());
    let late = files.write("second", &steps[3]);
    meet(&ahead, &agent(&late))
        .await
        .expect("the previous secret remains in use");
}

#[tokio::test]
async fn who_speaks_no_tls_is_told_apart() {
    let files = Files::new();
    let own = agent(&files.secret("own"));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let answer = async {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        // The SETTINGS frame that a plaintext HTTP/2 server sends first.
        stream
            .write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0])
            .await
            .expect("written");
        let _ = stream.read(&mut [0; 1_000]).await;
    };
    let stream = TcpStream::connect(address).await.expect("it listens");
    let (refused, ()) = tokio::join!(own.connect(stream), answer);
    let refused = refused.expect_err("does not accept TLS").to_string();
    assert!(refused.contains("does not accept TLS"), "{refused}");
}

#[tokio::test]
async fn expiry_and_secret_removal_affect_connected_users_only() {
    let files = Files::new();
    let own = files.secret("own");
    let server = agent(&own);
    let end_ms = 9_000_000_000_000;
    let end = SystemTime::UNIX_EPOCH + Duration::from_millis(end_ms);
    let credential = grant(&own, "ann", Role::Viewer, end).expect("a credential");
    let ann = meet(&admin(&files.write("ann", &credential)), &server)
        .await
        .expect("accepted");
    let peer = meet(&agent(&own), &server).await.expect("accepted");
    assert!(server.verify(&ann, end_ms).is_ok());
    assert!(matches!(
        server.verify(&ann, end_ms + 1_000),
        Err(TrustError::Expired)
    ));
    let rotated = agent(&files.secret("new"));
    assert!(matches!(rotated.verify(&ann, end_ms), Err(TrustError::Untrusted)));
    assert!(rotated.verify(&peer, end_ms).is_ok());
}
