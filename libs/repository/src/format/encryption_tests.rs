//! Tests writers with a missing, wrong or outdated encryption key, and writers whose incarnation another cluster has
//! taken over.
//!
//! An incarnation is the part of a repository that holds the backups and WAL of one cluster name and system identifier.
//! Its encryption record identifies the current key, and only that key may write. pgctl 0.3.0, which one test name
//! calls a released version, wrote no such record.
//!
//! The helpers identify a key by a small number, which is the byte that fills the key. For example, `fixture.open(1)`
//! opens the repository with key 1, and `rekey(&fixture.config(2), &secret(1), ..)` rotates from key 1 to key 2.

use crate::format::envelope::{Kind, hash};
use crate::wal::page_header::tests::segment_file;
use crate::*;
use pg_formats::{SystemId, TimelineId};
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

/// The key number that stands for a configuration without a key.
const NO_KEY: u8 = 0;
/// Recognizable dump content, which must not appear in an encrypted object.
const ROWS: &[u8] = b"CARD-4111-1111";

fn incarnation() -> IncarnationKey {
    IncarnationKey::new("prod", SystemId(7))
}

fn secret(key: u8) -> Secret {
    Secret([key; 32])
}

struct Fixture(tempfile::TempDir);

impl Fixture {
    fn new() -> Fixture {
        let fixture = Fixture(tempfile::tempdir().expect("create a directory"));
        fs::create_dir(fixture.path("")).expect("create the repository directory");
        fixture
    }

    fn path(&self, object_key: &str) -> PathBuf {
        self.0.path().join("repository").join(object_key)
    }

    fn config(&self, key: u8) -> RepositoryConfig {
        let file = self.0.path().join(format!("key-{key}"));
        fs::write(&file, format!("{key:02x}").repeat(32)).expect("write the key file");
        RepositoryConfig {
            key_file: (key != NO_KEY).then_some(file),
            compression: Codec::None,
            ..RepositoryConfig::directory("near", self.path(""))
        }
    }

    async fn open(&self, key: u8) -> Repository {
        Repository::open_to_write(&self.config(key), None)
            .await
            .expect("open the repository")
    }

    /// Opens the repository for WAL archiving. The first writer with a key makes the incarnation encrypted.
    async fn archiver(&self, key: u8) -> Result<Repository, Error> {
        self.open(key).await.with_wal_data_key(&incarnation()).await
    }

    /// Removes the encryption record, which leaves the repository as pgctl 0.3.0 would have written it.
    fn remove_record(&self) {
        fs::remove_file(self.path(&incarnation().encryption())).expect("remove the encryption record");
    }

    /// Counts the objects that contain `ROWS` in plaintext.
    async fn plaintext_object_count(&self) -> usize {
        let all = self
            .open(NO_KEY)
            .await
            .list("")
            .await
            .expect("list the repository");
        let is_readable = |key: &str| {
            let object = fs::read(self.path(key)).expect("read the object");
            object.windows(ROWS.len()).any(|window| window == ROWS)
        };
        all.iter().filter(|it| is_readable(&it.key)).count()
    }

    /// Verifies the repository with key number `key`, and returns the defects found.
    async fn findings(&self, key: u8) -> Vec<Finding> {
        let repository = self.open(key).await;
        let verified = verify(&repository, &incarnation(), None, None, |_, _| {}).await;
        verified.expect("verify the repository").findings
    }
}

/// Archives the WAL segment with this number.
async fn archive(repository: &Repository, number: u64) -> Result<PutOutcome, Error> {
    let segment = Segment::numbered(TimelineId(1), number, 1 << 20);
    let file = WalFileContent::check(
        WalName::Segment(segment),
        SystemId(7),
        segment_file(segment, 7, 9),
    )?;
    let source = WalSource {
        incarnation: incarnation(),
        node: "n1".to_owned(),
        epoch: 1,
        now: String::new(),
        diverged: false,
    };
    repository.put_wal(&file, &source).await
}

