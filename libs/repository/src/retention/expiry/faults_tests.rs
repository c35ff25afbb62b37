//! Tests retention under crashes at any store call, concurrent runs, and races with pins and new backups.
//!
//! Retention first marks expired objects, and deletes (sweeps) them in a run after the grace period. Most tests start
//! from `populated_store`, mark on day 3 and delete on day 5. A pin exempts a backup from retention.
//!
//! In an `ExpiryReport`, `going` lists the backups to delete, `put_off` the deferred deletions, and `rescued` the
//! marked backups that are retained after all.

mod races;
mod single_backup;

use super::*;
use crate::backup::backup_metadata::{BackupMetadata, backups};
use crate::backup::{BackupIdentity, BlockReuse};
use crate::format::envelope::Kind;
use crate::retention::RetentionPeriod;
use crate::retention::pins::{Pin, pin, unpin};
use crate::test_support::backup::{CopiedBackup, control_file, copy_directory, write_file};
use crate::test_support::faulty_store::{FaultyStore, keys};
use crate::wal::inventory::inventory;
use crate::wal::wal_name::Segment;
use object_store::ObjectStore;
use object_store::memory::InMemory;
use pg_formats::{SystemId, TimelineId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// One day in milliseconds.
const DAY: i64 = 86_400_000;

/// Returns the key under which the repository stores the test cluster's backups and WAL.
pub(super) fn incarnation() -> IncarnationKey {
    IncarnationKey::new("demo", SystemId(1))
}

/// Returns a time `days` after the current time of the store's clock.
#[expect(
    clippy::disallowed_methods,
    reason = "the in-memory store uses the system clock"
)]
pub(super) fn days_from_now(days: i64) -> i64 {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .expect("the clock should be after 1970");
    i64::try_from(now.as_millis()).expect("the time should fit into an i64") + days * DAY
}

/// Takes a backup whose WAL is within segment number `segment`. A later segment gives a later backup time.
pub(super) async fn back_up(
    repository: &Repository,
    id: &str,
    segment: u64,
    parent: Option<&str>,
) -> Result<BackupMetadata, Error> {
    finish(copy(repository, id, segment, parent).await?, segment).await
}

fn begun_ms(segment: u64) -> i64 {
    days_from_now(0) + i64::try_from(segment).expect("the number should fit into an i64") * 1000
}

async fn finish(copied: CopiedBackup, segment: u64) -> Result<BackupMetadata, Error> {
    let wal = segment * MIB + 40..segment * MIB + 400;
    copied.finish(wal, begun_ms(segment) + 500).await
}

/// Does the part of `back_up` that precedes `finish`.
async fn copy(
    repository: &Repository,
    id: &str,
    segment: u64,
    parent: Option<&str>,
) -> Result<CopiedBackup, Error> {
    let identity = BackupIdentity {
        id: id.to_owned(),
        incarnation: incarnation(),
        system_id: SystemId(1),
        node: "n1".to_owned(),
        from_standby: true,
        server_version: 180_000,
        segment_bytes: MIB,
        begun_ms: begun_ms(segment),
        parent: parent.map(str::to_owned),
    };
    let dir = tempfile::tempdir().expect("create the data directory");
    write_file(dir.path(), "global/pg_control", &control_file(SystemId(1), ""));
    write_file(dir.path(), "base/1", id.as_bytes());
    copy_directory(
        std::slice::from_ref(repository),
        identity,
        BlockReuse::default(),
        dir.path(),
    )
    .await
}

/// Returns a store with the full backups `f1`, `f2` and `f3`, the incremental backup `i1` based on `f1`, WAL segments 1
/// to 20, and the leftovers of the interrupted backup `debris`.
async fn populated_store() -> Arc<InMemory> {
    let inner = Arc::new(InMemory::new());
    let repository = Repository::from_store(Arc::clone(&inner) as Arc<dyn ObjectStore>)
        .await
        .expect("open the repository");
    for number in 1..=20 {
        let segment = Segment::numbered(TimelineId(1), number, MIB);
        let key = incarnation().segment(segment);
        let name = segment.to_string();
        // Add incompressible bytes, because the segment size is not taken from very small objects.
        let mut content = vec![0; 1 << 20];
        for (at, byte) in content.iter_mut().take(600).enumerate() {
            *byte = blake3::hash(&[number as u8, at as u8, (at >> 8) as u8]).as_bytes()[0];
        }
        repository
            .create(key, Kind::Segment, &name, BTreeMap::new(), content)
            .await
            .expect("create the segment");
    }
    for (id, segment, parent) in [
        ("f1", 3, None),
        ("i1", 6, Some("f1")),
        ("f2", 9, None),
        ("f3", 15, None),
    ] {
        back_up(&repository, id, segment, parent)
            .await
            .expect("take the backup");
    }
    let debris = incarnation().part("debris", 0);
    repository
        .create(
            debris,
            Kind::Part,
            "debris/000000",
            BTreeMap::new(),
            b"half".to_vec(),
        )
        .await
        .expect("create the leftover part");
    inner
}

