//! Tests expiration while pins, backups or another expiration run concurrently. A pin exempts a backup from retention.
//!
//! The policy keeps only the newest backup, `f3`. A run on day 3 marks the others, including `f2`, and a run on day 5
//! deletes (sweeps) them. `FaultyStore::shuffled` varies the interleaving of store calls according to its seed.

use super::*;
use crate::retention::pins::pins;

#[tokio::test]
async fn concurrent_runs_equal_one_run() {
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
    for seed in 0..60 {
        let inner = forked(&base);
        let one = Repository::from_store(FaultyStore::shuffled(&inner, 2 * seed))
            .await
            .expect("open the repository");
        let two = Repository::from_store(FaultyStore::shuffled(&inner, 2 * seed + 77_777))
            .await
            .expect("open the repository");
        for day in [3, 5] {
            let (a, b) = tokio::join!(run(&one, days_from_now(day)), run(&two, days_from_now(day)));
            a.expect("run retention concurrently");
            b.expect("run retention concurrently");
            assert_restorable(&one, &format!("seed {seed} day {day}")).await;
        }
        run(&one, days_from_now(7))
            .await
            .expect("run retention to clean up");
        assert_eq!(normalized_keys(&inner).await, expected, "seed {seed}");
    }
}

#[tokio::test]
async fn accepted_pin_survives_concurrent_sweep() {
    let base = populated_store().await;
    run(&open(&base).await, days_from_now(3))
        .await
        .expect("run retention to mark");
    let (mut granted, mut refused) = (0, 0);
    for seed in 0..120 {
        let inner = forked(&base);
        let sweeper = Repository::from_store(FaultyStore::shuffled(&inner, 2 * seed))
            .await
            .expect("open the repository");
        let pinner = Repository::from_store(FaultyStore::shuffled(&inner, 2 * seed + 99_999))
            .await
            .expect("open the repository");
        let new_pin = Pin {
            backup: "f2".to_owned(),
            until_ms: None,
            hold: seed % 2 == 0,
            reason: String::new(),
            at_ms: 0,
        };
        // Start later with each seed, so that the pin both wins and loses the race.
        let pinning = async {
            for _ in 0..seed * 6 {
                tokio::task::yield_now().await;
            }
            pin(&pinner, &incarnation(), &new_pin).await
        };
        let (swept, pinned) = tokio::join!(run(&sweeper, days_from_now(5)), pinning);
        swept.expect("run retention");
        let case = format!("seed {seed}: {pinned:?}");
        let remaining = assert_restorable(&pinner, &case).await;
        if pinned.is_ok() {
            granted += 1;
            assert!(remaining.contains("f2"), "{case}");
            run(&pinner, days_from_now(8)).await.expect("run retention");
            run(&pinner, days_from_now(10))
                .await
                .expect("run retention after the grace period");
            assert!(assert_restorable(&pinner, &case).await.contains("f2"), "{case}");
        } else {
            refused += 1;
            assert_eq!(
                pins(&pinner, &incarnation()).await.expect("list the pins"),
                [],
                "{case}"
            );
        }
    }
    assert!(
        granted > 5 && refused > 5,
        "{granted} granted, {refused} refused: the race was not exercised"
    );
}

#[tokio::test]
async fn finished_incremental_keeps_parent_despite_concurrent_sweep() {
    let base = populated_store().await;
    run(&open(&base).await, days_from_now(3))
        .await
        .expect("run retention to mark");
    let (mut finished, mut refused) = (0, 0);
    for seed in 0..120 {
        let inner = forked(&base);
        let sweeper = Repository::from_store(FaultyStore::shuffled(&inner, 2 * seed))
            .await
            .expect("open the repository");
        let writer = Repository::from_store(FaultyStore::shuffled(&inner, 2 * seed + 55_555))
            .await
            .expect("open the repository");
        let copied = copy(&writer, "late", 10, Some("f2"))
            .await
            .expect("copy the files");
        let writing = async {
            for _ in 0..seed * 6 {
                tokio::task::yield_now().await;
            }
            finish(copied, 10).await
        };
        let sweeping = async {
            // In some runs, wait for the writer. It compresses on other threads, so on a busy machine it would
            // otherwise never win the race.
            while seed % 4 == 0
                && !keys(&inner)
                    .await
                    .iter()
                    .any(|key| key.ends_with("late/manifest"))
            {
                tokio::task::yield_now().await;
            }
            run(&sweeper, days_from_now(5)).await
        };
        let (swept, written) = tokio::join!(sweeping, writing);
        swept.expect("run retention");
        let case = format!("seed {seed}: {written:?}");
        let all = backups(&writer, &incarnation()).await.expect("list the backups");
        for entry in &all {
            assert!(crate::chain(&all, &entry.id).is_some(), "{case}: {}", entry.id);
        }
        let present = all.iter().any(|entry| entry.id == "late");
        assert_eq!(present, written.is_ok(), "{case}");
        if present {
            finished += 1;
        } else {
            refused += 1;
        }
    }
    assert!(
        finished > 5 && refused > 5,
        "{finished} finished, {refused} refused: the race was not exercised"
    );
}

