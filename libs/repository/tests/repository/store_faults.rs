//! Tests WAL archiving against a store that fails, throttles, loses writes, sends wrong replies and corrupts.
//! Acknowledged WAL must be stored, and wrong content must never be returned.

use pg_formats::{SystemId, TimelineId};
use repository::{
    Error, IncarnationKey, PutOutcome, Repository, RepositoryConfig, S3, Sample, Segment, WalFileContent,
    WalName, WalSource, damaged_objects, inventory, record_damage, repair_segment, verify,
};
use scripted_store::{Behavior, Call, Operation, ScriptedStore};
use std::net::Ipv4Addr;
use std::time::Duration;

const SYSTEM: SystemId = SystemId(77);

/// Returns the configuration of a repository in the mock store's bucket `name`.
fn config(store: &ScriptedStore, name: &str) -> RepositoryConfig {
    let mut config = RepositoryConfig::directory(name, "/");
    config.path = None;
    config.s3 = Some(S3 {
        bucket: name.to_owned(),
        prefix: String::new(),
        region: Some("us-east-1".to_owned()),
        endpoint: Some(store.endpoint()),
        access_key_id: Some("test".to_owned()),
        secret_access_key: Some("test".into()),
    });
    config
}

/// Returns the 1 MiB segment `number` of timeline 1. Different values of `fill` give different content.
fn segment(number: u64, fill: u8) -> WalFileContent {
    const MIB: u64 = 1 << 20;
    let segment = Segment::numbered(TimelineId(1), number, MIB);
    let mut content: Vec<u8> = (0..1_u32 << 20).map(|at| (at % 251) as u8 ^ fill).collect();
    // The long page header: magic number, flags, timeline, page address, system identifier and segment size.
    content[0..2].copy_from_slice(&0xD110_u16.to_le_bytes());
    content[2..4].copy_from_slice(&2_u16.to_le_bytes());
    content[4..8].copy_from_slice(&1_u32.to_le_bytes());
    content[8..16].copy_from_slice(&(number * MIB).to_le_bytes());
    content[24..32].copy_from_slice(&SYSTEM.0.to_le_bytes());
    content[32..36].copy_from_slice(&(1_u32 << 20).to_le_bytes());
    test_support::end_wal_segment(&mut content);
    WalFileContent::check(WalName::Segment(segment), SYSTEM, content).expect("the segment should be valid")
}

fn source(incarnation: &IncarnationKey) -> WalSource {
    WalSource {
        incarnation: incarnation.clone(),
        node: "n1".to_owned(),
        epoch: 1,
        now: String::new(),
        diverged: false,
    }
}

/// A mock S3 store with one repository, in the bucket `b`. `store.script` sets the store's behavior for each call.
struct Fixture {
    store: ScriptedStore,
    repository: Repository,
    incarnation: IncarnationKey,
}

impl Fixture {
    async fn new() -> Fixture {
        let store = ScriptedStore::start(Ipv4Addr::LOCALHOST)
            .await
            .expect("start the mock store");
        let repository = Repository::open_to_write(&config(&store, "b"), None).await;
        Fixture {
            repository: repository.expect("open the repository"),
            incarnation: IncarnationKey::new("demo", SYSTEM),
            store,
        }
    }

    async fn put(&self, file: &WalFileContent) -> Result<repository::PutOutcome, Error> {
        self.repository.put_wal(file, &source(&self.incarnation)).await
    }

    /// Fetches the file from the repository, and returns whether it has the expected hash.
    async fn fetches_intact(&self, file: &WalFileContent) -> Result<bool, Error> {
        let fetched = self.repository.get_wal(&self.incarnation, file.name).await?;
        Ok(fetched.header.hash == file.hash())
    }
}

/// Returns whether the call writes a WAL segment.
fn is_wal_put(call: &Call) -> bool {
    call.operation == Operation::Put && call.key.contains("/wal/")
}

#[tokio::test]
async fn archiving_needs_no_permission_to_delete() {
    let mut fixture = Fixture::new().await;
    fixture.store.script(|call| match call.operation {
        Operation::Delete => Behavior::Refuse(403),
        _ => Behavior::Serve,
    });
    let reopened = Repository::open_to_write(&config(&fixture.store, "b"), None).await;
    fixture.repository = reopened.expect("open the repository");
    let file = segment(1, 1);
    fixture.put(&file).await.expect("archive the segment");
    assert!(fixture.fetches_intact(&file).await.expect("fetch the segment"));
}