async fn begin_dump(repository: &Repository, id: &str) -> Result<DumpWriter, Error> {
    let repositories = std::slice::from_ref(repository);
    let mut writer = DumpWriter::begin(repositories, &incarnation(), Dump::new(id, &incarnation())).await?;
    writer.write(ROWS).await?;
    Ok(writer)
}

async fn dump(repository: &Repository, id: &str) -> Result<Dump, Error> {
    begin_dump(repository, id).await?.finish(1).await
}

/// Returns why the key was rejected. Panics on any other result.
#[track_caller]
fn problem<T>(result: Result<T, Error>) -> KeyProblem {
    match result.map(drop) {
        Err(Error::KeyRejected { problem, .. }) => problem,
        other => panic!("the key was not rejected: {other:?}"),
    }
}

/// Returns the expected problem for a writer that has key number `configured` while `current` is in use.
fn wrong_key(current: u8, configured: u8) -> KeyProblem {
    KeyProblem::Different {
        current: secret(current).id(),
        configured: secret(configured).id(),
    }
}

#[tokio::test]
async fn only_the_current_key_writes_whether_the_record_is_intact_missing_or_damaged() {
    // A second, unencrypted repository is the source for `copy`.
    let source = Fixture::new();
    dump(&source.open(NO_KEY).await, "copied")
        .await
        .expect("store the dump");
    let source = source.open(NO_KEY).await;
    for record in ["intact", "missing", "damaged"] {
        let fixture = Fixture::new();
        fixture
            .archiver(1)
            .await
            .expect("the first key should be accepted");
        match record {
            "missing" => fixture.remove_record(),
            "damaged" => fs::write(fixture.path(&incarnation().encryption()), "rot")
                .expect("damage the encryption record"),
            // The record stays intact.
            _ => {}
        }
        // Without a key or with the wrong one, every kind of write is rejected and stores nothing.
        let before = fixture.open(1).await.list("").await.expect("list the repository");
        for (key, expected) in [(NO_KEY, KeyProblem::Missing), (2, wrong_key(1, 2))] {
            let writer = fixture.open(key).await;
            let problems = [
                problem(writer.check_key(&incarnation()).await),
                problem(writer.with_wal_data_key(&incarnation()).await),
                problem(dump(&writer, "d").await),
                problem(
                    writer
                        .put_drill_result(&incarnation(), "drill", ROWS.to_vec())
                        .await,
                ),
                problem(copy(&source, &writer, &incarnation(), |_, _| {}).await),
            ];
            assert!(
                problems.iter().all(|it| *it == expected),
                "{record}: {problems:?}"
            );
        }
        assert_eq!(
            fixture.open(1).await.list("").await.expect("list the repository"),
            before,
            "{record}"
        );
        // The current key still writes, and nothing is stored in plaintext.
        dump(&fixture.open(1).await, "d")
            .await
            .expect("the current key should be accepted");
        let found = inspect(&fixture.config(NO_KEY))
            .await
            .expect("inspect the repository");
        // `lines` has one entry for each incarnation.
        assert_eq!(found.lines[0].current_key, Some(secret(1).id()), "{record}");
        assert_eq!(fixture.plaintext_object_count().await, 0);
    }
}

#[tokio::test]
async fn open_writers_stop_when_the_repository_becomes_encrypted() {
    for encrypted_without_record in [false, true] {
        let fixture = Fixture::new();
        let keyless = fixture
            .archiver(NO_KEY)
            .await
            .expect("an unencrypted repository should accept a writer without a key");
        archive(&keyless, 3).await.expect("archive the segment");
        let running = begin_dump(&keyless, "d").await.expect("begin the dump");
        fixture.archiver(1).await.expect("adding a key should succeed");
        if encrypted_without_record {
            fixture.remove_record();
        }
        assert_eq!(problem(archive(&keyless, 4).await), KeyProblem::Missing);
        assert_eq!(problem(running.finish(1).await), KeyProblem::Missing);
        assert!(keyless.was_rejected());
        assert_eq!(fixture.plaintext_object_count().await, 0);
    }
}