#[tokio::test]
async fn the_parent_of_a_running_backup_stays() {
    let repository = open(&populated_store().await).await;
    let copied = copy(&repository, "late", 10, Some("f2"))
        .await
        .expect("copy the files");
    // The cluster reports a backup that has written nothing for long. A recent write counts without that.
    for (day, running) in [(0, vec![]), (1, vec!["late".to_owned()])] {
        let expired = expire(
            &repository,
            &incarnation(),
            &policy(0),
            days_from_now(day),
            &running,
            false,
        )
        .await;
        let deferred = expired.expect("run retention").put_off;
        assert!(
            deferred
                .iter()
                .any(|it| it.backup == "f2" && it.why.contains("late")),
            "{deferred:?}"
        );
    }
    finish(copied, 10).await.expect("finish the backup");
    let expected = ["f2", "f3", "late"].map(str::to_owned);
    assert_eq!(
        assert_restorable(&repository, "after the backup").await,
        expected.into()
    );
}

#[tokio::test]
async fn the_calls_of_a_first_expiration_grow_linearly() {
    let mut calls = Vec::new();
    for count in [100, 400] {
        let inner = populated_store().await;
        let repository = open(&inner).await;
        for number in 0..count {
            let backup = crate::backup::backup_metadata::tests::entry(
                &format!("old-{number}"),
                1,
                MIB,
                MIB + 1,
                number,
            );
            let created = repository.create_json(
                incarnation().backup(&backup.id),
                Kind::Backup,
                &backup.id,
                &backup,
            );
            created.await.expect("store the metadata");
        }
        let left = Arc::new(std::sync::atomic::AtomicU64::new(u64::MAX));
        let counted = Repository::from_store(FaultyStore::crashing_with_counter(&inner, &left, false)).await;
        let counted = counted.expect("open the repository");
        let expired = expire(&counted, &incarnation(), &policy(0), days_from_now(0), &[], false).await;
        assert_eq!(
            expired.expect("run retention").deleted.backups.len() as i64,
            count + 3
        );
        calls.push(u64::MAX - left.load(std::sync::atomic::Ordering::Relaxed));
    }
    assert!(calls[1] < 5 * calls[0], "{calls:?}");
}

#[tokio::test]
async fn wal_stays_while_an_overtaken_backup_may_be_running() {
    let repository = open(&populated_store().await).await;
    let copied = copy(&repository, "slow", 10, None).await.expect("copy the files");
    // This shows a backup that has not filled its first part yet.
    let attempts = repository.list(&incarnation().attempts("slow")).await;
    assert_eq!(attempts.expect("list the attempts").len(), 1);
    let expired = expire(
        &repository,
        &incarnation(),
        &policy(0),
        days_from_now(0),
        &[],
        false,
    )
    .await;
    let report = expired.expect("run retention");
    assert_eq!(report.deleted.segments, 0);
    assert!(report.put_off.iter().any(|it| it.why.contains("WAL is kept")));
    finish(copied, 10).await.expect("finish the backup");
    assert!(
        assert_restorable(&repository, "after the backup")
            .await
            .contains("slow")
    );
}

#[tokio::test]
async fn a_run_without_a_grace_period_deletes_what_an_earlier_run_has_marked() {
    let (repository, now_ms) = (open(&populated_store().await).await, days_from_now(3));
    let marked = run(&repository, now_ms).await.expect("run retention");
    assert_eq!(marked.deleted, DeletionSummary::default());
    let expired = expire(&repository, &incarnation(), &policy(0), now_ms, &[], false).await;
    let deleted = expired.expect("run retention").deleted;
    assert_eq!((deleted.backups.len(), deleted.segments), (4, 14));
}
