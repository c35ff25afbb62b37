//! Crash tests for rewrapping data keys, repairing objects, and writing pins, owners and records of discarded WAL.
//!
//! `crash_at_each_call` aborts an `operation` at one store call after another, and runs `check` on the state after each
//! crash. It returns the number of crashes, for which each test sets a minimum so that it cannot pass vacuously. The
//! fixture has two repositories: `near` (index 0) and the encrypted `far` (index 1). `fork` copies both.
//!
//! An incarnation is the backups and WAL of one cluster name and system identifier.

use super::*;
use crate::format::cipher::Secret;
use crate::format::rekey::rekey_in;
use crate::owner::{Owner, claim, owner, take_over};
use crate::retention::pins::{Pin, pin, pins, unpin};
use crate::store::Store;
use crate::verify::repair;
use crate::wal::discarded_wal::{DiscardedWal, discarded_wal_records, record_discarded_wal};
use bytes::Bytes;
use object_store::path::Path as Key;
use object_store::{ObjectStoreExt, PutPayload};
use parking_lot::Mutex;

const CONTENT: &[u8] = b"a database";
/// The stride for `crash_at_each_call` that skips no store call.
const EVERY_CALL: usize = 1;

async fn with_a_backup() -> Fixture {
    let fixture = Fixture::new().await;
    back_up(&fixture.open().await, "b1", 1_000, CONTENT)
        .await
        .expect("take the backup");
    fixture
}

/// Data keys encrypt the objects, and are themselves encrypted (wrapped) with the repository key. A rekey wraps them
/// with a new repository key.
#[tokio::test]
async fn data_keys_stay_readable_during_rekey() {
    let base = with_a_backup().await;
    let old = Secret::parse(&"0f".repeat(32)).expect("prepare the key");
    let file = base.key.path().join("new");
    fs::write(&file, "1f".repeat(32)).expect("write the new key file");
    let new = RepositoryConfig {
        key_file: Some(file),
        ..base.configs[1].clone()
    };
    // Returns a copy of the fixture in which `far` is configured with the new key.
    let rekeyed = |fixture: &Fixture| Fixture {
        configs: vec![fixture.configs[0].clone(), new.clone()],
        ..fixture.fork()
    };
    let operation = async |repositories: &[Repository]| {
        rekey_in(&repositories[1].store, &new, &old, |_| {})
            .await
            .map(drop)
    };
    let check = async |case: &str, fixture: &Fixture| {
        let mut is_readable = Vec::new();
        for candidate in [fixture.fork(), rekeyed(fixture)] {
            let far = candidate.open().await.remove(1);
            is_readable.push(list_backups(&far, &incarnation()).await.is_ok());
        }
        assert_ne!(
            is_readable[0], is_readable[1],
            "{case}: exactly one key must work"
        );
        // Repeating the interrupted rekey must complete it.
        let rekeyed = rekeyed(fixture);
        let store = Store::from_object_store(
            "far",
            Arc::clone(&rekeyed.stores[1]) as Arc<dyn object_store::ObjectStore>,
        );
        rekey_in(&store, &new, &old, |_| {})
            .await
            .expect("resume the key rotation");
        let far = rekeyed.open().await.remove(1);
        assert_eq!(assert_intact(case, &far, CONTENT).await, ["b1"], "{case}");
    };
    let crashes = base.crash_at_each_call(EVERY_CALL, operation, check).await;
    assert!(crashes > 8, "only {crashes} crash points");
}