/// Returns an independent copy of the store.
fn forked(inner: &InMemory) -> Arc<InMemory> {
    Arc::new(inner.fork())
}

pub(super) async fn open(inner: &Arc<InMemory>) -> Repository {
    Repository::from_store(Arc::clone(inner) as Arc<dyn ObjectStore>)
        .await
        .expect("open the repository")
}

/// Returns a policy that keeps only the newest backup.
pub(super) fn policy(grace_days: i64) -> RetentionPolicy {
    RetentionPolicy {
        last: Some(1),
        grace: RetentionPeriod { ms: grace_days * DAY },
        ..RetentionPolicy::default()
    }
}

/// Asserts that every listed backup has all its content and WAL. Returns the backup IDs.
async fn assert_restorable(repository: &Repository, case: &str) -> BTreeSet<String> {
    let archived = inventory(repository, &incarnation())
        .await
        .expect("list the repository");
    let all = backups(repository, &incarnation())
        .await
        .expect("list the backups");
    for entry in &all {
        assert_eq!(entry.missing_wal(&archived), [], "{case}: {} lacks WAL", entry.id);
        assert!(crate::chain(&all, &entry.id).is_some(), "{case}: {}", entry.id);
        for number in 0..entry.parts.count() {
            let read = repository.read(&incarnation().part(&entry.id, number)).await;
            assert!(read.is_ok(), "{case}: {}: {read:?}", entry.id);
        }
    }
    assert_eq!(archived.wal_gaps(), [], "{case}: retention left a gap");
    all.into_iter().map(|entry| entry.id).collect()
}

/// Compares whole components, because a marker's random hexadecimal name can begin like a backup ID.
fn has_component(key: &str, name: &str) -> bool {
    key.split('/').any(|component| component == name)
}

/// Returns the store's keys, without their random components.
async fn normalized_keys(inner: &InMemory) -> Vec<String> {
    let mut found = keys(inner).await;
    for key in &mut found {
        if key.contains("/expired/") {
            key.truncate(key.rfind('/').expect("the key should contain a directory"));
        }
    }
    found.dedup();
    found
}

/// Runs retention at `now_ms`, keeping only the newest backup, with a grace period of one day.
async fn run(repository: &Repository, now_ms: i64) -> Result<ExpiryReport, Error> {
    let dry_run = false;
    expire(repository, &incarnation(), &policy(1), now_ms, &[], dry_run).await
}

#[tokio::test]
async fn expired_backups_are_marked_then_deleted_after_grace() {
    let inner = populated_store().await;
    let repository = open(&inner).await;
    let before = keys(&inner).await;
    // A preview reports what would be deleted, and the restore windows before and after that.
    let dry_run = true;
    let preview = expire_with_progress(
        &repository,
        &incarnation(),
        &policy(1),
        days_from_now(3),
        &[],
        dry_run,
        &|_| {},
    )
    .await
    .expect("preview retention");
    assert_eq!(keys(&inner).await, before, "a preview changes nothing");
    let names: Vec<&str> = preview.going.iter().map(|going| going.backup.as_str()).collect();
    assert_eq!(names, ["f1", "i1", "f2", "debris"]);
    let backups_of = |windows: Option<Vec<RestoreWindow>>| -> Vec<Vec<String>> {
        windows
            .into_iter()
            .flatten()
            .map(|window| window.backups)
            .collect()
    };
    assert_eq!(backups_of(preview.before), [["f1", "i1", "f2", "f3"]]);
    assert_eq!(backups_of(preview.after), [["f3"]]);
    assert!(preview.wal_bytes > 0);

    // The first run only marks, and a run within the grace period deletes nothing either.
    let first = run(&repository, days_from_now(3)).await.expect("run retention");
    assert_eq!(first.deleted, DeletionSummary::default());
    assert_eq!(assert_restorable(&repository, "marked").await.len(), 4);
    assert_eq!(
        deletion_due_times(&repository, &incarnation())
            .await
            .expect("list the marked backups")
            .len(),
        4
    );
    let early = run(&repository, days_from_now(3) + DAY / 2)
        .await
        .expect("run retention");
    assert_eq!(early.deleted, DeletionSummary::default());
    // After the grace period, only `f3` and its WAL remain. It starts in segment 15.
    let second = run(&repository, days_from_now(5))
        .await
        .expect("run retention to delete");
    assert_eq!(second.deleted.backups, ["debris", "f2", "i1", "f1"]);
    assert_eq!(second.deleted.segments, 14);
    let remaining = assert_restorable(&repository, "swept").await;
    assert_eq!(remaining, BTreeSet::from(["f3".to_owned()]));
    let keys = keys(&inner).await;
    for gone in ["f1", "i1", "f2", "debris", "expiring"] {
        assert!(
            !keys.iter().any(|key| has_component(key, gone)),
            "{gone}: {keys:?}"
        );
    }
    let third = run(&repository, days_from_now(6)).await.expect("run retention");
    assert_eq!(third.deleted, DeletionSummary::default());
}