#[tokio::test]
async fn a_rotation_stops_writers_with_the_old_key() {
    let fixture = Fixture::new();
    let outdated = fixture.archiver(1).await.expect("open the repository");
    archive(&outdated, 3).await.expect("archive the segment");
    let running = begin_dump(&outdated, "d").await.expect("begin the dump");
    rekey(&fixture.config(2), &secret(3), |_| {})
        .await
        .expect_err("a rotation with the wrong old key must fail");
    archive(&outdated, 4)
        .await
        .expect("a failed rotation should leave the old key valid");
    rekey(&fixture.config(2), &secret(1), |_| {})
        .await
        .expect("rotate the key");
    assert_eq!(problem(archive(&outdated, 5).await), wrong_key(2, 1));
    assert_eq!(problem(running.finish(1).await), wrong_key(2, 1));
    assert_eq!(problem(fixture.archiver(1).await), wrong_key(2, 1));
    archive(&fixture.archiver(2).await.expect("open the repository"), 5)
        .await
        .expect("archive the segment");
    assert_eq!(fixture.findings(2).await, []);
}

#[tokio::test]
async fn several_keys_of_a_released_version_stay_valid_until_a_rotation() {
    let fixture = Fixture::new();
    dump(&fixture.open(1).await, "first")
        .await
        .expect("store the dump");
    fixture.remove_record();
    // Imitate pgctl 0.3.0, which let a second writer store a data key under a different repository key.
    let wrapped = crate::format::keys::wrap(&secret(2), &secret(9), "wal-0").expect("wrap the data key");
    let second = fixture.open(2).await;
    let stored = second.create(
        incarnation().key("wal-0"),
        Kind::Key,
        "wal-0",
        BTreeMap::new(),
        wrapped,
    );
    stored.await.expect("store the data key");
    for key in [1, 2, 1] {
        fixture
            .archiver(key)
            .await
            .expect("either key may be the current one");
    }
    assert!(matches!(
        problem(fixture.archiver(3).await),
        KeyProblem::Different { .. }
    ));
    rekey(&fixture.config(2), &secret(1), |_| {})
        .await
        .expect("rotate the key");
    assert_eq!(problem(fixture.archiver(1).await), wrong_key(2, 1));
    assert_eq!(fixture.findings(2).await, []);
}

#[tokio::test]
async fn new_incarnations_need_a_key_and_existing_unencrypted_clusters_continue() {
    let fixture = Fixture::new();
    // The cluster "older" writes without a key before the cluster "prod" starts to encrypt.
    let (keyless, older) = (
        fixture.open(NO_KEY).await,
        IncarnationKey::from_parts("older", "1"),
    );
    keyless
        .put_drill_result(&older, "drill", Vec::new())
        .await
        .expect("store the drill result");
    fixture.archiver(1).await.expect("open the repository");
    for accepted in [older, IncarnationKey::from_parts("older", "2")] {
        keyless
            .check_key(&accepted)
            .await
            .expect("a cluster that was never encrypted should need no key");
    }
    for new in [
        IncarnationKey::from_parts("prod", "8"),
        IncarnationKey::from_parts("staging", "7"),
    ] {
        assert_eq!(problem(keyless.check_key(&new).await), KeyProblem::Missing);
        fixture
            .open(2)
            .await
            .check_key(&new)
            .await
            .expect("a new incarnation may have its own key");
    }

    // A repository that was reinitialized with a key requires one from the start.
    let emptied = Fixture::new();
    reinitialize(&emptied.config(1), &[])
        .await
        .expect("reinitialize the repository");
    assert_eq!(problem(emptied.archiver(NO_KEY).await), KeyProblem::Missing);
}