#[tokio::test]
async fn repair_never_deletes_without_replacing() {
    let base = with_a_backup().await;
    let damaged = [
        incarnation().segment_key(&segment(5, 1).name.to_string()),
        // The last segment: its loss would look like the end of the archive.
        incarnation().segment_key(&segment(6, 1).name.to_string()),
        // The loss of backup metadata would be undetectable.
        incarnation().backup("b1"),
        incarnation().part("b1", 0),
    ];
    for index in [0, 1] {
        let base = base.fork();
        for key in &damaged {
            let key = Key::from(key.as_str());
            let got = base.stores[index]
                .get(&key)
                .await
                .expect("the object should exist");
            let object: Bytes = got.bytes().await.expect("read the object");
            let mut object = object.to_vec();
            // Flip one bit in this repository's copy. The other repository keeps an intact one.
            let at = object.len() - 2;
            object[at] ^= 1;
            let put = base.stores[index].put(&key, PutPayload::from(object));
            put.await.expect("damage the object");
        }
        let run_repair = async |repositories: &[Repository]| {
            // The first pass repairs the metadata, which the second needs to check the parts.
            for _ in 0..2 {
                let verified = verify(&repositories[index], &incarnation(), None, None, |_, _| {}).await?;
                let mut findings = verified.findings;
                repair(&repositories[index], &incarnation(), repositories, &mut findings).await?;
            }
            Ok(())
        };
        let check = async |case: &str, fixture: &Fixture| {
            let present = keys(&fixture.stores[index]).await;
            for key in &damaged {
                assert!(present.contains(key), "{case}: {key} is gone");
            }
            let repositories = fixture.open().await;
            run_repair(&repositories).await.expect("resume the repair");
            assert_eq!(
                assert_intact(case, &repositories[index], CONTENT).await,
                ["b1"],
                "{case}"
            );
        };
        let crashes = base
            .crash_at_each_call(EVERY_CALL, propagate_crash(&run_repair), check)
            .await;
        assert!(crashes > 30, "only {crashes} crash points");
    }
}

/// Wraps a repair so that it fails after a simulated crash, even if verification reported the failed reads as findings.
fn propagate_crash<F>(run_repair: &F) -> impl AsyncFn(&[Repository]) -> Result<(), Error>
where
    F: AsyncFn(&[Repository]) -> Result<(), Error>,
{
    async move |repositories: &[Repository]| {
        run_repair(repositories).await?;
        // After a crash every object appears unreadable. One more store call turns that into an error.
        repositories[0].list("").await.map(drop)
    }
}

/// A pin exempts a backup from retention.
#[tokio::test]
async fn acknowledged_pins_survive_and_leftovers_are_removable() {
    let base = with_a_backup().await;
    let new_pin = Pin {
        backup: "b1".to_owned(),
        until_ms: None,
        hold: false,
        reason: String::new(),
        at_ms: 1,
    };
    // Counts the repositories, in order, in which `pin` succeeded before the crash.
    let acknowledged = Mutex::new(0);
    let operation = async |repositories: &[Repository]| {
        for repository in repositories {
            pin(repository, &incarnation(), &new_pin).await?;
            *acknowledged.lock() += 1;
        }
        Ok(())
    };
    let check = async |case: &str, fixture: &Fixture| {
        let repositories = fixture.open().await;
        let acknowledged = std::mem::take(&mut *acknowledged.lock());
        for (index, repository) in repositories.iter().enumerate() {
            let present = pins(repository, &incarnation())
                .await
                .expect("list the pins")
                .len();
            let was_acknowledged = index < acknowledged;
            assert!(present >= usize::from(was_acknowledged), "{case}");
            pin(repository, &incarnation(), &new_pin)
                .await
                .expect("pinning again should succeed");
            unpin(repository, &incarnation(), "b1", new_pin.hold)
                .await
                .expect("remove the pins");
            assert_eq!(
                pins(repository, &incarnation()).await.expect("list the pins"),
                [],
                "{case}"
            );
        }
    };
    let crashes = base.crash_at_each_call(EVERY_CALL, operation, check).await;
    assert!(crashes > 12, "only {crashes} crash points");
}

