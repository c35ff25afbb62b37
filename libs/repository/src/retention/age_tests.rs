//! Tests that the work of a listing does not grow with what a process has already read.

use crate::backup::backup_metadata::tests::entry;
use crate::backup::backup_metadata::{Part, backups};
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::retention::{RetentionInput, RetentionPolicy, decide, windows};
use crate::test_support::faulty_store::FaultyStore;
use crate::wal::inventory::Inventory;
use crate::wal::inventory::tests::{MIB, inventory_with};
use crate::wal::wal_name::Segment;
use object_store::memory::InMemory;
use pg_formats::{SystemId, TimelineId};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[tokio::test]
async fn metadata_is_read_once_and_kept_without_its_parts() {
    let (inner, calls_left) = (Arc::new(InMemory::new()), Arc::new(AtomicU64::new(u64::MAX)));
    let store = FaultyStore::crashing_with_counter(&inner, &calls_left, false);
    let repository = Repository::from_store(store).await.expect("open the repository");
    let incarnation = IncarnationKey::new("demo", SystemId(1));
    let part = Part {
        bytes: 1,
        hash: "a".to_owned(),
        index: None,
    };
    for number in 0..40 {
        let mut backup = entry(&number.to_string(), 1, 0, 1, number);
        backup.parts = vec![part.clone(); 3].into();
        let created =
            repository.create_json(incarnation.backup(&backup.id), Kind::Backup, &backup.id, &backup);
        created.await.expect("store the metadata");
    }
    let list = async || {
        let before = calls_left.load(Ordering::Relaxed);
        let listed = backups(&repository, &incarnation)
            .await
            .expect("list the backups");
        (listed, before - calls_left.load(Ordering::Relaxed))
    };
    let ((_, first_calls), (listed, later_calls)) = (list().await, list().await);
    assert_eq!(first_calls - later_calls, 40);
    assert!(
        listed
            .iter()
            .all(|it| it.parts.loaded().is_none() && it.parts.count() == 3)
    );
    let parts = listed[0].load_parts(&repository).await.expect("read the parts");
    assert_eq!(parts.to_vec(), vec![part; 3]);
}

#[tokio::test]
async fn a_backup_that_another_process_has_deleted_is_forgotten() {
    let directory = tempfile::tempdir().expect("create a directory");
    let config = crate::RepositoryConfig::directory("near", directory.path());
    let opened = Repository::open_to_write(&config, None).await;
    let repository = opened.expect("open the repository");
    let incarnation = IncarnationKey::new("demo", SystemId(1));
    let (key, backup) = (incarnation.backup("b"), entry("b", 1, 0, 1, 0));
    let created = repository.create_json(key.clone(), Kind::Backup, "b", &backup);
    created.await.expect("store the metadata");
    let is_cached = async || {
        let listed = backups(&repository, &incarnation).await;
        listed.expect("list the backups");
        let cached = repository.cache.backups.get_recent(&key, Duration::MAX);
        cached.is_some()
    };
    assert!(is_cached().await);
    std::fs::remove_file(directory.path().join(&key)).expect("delete the metadata");
    assert!(!is_cached().await);
}

#[tokio::test]
async fn a_listing_reads_only_the_outline_of_large_metadata_and_follows_its_damage() {
    let repository = Repository::from_store(Arc::new(InMemory::new()))
        .await
        .expect("open the repository");
    let incarnation = IncarnationKey::new("demo", SystemId(1));
    let part = |number| Part {
        bytes: 1,
        hash: "a".repeat(if number == 7 { 0 } else { 64 }),
        index: (number > 100).then(|| "b".repeat(64)),
    };
    let mut backup = entry("large", 1, 0, 1, 0);
    backup.parts = Vec::from_iter((0..1000).map(part)).into();
    let (key, json) = (
        incarnation.backup("large"),
        serde_json::to_vec(&backup).expect("serialize"),
    );
    let written = crate::backup::outline::write_outline(&repository, &incarnation, &backup, &json).await;
    written.expect("store the outline");
    let encoded = repository
        .encode_object(Kind::Backup, "large", Default::default(), json, None)
        .await;
    // A listing that read the part list would notice this damage.
    let mut object = encoded.expect("encode the metadata").to_vec();
    object[50_000] ^= 1;
    repository
        .store
        .create(&key, object.into())
        .await
        .expect("store the metadata");
    let listed = backups(&repository, &incarnation)
        .await
        .expect("list the backups");
    assert_eq!(listed, [backup]);
    assert!(listed[0].load_parts(&repository).await.is_err());
    let listed = backups(&repository, &incarnation)
        .await
        .expect("list the backups");
    assert!(crate::unreliable(&listed, "large").is_some());
}