#[tokio::test]
async fn verification_reports_plaintext_and_a_repair_encrypts_it() {
    let fixture = Fixture::new();
    let keyless = fixture.archiver(NO_KEY).await.expect("open the repository");
    archive(&keyless, 3).await.expect("archive the segment");
    dump(&keyless, "d").await.expect("store the dump");
    let part = incarnation().dump_part("d", 0);
    let object = fs::read(fixture.path(&part)).expect("read the part");
    crate::wal::wal_repair::copy_to_quarantine(&keyless, &incarnation(), "n1", &part, object.into())
        .await
        .expect("quarantine the part");
    assert_eq!(fixture.findings(NO_KEY).await, []);
    // Once the incarnation is encrypted, its plaintext objects are defects, whether or not the verifier has the key.
    let keyed = fixture.archiver(1).await.expect("adding a key should succeed");
    for key in [NO_KEY, 1] {
        // `wrong` is a finding's kind of defect. The four objects are the segment, the dump's part and metadata, and
        // the quarantined copy of the part.
        let kinds: Vec<DefectKind> = fixture.findings(key).await.iter().map(|it| it.wrong).collect();
        assert_eq!(kinds, [DefectKind::Unencrypted; 4]);
    }
    let header = keyed.header(&part).await.expect("inspect the part");
    assert!(!keyed.can_reuse(&part, &header).await.expect("check the part"));
    assert_eq!(fixture.plaintext_object_count().await, 2);

    // Only a writer with the key can repair the findings. `mended_from` is set on each repaired one.
    let mut findings = fixture.findings(1).await;
    let without_key = encrypt_in_place(&keyless, &incarnation(), &mut findings).await;
    assert_eq!(problem(without_key), KeyProblem::Missing);
    // Encryption makes an object trusted, so the operator must name it. Nothing ever uses a quarantined object.
    for (names, left) in [
        (vec![], 3),
        (vec!["d".to_owned()], 1),
        (vec!["wal".to_owned()], 0),
    ] {
        encrypt_in_place(
            &keyed.accepting_unencrypted(&names),
            &incarnation(),
            &mut findings,
        )
        .await
        .expect("encrypt the plaintext objects");
        assert_eq!(fixture.findings(1).await.len(), left, "{names:?}");
        assert_eq!(keyed.read(&part).await.is_err(), names.is_empty());
    }
    assert!(findings.iter().all(|it| it.mended_from.is_some()));
    assert_eq!(fixture.findings(1).await, []);
    assert_eq!(fixture.plaintext_object_count().await, 0);
    let (header, rows) = fixture.open(1).await.read(&part).await.expect("read the part");
    assert_eq!((header.hash, rows), (hash(ROWS), ROWS.to_vec()));
}

#[tokio::test]
async fn an_open_repository_neither_writes_nor_deletes_after_a_takeover() {
    let fixture = Fixture::new();
    let cluster = |id: &str| Owner {
        cluster_id: id.to_owned(),
        at_ms: 1,
    };
    let shared = fixture.open(NO_KEY).await;
    // Cluster "a" claims the incarnation and keeps the repository open while cluster "b" takes it over.
    let former = shared
        .owned_by(&incarnation(), &cluster("a"))
        .await
        .expect("claim the incarnation");
    dump(&former, "dump-1").await.expect("store the dump");
    take_over(&shared, &incarnation(), &cluster("b"))
        .await
        .expect("take over the incarnation");
    let before = shared.list("").await.expect("list the repository");
    let attempts = [
        archive(&former, 3).await.err(),
        dump(&former, "dump-2").await.err(),
        expire_dumps(&former, &incarnation(), "dump-", 0, i64::MAX)
            .await
            .err(),
    ];
    for error in attempts {
        assert!(matches!(error, Some(Error::WrongRepository { .. })), "{error:?}");
    }
    assert!(former.was_rejected());
    assert_eq!(shared.list("").await.expect("list the repository"), before);
}