/// An owner is the one cluster that may write to an incarnation.
#[tokio::test]
async fn incarnation_has_one_owner_after_any_crash() {
    let base = Fixture::new().await;
    let owner_of = |cluster_id: &str| Owner {
        cluster_id: cluster_id.to_owned(),
        at_ms: 1,
    };
    let operation = async |repositories: &[Repository]| {
        claim(&repositories[0], &incarnation(), &owner_of("a")).await?;
        take_over(&repositories[0], &incarnation(), &owner_of("b"))
            .await
            .map(drop)
    };
    let check = async |case: &str, fixture: &Fixture| {
        let near = fixture.open().await.remove(0);
        let found = owner(&near, &incarnation()).await.expect("read the owner");
        // Whichever cluster owns it after the crash, the other is refused until it takes over.
        let current = found.map_or("a".to_owned(), |(_, owner)| owner.cluster_id);
        let other = if current == "a" { "b" } else { "a" };
        claim(&near, &incarnation(), &owner_of(&current))
            .await
            .expect("the current owner's claim should succeed");
        assert!(
            claim(&near, &incarnation(), &owner_of(other)).await.is_err(),
            "{case}: two owners"
        );
        assert!(
            take_over(&near, &incarnation(), &owner_of(other))
                .await
                .expect("repeating the takeover should succeed"),
            "{case}"
        );
        claim(&near, &incarnation(), &owner_of(other))
            .await
            .expect("the new owner's claim should succeed");
    };
    let crashes = base.crash_at_each_call(EVERY_CALL, operation, check).await;
    assert!(crashes > 8, "only {crashes} crash points");
}

#[tokio::test]
async fn discarded_wal_is_recorded_once_despite_retries() {
    let base = Fixture::new().await;
    let discarded = DiscardedWal {
        node: "n1".to_owned(),
        segments: vec![segment(7, 1).name.to_string()],
        at_ms: 1,
        why: "too much waited".to_owned(),
    };
    let operation = async |repositories: &[Repository]| {
        for repository in repositories {
            record_discarded_wal(repository, &incarnation(), &discarded).await?;
        }
        Ok(())
    };
    let check = async |case: &str, fixture: &Fixture| {
        for repository in fixture.open().await {
            record_discarded_wal(&repository, &incarnation(), &discarded)
                .await
                .expect("repeating the record should succeed");
            let (recorded, damaged) = discarded_wal_records(&repository, &incarnation())
                .await
                .expect("list the records of discarded WAL");
            assert_eq!(recorded, std::slice::from_ref(&discarded), "{case}");
            assert!(damaged.is_empty(), "{case}: {damaged:?}");
        }
    };
    let crashes = base.crash_at_each_call(EVERY_CALL, operation, check).await;
    assert!(crashes >= 6, "only {crashes} crash points");
}

#[tokio::test]
async fn writer_recreates_deleted_data_key_and_detects_emptied_repository() {
    let fixture = Fixture::new().await;
    let writer = fixture.open().await.remove(1);
    let writer = writer
        .with_wal_data_key(&incarnation())
        .await
        .expect("create the WAL data key");
    // The writer keeps its data key in memory, so it can still archive after the stored key is deleted.
    for listed in writer
        .list(&incarnation().keys())
        .await
        .expect("list the data keys")
    {
        writer.delete(&listed.key).await.expect("delete the data key");
    }
    writer
        .put_wal(&segment(7, 1), &source("n1"))
        .await
        .expect("archive the segment");
    let is_readable = async || {
        let reader = fixture.open().await.remove(1);
        reader.get_wal(&incarnation(), segment(7, 1).name).await.is_ok()
    };
    assert!(
        !is_readable().await,
        "the segment must be unreadable without its key"
    );
    assert!(
        writer
            .ensure_data_key(&incarnation())
            .await
            .expect("check the data key")
    );
    assert!(
        is_readable().await,
        "the segment must be readable once its key is restored"
    );
    assert!(
        !writer
            .ensure_data_key(&incarnation())
            .await
            .expect("check the data key again"),
        "an existing key must not be restored again"
    );
    writer
        .delete(crate::format::layout::MARKER)
        .await
        .expect("delete the repository marker");
    // Without its marker, the repository looks emptied, which the writer must report.
    let emptied = writer.ensure_data_key(&incarnation()).await;
    assert!(
        matches!(emptied, Err(Error::WrongRepository { .. })),
        "{emptied:?}"
    );
}