#[tokio::test]
async fn pin_during_grace_keeps_backup_and_its_parent() {
    let inner = populated_store().await;
    let repository = open(&inner).await;
    run(&repository, days_from_now(3))
        .await
        .expect("run retention to mark");
    let new_pin = Pin {
        backup: "i1".to_owned(),
        until_ms: None,
        hold: false,
        reason: "audit".to_owned(),
        at_ms: 0,
    };
    pin(&repository, &incarnation(), &new_pin)
        .await
        .expect("pin the backup");
    let swept = run(&repository, days_from_now(5))
        .await
        .expect("run retention to delete");
    assert_eq!(swept.deleted.backups, ["debris", "f2"]);
    assert_eq!(swept.rescued, ["f1", "i1"]);
    assert_eq!(assert_restorable(&repository, "pinned").await.len(), 3);
    // `unpin` removes either legal holds or ordinary pins, and returns how many it removed.
    let (legal_holds, ordinary_pins) = (true, false);
    assert_eq!(
        unpin(&repository, &incarnation(), "i1", legal_holds)
            .await
            .expect("unpin the backup"),
        0,
        "the backup has no hold to remove"
    );
    assert_eq!(
        unpin(&repository, &incarnation(), "i1", ordinary_pins)
            .await
            .expect("unpin the backup"),
        1
    );
    let again = run(&repository, days_from_now(7))
        .await
        .expect("run retention to mark");
    assert_eq!(again.deleted.backups, [""; 0], "a new grace period must begin");
    run(&repository, days_from_now(9))
        .await
        .expect("run retention to delete");
    assert_eq!(assert_restorable(&repository, "swept").await.len(), 1);
    assert!(
        pin(&repository, &incarnation(), &new_pin).await.is_err(),
        "pinning a deleted backup must fail"
    );
}

#[tokio::test]
async fn keeps_only_backups_with_successful_drills() {
    let inner = populated_store().await;
    let repository = open(&inner).await;
    // A drill is a test restore. The one of `i1` succeeded, which also keeps its parent `f1`.
    for (id, backup, succeeded) in [("d1", "i1", true), ("d2", "f2", false)] {
        let evidence = serde_json::json!({
            "id": id, "node": "n2", "succeeded": succeeded, "backup": backup, "began_unix_ms": 7, "timeline": 1,
        });
        repository
            .create_json(
                format!("{}/drills/{id}", incarnation()),
                Kind::Mark,
                id,
                &evidence,
            )
            .await
            .expect("write the drill result");
    }
    run(&repository, days_from_now(3))
        .await
        .expect("run retention to mark");
    run(&repository, days_from_now(5))
        .await
        .expect("run retention to delete");
    let remaining = assert_restorable(&repository, "proven").await;
    assert_eq!(remaining, ["f1", "f3", "i1"].map(str::to_owned).into());
}

#[tokio::test]
async fn crashed_expiry_keeps_backups_restorable_and_resumes() {
    let base = populated_store().await;
    let clean = forked(&base);
    let repository = open(&clean).await;
    run(&repository, days_from_now(3))
        .await
        .expect("run retention to mark");
    run(&repository, days_from_now(5))
        .await
        .expect("run retention to delete");
    let expected = normalized_keys(&clean).await;
    let mut crashes = 0;
    // Crash at each store call in turn, until both runs complete. `takes_effect` says whether the store still performs
    // the failing call.
    for takes_effect in [false, true] {
        for calls in 1.. {
            let inner = forked(&base);
            // Allow for the calls that opening the repository makes.
            let faulty = FaultyStore::crashing_after(&inner, calls + 10, takes_effect);
            let crashing = Repository::from_store(faulty).await.expect("open the repository");
            let marking = run(&crashing, days_from_now(3)).await;
            // If marking has already crashed, skip the second run. The error is only a placeholder.
            let sweeping = match &marking {
                Ok(_) => run(&crashing, days_from_now(5)).await.map(drop),
                Err(_) => Err(Error::Refused {
                    name: String::new(),
                    why: crate::Refusal::NoSuchBackup,
                }),
            };
            // Without faults, the backups must be restorable, and further runs must reach the same result as a clean
            // run.
            let case = format!("killed at call {calls}, effect {takes_effect}");
            let repository = open(&inner).await;
            let remaining = assert_restorable(&repository, &case).await;
            assert!(remaining.contains("f3"), "{case}");
            if marking.is_err() {
                assert_eq!(
                    remaining.len(),
                    4,
                    "{case}: a backup was deleted without a grace period"
                );
            }
            run(&repository, days_from_now(5))
                .await
                .expect("resume retention");
            assert_restorable(&repository, &case).await;
            run(&repository, days_from_now(7))
                .await
                .expect("run retention after the next grace period");
            assert_restorable(&repository, &case).await;
            assert_eq!(normalized_keys(&inner).await, expected, "{case}");
            if sweeping.is_ok() {
                break;
            }
            crashes += 1;
        }
    }
    assert!(crashes > 100, "only {crashes} crash points");
}

