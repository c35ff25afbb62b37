//! Checks the same contract on every kind of cloud store, against a server that speaks its protocol:
//!
//! * S3: SeaweedFS, named by `PGCTL_TEST_SEAWEEDFS`, or any empty bucket, given as
//!   `PGCTL_TEST_S3=http://HOST:PORT/BUCKET`.
//! * Azure: Azurite from `scripts/azurite`, named by `PGCTL_TEST_AZURITE`.
//! * Google: `tests/scripted-store`, because no packaged emulator supports the XML API.
//!
//! `make test-full AREA=stores` installs SeaweedFS and Azurite, and runs these tests.

#![cfg(feature = "cloud")]

use pg_formats::{SystemId, TimelineId};
use repository::{
    Azure, Error, Gcs, IncarnationKey, PutOutcome, Repository, RepositoryConfig, S3, WalFileContent, WalName,
    WalSource,
};
use scripted_store::ScriptedStore;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use test_support::S3Server;

/// How long an emulator may take to start. Node starts slowly on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// An emulator process, which is killed on drop.
struct Emulator {
    child: Child,
    port: u16,
    _dir: tempfile::TempDir,
}

impl Drop for Emulator {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Emulator {
    /// Starts the program named by the environment variable, or skips the test if it is unset. `arguments` builds the
    /// command line from a port and a directory.
    fn start(variable: &str, arguments: impl Fn(u16, &str) -> Vec<String>) -> Option<Emulator> {
        let Ok(program) = std::env::var(variable) else {
            test_support::skip(variable, "the variable is not set");
            return None;
        };
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("find a free port");
        let port = free.local_addr().expect("read the port number").port();
        drop(free);
        let child = Command::new(&program)
            .args(arguments(port, &dir.path().display().to_string()))
            .current_dir(dir.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("{program}: {error}"));
        let mut emulator = Emulator {
            child,
            port,
            _dir: dir,
        };
        let begun = Instant::now();
        while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
            let ended = emulator.child.try_wait().expect("poll the emulator");
            assert!(ended.is_none(), "{program} exited: {ended:?}");
            assert!(
                begun.elapsed() < START_TIMEOUT,
                "{program} did not start listening"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        Some(emulator)
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}

fn config_without_location() -> RepositoryConfig {
    let mut config = RepositoryConfig::directory("bucket", "/");
    config.path = None;
    config
}

fn s3(endpoint: &str, bucket: &str) -> RepositoryConfig {
    let mut config = config_without_location();
    config.s3 = Some(S3 {
        bucket: bucket.to_owned(),
        prefix: format!("run-{}", std::process::id()),
        region: Some("us-east-1".to_owned()),
        endpoint: Some(endpoint.to_owned()),
        access_key_id: Some(S3Server::ACCESS_KEY.to_owned()),
        secret_access_key: Some(S3Server::SECRET_KEY.into()),
    });
    config
}

fn python(script: &str, arguments: &[&str]) {
    let output = Command::new("python3")
        .args(["-c", script])
        .args(arguments)
        .output()
        .expect("run python3");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[tokio::test]
async fn s3_satisfies_store_contract() {
    if let Ok(url) = std::env::var("PGCTL_TEST_S3") {
        let (endpoint, bucket) = url
            .rsplit_once('/')
            .expect("PGCTL_TEST_S3 is http://HOST:PORT/BUCKET");
        return check_store_contract(s3(endpoint, bucket), s3(endpoint, "no-such-bucket")).await;
    }
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let listeners = [(); 8].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("find a free port"));
    let ports = listeners.map(|it| it.local_addr().expect("read the port number").port());
    let Some(server) =
        S3Server::start(Ipv4Addr::LOCALHOST.into(), ports, dir.path(), &[]).expect("start the server")
    else {
        return;
    };
    check_store_contract(
        s3(server.endpoint(), "pgctl"),
        s3(server.endpoint(), "no-such-bucket"),
    )
    .await;
}

/// Azurite's well-known development account and key.
const AZURITE: (&str, &str) = (
    "devstoreaccount1",
    "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==",
);

/// A Python script that creates an Azure container with a signed request.
const CREATE_CONTAINER_SCRIPT: &str = "
import base64, email.utils, hashlib, hmac, sys, urllib.request as u
url, account, key, container = sys.argv[1:]
date = email.utils.formatdate(usegmt=True)
signed = f'PUT\\n\\n\\n\\n\\n\\n\\n\\n\\n\\n\\n\\nx-ms-date:{date}\\nx-ms-version:2021-08-06\\n/{account}/{account}/{container}\\nrestype:container'
mac = base64.b64encode(hmac.new(base64.b64decode(key), signed.encode(), hashlib.sha256).digest()).decode()
u.urlopen(u.Request(f'{url}/{account}/{container}?restype=container', method='PUT', headers={
    'x-ms-date': date, 'x-ms-version': '2021-08-06', 'Authorization': f'SharedKey {account}:{mac}'}))
";

#[tokio::test]
async fn azure_satisfies_store_contract() {
    let listen = |port: u16, dir: &str| {
        let port = port.to_string();
        let arguments = [
            "--blobHost",
            "127.0.0.1",
            "--blobPort",
            &port,
            "--location",
            dir,
            "--silent",
        ];
        arguments.map(str::to_owned).to_vec()
    };
    let Some(azurite) = Emulator::start("PGCTL_TEST_AZURITE", listen) else {
        return;
    };
    python(
        CREATE_CONTAINER_SCRIPT,
        &[&azurite.url(), AZURITE.0, AZURITE.1, "pgctl"],
    );
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let key_file = dir.path().join("key");
    std::fs::write(&key_file, AZURITE.1).expect("write the key file");
    let config = |container: &str| {
        let mut config = config_without_location();
        config.azure = Some(Azure {
            container: container.to_owned(),
            prefix: "some/where".to_owned(),
            account: AZURITE.0.to_owned(),
            access_key_file: Some(key_file.clone()),
            endpoint: Some(format!("{}/{}", azurite.url(), AZURITE.0)),
        });
        config
    };
    check_store_contract(config("pgctl"), config("no-such-container")).await;

    // A running process takes over a rotated key. The first use has the old one.
    let wrong_key = AZURITE.1.replace("Eby8", "AAAA");
    std::fs::write(&key_file, &wrong_key).expect("write the key file");
    let opening = Repository::open(&config("pgctl")).await;
    assert!(opening.is_err(), "the server must reject the old key");
    let current = config("pgctl");
    let mut opening = std::pin::pin!(Repository::open(&current));
    assert!(futures::poll!(&mut opening).is_pending());
    std::fs::write(&key_file, AZURITE.1).expect("write the key file");
    opening.await.expect("open the repository with the new key");
}

#[tokio::test]
async fn gcs_satisfies_store_contract() {
    let store = ScriptedStore::start(Ipv4Addr::LOCALHOST)
        .await
        .expect("start the mock store");
    let config = |prefix: &str| {
        let mut config = config_without_location();
        config.gcs = Some(Gcs {
            bucket: "pgctl".to_owned(),
            prefix: prefix.to_owned(),
            service_account_file: None,
            endpoint: Some(store.endpoint()),
            anonymous: true,
        });
        config
    };
    check_store_contract(config("some/where"), config("else/where")).await;
    assert!(
        store
            .keys()
            .iter()
            .all(|key| key.starts_with("pgctl/some/where/"))
    );
}

/// Checks the contract on `config`. `empty_location` is a location without a repository.
async fn check_store_contract(config: RepositoryConfig, empty_location: RepositoryConfig) {
    let incarnation = IncarnationKey::new("demo", SystemId(77));
    let repository = Repository::open_to_write(&config, None)
        .await
        .expect("open the repository and pass the conditional write check");
    let history = |timeline: u32, text: &str| {
        let name = WalName::History(TimelineId(timeline));
        WalFileContent::check(name, SystemId(77), text.into()).expect("the history file should be valid")
    };
    let source = WalSource {
        incarnation: incarnation.clone(),
        node: "n1".to_owned(),
        epoch: 1,
        now: String::new(),
        diverged: false,
    };
    let (first, second) = (history(2, "1\t0/500000\tx\n"), history(2, "1\t0/600000\tx\n"));
    // A write is idempotent, and different content under the same name is a conflict.
    let put = repository
        .put_wal(&first, &source)
        .await
        .expect("archive the history file");
    assert!(matches!(put, PutOutcome::Written(_)));
    assert_eq!(
        repository
            .put_wal(&first, &source)
            .await
            .expect("archive the same file again"),
        PutOutcome::AlreadyStored
    );
    let refused = repository.put_wal(&second, &source).await;
    assert!(matches!(refused, Err(Error::Conflict { .. })), "{refused:?}");
    let fetched = repository
        .get_wal(&incarnation, first.name)
        .await
        .expect("fetch the history file");
    assert_eq!(fetched.header.hash, first.hash());
    let missing = repository
        .get_wal(&incarnation, WalName::History(TimelineId(3)))
        .await;
    assert!(missing.is_err_and(|error| error.is_missing()));
    let incarnations = repository
        .incarnations("demo")
        .await
        .expect("list the incarnations");
    assert_eq!(incarnations, std::slice::from_ref(&incarnation));
    let archived = repository::inventory(&repository, &incarnation)
        .await
        .expect("list the archived WAL");
    assert_eq!(archived.histories.len(), 1);
    let verified = repository::verify(&repository, &incarnation, None, None, |_, _| {})
        .await
        .expect("verify the repository");
    assert!(
        verified.findings.is_empty() && verified.objects >= 2,
        "{verified:?}"
    );
    // Open the repository again, as another process would.
    let again = Repository::open_to_write(&config, Some(repository.id())).await;
    assert_eq!(again.expect("reopen the repository").id(), repository.id());

    let opened = Repository::open(&empty_location).await;
    assert!(
        opened.is_err_and(|error| !error.is_missing()),
        "a wrong location must not look like an empty repository"
    );
}
