//! Crash tests for writing a backup to two repositories, and for finishing a backup whose metadata reached only one.
//!
//! Each test passes two closures to `crash_at_each_call`. It runs `operation` again and again on a fresh copy of the
//! repositories, crashes it at a different store call each time, and then runs `check` on what is left.
//!
//! `back_up` takes the backup's ID, its end time in milliseconds and its content. `assert_intact` verifies a repository
//! and returns the IDs of its backups. `incarnation()` identifies the test cluster's data in a repository.

use super::*;
use crate::backup::finish_backup::finish_backup;
use crate::retention::expiry::expire;
use crate::retention::{RetentionPeriod, RetentionPolicy};

const DAY: i64 = 86_400_000;

/// Returns a time `days` after the current time of the store's clock.
#[expect(
    clippy::disallowed_methods,
    reason = "the in-memory store uses the system clock"
)]
fn days_from_now(days: i64) -> i64 {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .expect("the clock should be after 1970");
    i64::try_from(now.as_millis()).expect("the time should fit into an i64") + days * DAY
}

/// Runs retention so that only the newest backup remains, without leftovers of interrupted ones.
async fn expire_all_but_newest(repositories: &[Repository]) {
    let policy = RetentionPolicy {
        last: Some(1),
        grace: RetentionPeriod { ms: 0 },
        ..RetentionPolicy::default()
    };
    let (running_backups, dry_run) = ([], false);
    for repository in repositories {
        // The first run deletes the backups, and evaluates the WAL without them. The second run has nothing to do.
        for days in [3, 6] {
            expire(
                repository,
                &incarnation(),
                &policy,
                days_from_now(days),
                &running_backups,
                dry_run,
            )
            .await
            .expect("run retention");
        }
    }
}

/// Crashes a backup of `content` at every `stride`th store call. Returns the number of crashes.
async fn crash_during_backup(content: &[u8], stride: usize) -> u64 {
    let base = Fixture::new().await;
    // A run without crashes determines which objects must remain in the end.
    let clean = base.fork();
    let repositories = clean.open().await;
    back_up(&repositories, "b1", 1_000, content)
        .await
        .expect("take the backup");
    back_up(&repositories, "b2", 2_000, content)
        .await
        .expect("take the second backup");
    expire_all_but_newest(&repositories).await;
    let expected = clean.normalized_keys().await;
    let operation = async |repositories: &[Repository]| {
        back_up(repositories, "b1", 1_000, content).await?;
        // A finished backup ignores a failure to remove its attempt marker. This call shows a crash at that point.
        repositories[0]
            .exists(&incarnation().backup("b1"))
            .await
            .map(drop)
    };
    let check = async |case: &str, fixture: &Fixture| {
        let repositories = fixture.open().await;
        let mut listed_ids = Vec::new();
        for repository in &repositories {
            listed_ids.push(assert_intact(case, repository, content).await);
        }
        // If the backup reached either repository, finishing must complete it in both. Otherwise neither may list it.
        let only_backup = vec!["b1".to_owned()];
        let finished = finish_backup(&repositories, &incarnation(), &only_backup)
            .await
            .expect("try to finish the backup");
        let is_listed_anywhere = listed_ids.contains(&only_backup);
        assert_eq!(
            finished.is_some(),
            is_listed_anywhere,
            "{case}: the backup must be finished exactly if a repository lists it"
        );
        for repository in &repositories {
            let ids_after_finish = assert_intact(case, repository, content).await;
            assert_eq!(
                ids_after_finish,
                if is_listed_anywhere {
                    only_backup.clone()
                } else {
                    Vec::new()
                },
                "{case}"
            );
        }
        // Leftovers must not block the next backup, and retention must remove them.
        back_up(&repositories, "b2", 2_000, content)
            .await
            .expect("take the backup");
        expire_all_but_newest(&repositories).await;
        for repository in &repositories {
            assert_eq!(assert_intact(case, repository, content).await, ["b2"], "{case}");
        }
        assert_eq!(fixture.normalized_keys().await, expected, "{case}");
    };
    base.crash_at_each_call(stride, operation, check).await
}

#[tokio::test]
async fn crashed_backup_is_atomic_and_does_not_block_the_next() {
    let crashes = crash_during_backup(b"a database", 1).await;
    assert!(crashes > 40, "only {crashes} crash points");
}

#[tokio::test]
async fn crashed_multipart_backup_is_atomic() {
    // 17 MiB of content needs a multipart upload. Only every seventh store call is crashed.
    let crashes = crash_during_backup(&vec![7; 17 << 20], 7).await;
    assert!(crashes > 5, "only {crashes} crash points");
}

#[tokio::test]
async fn finishing_a_backup_survives_any_crash() {
    let content = b"a database";
    let base = Fixture::new().await;
    let backup = back_up(&base.open().await, "b1", 1_000, content)
        .await
        .expect("take the backup");
    // Simulate a writer that crashed before the metadata reached the second repository, `far`.
    let far = base.open().await.remove(1);
    far.delete(&incarnation().backup(&backup.id))
        .await
        .expect("delete the metadata");
    let ids = vec![backup.id.clone()];
    let operation = async |repositories: &[Repository]| {
        let finished = finish_backup(repositories, &incarnation(), &ids).await?;
        assert_eq!(finished.as_ref(), Some(&backup));
        Ok(())
    };
    let check = async |case: &str, fixture: &Fixture| {
        let repositories = fixture.open().await;
        for repository in &repositories {
            assert_intact(case, repository, content).await;
        }
        let finished = finish_backup(&repositories, &incarnation(), &ids)
            .await
            .expect("try to finish the backup");
        assert_eq!(finished.as_ref(), Some(&backup), "{case}");
        for repository in &repositories {
            assert_eq!(assert_intact(case, repository, content).await, ids, "{case}");
        }
    };
    let crashes = base.crash_at_each_call(1, operation, check).await;
    assert!(crashes > 15, "only {crashes} crash points");
}