#[tokio::test]
async fn false_acknowledgment_does_not_count_as_archived() {
    let fixture = Fixture::new().await;
    // The store acknowledges a write but drops it, falsely claims that the object exists, or keeps only half of it.
    for (number, fault) in [
        (1, Behavior::DropWrite),
        (2, Behavior::ClaimExists),
        (3, Behavior::KeepHalf),
    ] {
        let file = segment(number, 1);
        fixture
            .store
            .script(move |call| if is_wal_put(call) { fault } else { Behavior::Serve });
        let result = fixture.put(&file).await;
        assert!(result.is_err(), "{fault:?} counts as archived: {result:?}");
        assert!(result.is_err_and(|error| !error.is_missing()), "{fault:?}");
        fixture.store.reset_script();
        let again = fixture.put(&file).await.expect("the retry should succeed");
        // A truncated object is repaired, and does not block archiving.
        let is_repaired = matches!(again, PutOutcome::Repaired(_));
        assert_eq!(is_repaired, fault == Behavior::KeepHalf, "{fault:?}: {again:?}");
        assert!(
            fixture.fetches_intact(&file).await.expect("fetch the segment"),
            "{fault:?}"
        );
    }
}

#[tokio::test]
async fn lost_reply_is_not_a_conflict() {
    let fixture = Fixture::new().await;
    let file = segment(1, 1);
    let calls = std::sync::atomic::AtomicU64::new(0);
    fixture.store.script(move |call| {
        let first = is_wal_put(call) && calls.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0;
        if first {
            Behavior::LoseResponse
        } else {
            Behavior::Serve
        }
    });
    fixture
        .put(&file)
        .await
        .expect("a retry should recognize its own earlier write");
    assert!(fixture.fetches_intact(&file).await.expect("fetch the segment"));
    let other = fixture.put(&segment(1, 2)).await;
    assert!(matches!(other, Err(Error::Conflict { .. })), "{other:?}");
}

#[tokio::test]
async fn tolerates_throttling_and_delays() {
    let fixture = Fixture::new().await;
    fixture.store.script(|call| match call.number % 3 {
        0 => Behavior::Refuse(503),
        1 => Behavior::Delay(Duration::from_millis(30)),
        _ => Behavior::Serve,
    });
    for number in 1..4 {
        let file = segment(number, 1);
        fixture
            .put(&file)
            .await
            .expect("the call should eventually succeed");
        assert!(
            fixture
                .fetches_intact(&file)
                .await
                .expect("the fetch should eventually succeed")
        );
    }
}

#[tokio::test]
async fn every_kind_of_call_outlasts_the_retries_of_the_client() {
    let fixture = Fixture::new().await;
    let file = segment(1, 1);
    let throttle = |operation: Operation| {
        let refused = std::sync::atomic::AtomicU64::new(0);
        fixture.store.script(move |call| {
            match call.operation == operation
                && refused.fetch_add(1, std::sync::atomic::Ordering::Relaxed) < 12
            {
                true => Behavior::Refuse(503),
                false => Behavior::Serve,
            }
        });
    };
    throttle(Operation::Put);
    fixture.put(&file).await.expect("archive the segment");
    throttle(Operation::Get);
    assert!(fixture.fetches_intact(&file).await.expect("fetch the segment"));
    throttle(Operation::List);
    let verified = verify(&fixture.repository, &fixture.incarnation, None, None, |_, _| {}).await;
    assert_eq!(verified.expect("verify the repository").findings, []);
    throttle(Operation::Delete);
    let deleted = fixture.repository.check_may_delete(&fixture.incarnation).await;
    deleted.expect("delete an object");
}

#[tokio::test]
async fn an_outage_is_not_damage() {
    let fixture = Fixture::new().await;
    fixture.put(&segment(1, 1)).await.expect("archive the segment");
    fixture.put(&segment(2, 1)).await.expect("archive the segment");
    fixture.store.script(
        |call| match call.key.ends_with("00000001") && call.operation == Operation::Get {
            true => Behavior::Refuse(503),
            false => Behavior::Serve,
        },
    );
    let repository = fixture.repository.with_retry_time(Duration::ZERO);
    let verified = verify(&repository, &fixture.incarnation, None, None, |_, _| {}).await;
    assert!(verified.as_ref().is_err_and(Error::is_outage), "{verified:?}");

    // An internal error is an outage too, unless the store has it only for one object.
    for (suffix, findings) in [("", None), ("00000001", Some(1))] {
        fixture.store.script(move |call| {
            match call.key.ends_with(suffix) && call.operation == Operation::Get {
                true => Behavior::Refuse(500),
                false => Behavior::Serve,
            }
        });
        let verified = verify(&repository, &fixture.incarnation, None, None, |_, _| {}).await;
        assert_eq!(verified.ok().map(|it| it.findings.len()), findings);
    }
}