#[tokio::test]
async fn backup_deleted_as_abandoned_cannot_finish() {
    let inner = populated_store().await;
    let repository = open(&inner).await;
    let copied = copy(&repository, "slow", 15, None).await.expect("copy the files");
    // Wait until the first part and its index are uploaded.
    while !keys(&inner).await.contains(&incarnation().index("slow", 0)) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    run(&repository, days_from_now(3))
        .await
        .expect("run retention to mark");
    run(&repository, days_from_now(5))
        .await
        .expect("run retention to delete");
    assert!(
        !keys(&inner).await.iter().any(|key| key.contains("slow")),
        "the abandoned backup must be deleted"
    );
    let late = finish(copied, 15).await;
    assert!(late.is_err(), "{late:?}");
    let remaining = backups(&repository, &incarnation())
        .await
        .expect("list the backups");
    assert!(!remaining.iter().any(|entry| entry.id == "slow"));
}

#[tokio::test]
async fn running_backup_is_never_expired() {
    let inner = populated_store().await;
    let repository = open(&inner).await;
    // Previews which backups would be deleted while the backups in `running` are in progress.
    let expiring = |running: &'static [&'static str]| {
        let (repository, running) = (
            repository.clone(),
            running.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>(),
        );
        async move {
            // The store's clock dates all objects to now, so use a time in the distant future.
            let dry_run = true;
            let report = expire(
                &repository,
                &incarnation(),
                &policy(0),
                i64::MAX / 2,
                &running,
                dry_run,
            )
            .await;
            let going = report.expect("preview retention").going.into_iter();
            going.map(|going| going.backup).collect::<Vec<String>>()
        }
    };
    assert_eq!(expiring(&[]).await, ["f1", "i1", "f2", "debris"]);
    assert_eq!(
        expiring(&["debris"]).await,
        ["f1", "i1", "f2"],
        "a running backup that has only parts must be kept"
    );
    assert_eq!(
        expiring(&["i1"]).await,
        ["f2", "debris"],
        "a backup that awaits its WAL keeps its parent too"
    );
    // A real run keeps the running backups too.
    let dry_run = false;
    expire(
        &repository,
        &incarnation(),
        &policy(0),
        i64::MAX / 2,
        &["f2".to_owned(), "debris".to_owned()],
        dry_run,
    )
    .await
    .expect("run retention");
    assert_eq!(
        assert_restorable(&repository, "busy").await,
        BTreeSet::from(["f2".to_owned(), "f3".to_owned()])
    );
    assert!(keys(&inner).await.contains(&incarnation().part("debris", 0)));
}

#[tokio::test(start_paused = true)]
async fn tolerates_many_pins_and_reports_slow_store() {
    let inner = populated_store().await;
    let repository = open(&inner).await;
    run(&repository, days_from_now(3))
        .await
        .expect("run retention to mark");
    for _ in 0..100 {
        let new_pin = Pin {
            backup: "f3".to_owned(),
            until_ms: None,
            hold: false,
            reason: String::new(),
            at_ms: 1,
        };
        pin(&repository, &incarnation(), &new_pin)
            .await
            .expect("pin the backup");
    }
    // Reading the pins sequentially would exceed the time limit of the check.
    for (latency, is_deleted) in [(Duration::from_secs(10), true), (Duration::from_secs(59), false)] {
        let inner = forked(&inner);
        let slow = Repository::from_store(FaultyStore::slow(&inner, latency, Duration::ZERO))
            .await
            .expect("open the repository");
        let report = run(&slow, days_from_now(5)).await.expect("run retention");
        let gone = report.deleted.backups.contains(&"f2".to_owned());
        assert_eq!(
            (gone, report.put_off.is_empty()),
            (is_deleted, is_deleted),
            "{latency:?}: {report:?}"
        );
        let is_explained = report
            .put_off
            .first()
            .is_none_or(|deferral| deferral.why.contains("the storage is slow"));
        assert!(is_explained, "{:?}", report.put_off);
    }
}