/// Work that depended on the number of segments would never finish.
#[test]
fn a_window_costs_no_work_for_each_segment() {
    const PER_TIMELINE: u64 = 1 << 36;
    let switches = Vec::from_iter((1..24).map(|it| (it, u64::from(it) * PER_TIMELINE * MIB)));
    let histories = Vec::from_iter((2..=24).map(|it| (it, &switches[..it as usize - 1])));
    let mut inventory: Inventory = inventory_with(&[], &histories);
    let mut backups = Vec::new();
    for timeline in 1..=24 {
        let first = u64::from(timeline - 1) * PER_TIMELINE;
        let segments = inventory.segments.entry(TimelineId(timeline)).or_default();
        segments.insert_range(first..=first + PER_TIMELINE - 1);
        for start in (0..15).map(|it| (first + it * 1000) * MIB) {
            backups.push(entry(
                &start.to_string(),
                timeline,
                start,
                start + 1,
                backups.len() as i64,
            ));
        }
    }
    let sizes = |inventory: &Inventory| {
        Vec::from_iter(windows(&backups, inventory).iter().map(|it| it.backups.len()))
    };
    assert_eq!(sizes(&inventory), [360]);
    inventory
        .damaged
        .insert((TimelineId(2), PER_TIMELINE + 1500), None);
    assert_eq!(sizes(&inventory), [17, 343]);
}

/// Work that compared each chain with every backup, or listed each backup's path to every timeline, would take hours.
#[test]
fn a_policy_that_keeps_thousands_of_chains_is_evaluated_in_one_pass() {
    const PER_TIMELINE: u64 = 70;
    let switches = Vec::from_iter((1..200).map(|it| (it, u64::from(it) * PER_TIMELINE * MIB)));
    let histories = Vec::from_iter((2..=200).map(|it| (it, &switches[..it as usize - 1])));
    let mut inventory: Inventory = inventory_with(&[], &histories);
    let mut backups = Vec::new();
    for number in 0..200 * PER_TIMELINE {
        let (timeline, ms) = ((number / PER_TIMELINE) as u32 + 1, number as i64 * 10);
        inventory.insert(Segment::numbered(TimelineId(timeline), number, MIB), ms + 1, 1);
        let mut backup = entry(&number.to_string(), timeline, number * MIB, number * MIB + 1, ms);
        backup.begun_ms = ms;
        backup.parent = (number % 7 != 0).then(|| (number - 1).to_string());
        backups.push(backup);
    }
    let input = RetentionInput {
        backups: &backups,
        successors: &[],
        inventory: &inventory,
        pins: &[],
        proofs: &[],
        running_backups: &[],
        now_ms: 1_000_000,
    };
    let policy = RetentionPolicy {
        last: Some(1999),
        ..RetentionPolicy::default()
    };
    let decision = decide(&policy, &input);
    assert_eq!((decision.expired.len(), decision.kept.len()), (7, 13_993));
    let expired_wal = decision.wal.iter().map(|it| (it.span.first, it.span.last));
    assert_eq!(Vec::from_iter(expired_wal), [(0, 6)]);
    assert_eq!(decision.needed.len(), 200);
    assert_eq!(windows(&backups, &inventory).len(), 1);
}