#[tokio::test]
async fn damage_is_a_gap_and_in_every_sample_until_it_is_repaired() {
    let Fixture {
        store,
        repository,
        incarnation,
    } = &Fixture::new().await;
    let files = Vec::from_iter((1..4).map(|number| segment(number, 1)));
    for file in &files {
        repository
            .put_wal(file, &source(incarnation))
            .await
            .expect("archive the segment");
    }
    let name = files[1].name.to_string();
    let flip = || {
        store.change(|objects| {
            let found = objects.iter_mut().find(|(key, _)| key.ends_with(&name));
            let (_, object) = found.expect("the segment is stored");
            let mut bytes = object.to_vec();
            *bytes.last_mut().expect("it has content") ^= 1;
            *object = bytes.into();
        });
    };
    // Returns the numbers of damaged objects, gaps, and findings in an almost empty sample.
    let counts = async || {
        let sample = Some(Sample {
            fraction: 1e-9,
            round: 0,
        });
        let verified = verify(repository, incarnation, sample, None, |_, _| {})
            .await
            .expect("verify");
        record_damage(repository, incarnation, &verified)
            .await
            .expect("record the result");
        let damaged = damaged_objects(repository, incarnation)
            .await
            .expect("list the marks");
        let archived = inventory(repository, incarnation).await.expect("list the WAL");
        [damaged.len(), archived.wal_gaps().len(), verified.findings.len()]
    };
    flip();
    assert_eq!(counts().await, [0, 0, 0], "nobody has read the segment");
    assert!(repository.get_wal(incarnation, files[1].name).await.is_err());
    assert_eq!(counts().await, [1, 1, 1]);
    assert_eq!(counts().await, [1, 1, 1]);
    flip();
    assert_eq!(counts().await, [0, 0, 0]);

    // The same works with credentials that cannot delete.
    store.script(|call| match call.operation {
        Operation::Delete => Behavior::Refuse(403),
        _ => Behavior::Serve,
    });
    for _ in 0..2 {
        flip();
        assert!(repository.get_wal(incarnation, files[1].name).await.is_err());
        assert_eq!(counts().await, [1, 1, 1]);
        flip();
        assert_eq!(counts().await, [0, 0, 0]);
    }
}

#[tokio::test]
async fn full_store_fails_without_partial_objects() {
    let fixture = Fixture::new().await;
    let before = fixture.store.keys();
    fixture.store.script(|call| {
        if call.operation == Operation::Put {
            Behavior::Refuse(507)
        } else {
            Behavior::Serve
        }
    });
    let result = fixture.put(&segment(1, 1)).await;
    assert!(matches!(result, Err(Error::Store { .. })), "{result:?}");
    assert_eq!(fixture.store.keys(), before);
    // A bucket that rejects writes cannot be opened for writing either.
    let opened = Repository::open_to_write(&config(&fixture.store, "other"), None).await;
    assert!(opened.is_err());
}

#[tokio::test]
async fn damaged_segment_is_rejected_and_repaired_from_other_repository() {
    let fixture = Fixture::new().await;
    // Archive four segments in both the fixture's repository and a second one, `far`.
    let far = Repository::open_to_write(&config(&fixture.store, "far"), None).await;
    let far = far.expect("open the repository");
    let files: Vec<WalFileContent> = (1..5).map(|number| segment(number, 1)).collect();
    for file in &files {
        fixture.put(file).await.expect("archive the segment");
        far.put_wal(file, &source(&fixture.incarnation))
            .await
            .expect("archive the segment");
    }
    // Content that is corrupted in transit is rejected.
    fixture.store.script(|call| {
        let get = call.operation == Operation::Get && call.key.starts_with("b/demo");
        if get { Behavior::Corrupt } else { Behavior::Serve }
    });
    let damaged = fixture.fetches_intact(&files[0]).await;
    assert!(matches!(damaged, Err(Error::Damaged { .. })), "{damaged:?}");
    fixture.store.reset_script();
    // Damage the second segment at rest, and delete the third. Both must be repaired from `far`.
    fixture.store.change(|objects| {
        let key = |name: &WalFileContent| {
            let name = name.name.to_string();
            let mut keys = objects
                .keys()
                .filter(|key| key.starts_with("b/") && key.ends_with(&name));
            keys.next().expect("the segment should be in the store").clone()
        };
        let (second, third) = (key(&files[1]), key(&files[2]));
        let mut bytes = objects[&second].to_vec();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        objects.insert(second, bytes.into());
        objects.remove(&third);
    });
    let name = |file: &WalFileContent| match file.name {
        WalName::Segment(segment) => segment,
        _ => unreachable!("all files are segments"),
    };
    for (file, needs_repair) in [(&files[0], false), (&files[1], true), (&files[2], true)] {
        let is_repaired = repair_segment(
            &fixture.repository,
            &fixture.incarnation,
            std::slice::from_ref(&far),
            name(file),
        )
        .await;
        assert_eq!(
            is_repaired.expect("try to repair the segment"),
            needs_repair,
            "{}",
            file.name
        );
        assert!(
            fixture
                .fetches_intact(file)
                .await
                .expect("the segment should be intact")
        );
    }
    // Segment 9 is merely not archived yet, so there is nothing to repair.
    let beyond = repair_segment(
        &fixture.repository,
        &fixture.incarnation,
        std::slice::from_ref(&far),
        name(&segment(9, 1)),
    )
    .await;
    assert!(
        !beyond.expect("try to repair the segment"),
        "no repository has the segment"
    );
    let verified = verify(&fixture.repository, &fixture.incarnation, None, None, |_, _| {}).await;
    assert_eq!(verified.expect("verify the repository").findings, []);
    // The damaged object was kept in quarantine.
    assert!(
        fixture
            .store
            .keys()
            .iter()
            .any(|key| key.contains("b/demo/77/quarantine/verify/"))
    );
}

/// Injects all kinds of faults in a seeded random order. `PGCTL_TEST_ROUNDS` sets the number of seeds.
#[tokio::test]
async fn acknowledged_wal_survives_random_store_faults() {
    let rounds: u64 = std::env::var("PGCTL_TEST_ROUNDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(6);
    let first: u64 = std::env::var("PGCTL_TEST_SEED")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(1);
    for seed in first..first + rounds {
        run_seed(seed).await;
    }
}

async fn run_seed(seed: u64) {
    let fixture = Fixture::new().await;
    fixture.store.script(move |call| {
        // Hash the seed and the call's number to a value from 0 to 63, which selects the fault.
        let mut number =
            seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ call.number.wrapping_mul(0xD1B5_4A32_D192_ED03);
        number ^= number >> 31;
        match number.wrapping_mul(0x94D0_49BB_1331_11EB) >> 58 {
            0..=3 => Behavior::Refuse(503),
            4..=6 => Behavior::Refuse(500),
            7..=9 => Behavior::LoseResponse,
            10..=12 => Behavior::DropWrite,
            13..=15 => Behavior::ClaimExists,
            16..=18 => Behavior::Corrupt,
            19..=21 => Behavior::Delay(Duration::from_millis(5)),
            _ => Behavior::Serve,
        }
    });
    let files: Vec<WalFileContent> = (1..9).map(|number| segment(number, 1)).collect();
    let mut archived = Vec::new();
    for file in &files {
        // The server retries until the file is acknowledged.
        let mut tries = 0;
        while let Err(error) = fixture.put(file).await {
            tries += 1;
            assert!(tries < 40, "seed {seed}: never archived: {error}");
            let is_conflict = matches!(error, Error::Conflict { .. });
            assert!(
                !is_conflict,
                "seed {seed}: conflict without a second writer: {error}"
            );
        }
        archived.push(file);
        // A read returns the stored content or an error, but never reports the object as missing.
        match fixture.fetches_intact(file).await {
            Ok(same) => assert!(same, "seed {seed}: {} has other content", file.name),
            Err(error) => assert!(!error.is_missing(), "seed {seed}: {error}"),
        }
    }
    fixture.store.reset_script();
    for file in archived {
        let fetched = fixture.fetches_intact(file).await;
        assert!(
            fetched.is_ok_and(|same| same),
            "seed {seed}: {} was acknowledged but is not intact",
            file.name
        );
    }
    let verified = verify(&fixture.repository, &fixture.incarnation, None, None, |_, _| {}).await;
    let verified = verified.expect("verify the repository");
    assert_eq!(verified.findings, [], "seed {seed}");
}

#[tokio::test]
async fn metadata_in_cold_storage_does_not_fail_a_listing() {
    let Fixture {
        store,
        repository,
        incarnation,
    } = &Fixture::new().await;
    store.change(|objects| drop(objects.insert(format!("b/{incarnation}/backups/old/backup"), "x".into())));
    store.script(|call| match call.key.ends_with("old/backup") {
        true => Behavior::ColdStorage,
        false => Behavior::Serve,
    });
    let listed = repository::readable_backups(repository, incarnation).await;
    assert_eq!(listed.expect("list the backups").1.len(), 1);
    let verified = verify(repository, incarnation, None, None, |_, _| {})
        .await
        .expect("verify");
    let kinds = Vec::from_iter(verified.findings.iter().map(|it| it.wrong));
    assert_eq!(kinds, [repository::DefectKind::Unreadable]);
}
