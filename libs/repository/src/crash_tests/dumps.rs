//! Crash tests for writing and deleting logical dumps.
//!
//! Each test first runs without a crash on a copy of the repositories (`fork`), to learn which object keys must remain
//! in the end. `crash_at_each_call` then aborts the operation at one store call after another, and runs `check` after
//! each crash.

use super::*;
use crate::dump::{Dump, DumpWriter, dumps, expire_dumps, read_dump};

/// The `stride` of `crash_at_each_call` that skips no store call.
const EVERY_CALL: usize = 1;

/// The `abandoned_before_ms` of `expire_dumps` that deletes every unfinished dump, however recent.
const ALL_UNFINISHED: i64 = i64::MAX;

/// Writes a small dump whose content is derived from its ID.
pub(super) async fn dump(repositories: &[Repository], id: &str, ended_ms: i64) -> Result<(), Error> {
    let metadata = Dump {
        node: "n1".to_owned(),
        database: "shop".to_owned(),
        server_version: 150_000,
        begun_ms: ended_ms - 1,
        ..Dump::new(id, &incarnation())
    };
    let mut writer = DumpWriter::begin(repositories, &incarnation(), metadata).await?;
    writer.write(id.as_bytes()).await?;
    writer.write(b" and its rows").await?;
    writer.finish(ended_ms).await.map(drop)
}

/// Asserts that each listed dump has its original content, and returns the IDs.
pub(super) async fn verified_dump_ids(case: &str, repository: &Repository) -> Vec<String> {
    let mut ids = Vec::new();
    for entry in dumps(repository, &incarnation()).await.expect("list the dumps") {
        let mut content = Vec::new();
        let read = read_dump(repository, &entry, |piece| {
            content.extend_from_slice(piece);
            Ok(())
        });
        let read = read.await;
        assert!(read.is_ok(), "{case}: {}: {read:?}", entry.id);
        assert_eq!(
            content,
            format!("{} and its rows", entry.id).into_bytes(),
            "{case}"
        );
        ids.push(entry.id);
    }
    ids
}

/// Keeps the newest `keep` dumps whose IDs start with `dump-`, and deletes the other such dumps.
async fn keep_newest_dumps(repositories: &[Repository], keep: usize) -> Result<(), Error> {
    for repository in repositories {
        expire_dumps(repository, &incarnation(), "dump-", keep, ALL_UNFINISHED).await?;
    }
    Ok(())
}

#[tokio::test]
async fn crashed_dump_is_atomic_and_its_leftovers_are_deleted() {
    let base = Fixture::new().await;
    let clean = base.fork();
    dump(&clean.open().await, "dump-2-1-shop-0", 2_000)
        .await
        .expect("write the dump");
    let expected = clean.normalized_keys().await;
    // The first dump crashes. It must be complete or unlisted, and once a second dump has replaced it, none of its
    // objects may remain.
    let operation = async |repositories: &[Repository]| dump(repositories, "dump-1-1-shop-0", 1_000).await;
    let check = async |case: &str, fixture: &Fixture| {
        let repositories = fixture.open().await;
        for repository in &repositories {
            verified_dump_ids(case, repository).await;
        }
        dump(&repositories, "dump-2-1-shop-0", 2_000)
            .await
            .expect("write the dump");
        keep_newest_dumps(&repositories, 1)
            .await
            .expect("delete the old dumps");
        for repository in &repositories {
            assert_eq!(
                verified_dump_ids(case, repository).await,
                ["dump-2-1-shop-0"],
                "{case}"
            );
        }
        assert_eq!(fixture.normalized_keys().await, expected, "{case}");
    };
    let crashes = base.crash_at_each_call(EVERY_CALL, operation, check).await;
    assert!(crashes > 18, "only {crashes} crash points");
}

#[tokio::test]
async fn deleting_dumps_survives_any_crash() {
    let base = Fixture::new().await;
    // Write four dumps, one second apart. Only the newest `dump-` and the manual dump must survive the deletion.
    for (number, id) in ["dump-1-1-shop-0", "dump-2-1-shop-0", "by-hand", "dump-3-1-shop-0"]
        .iter()
        .enumerate()
    {
        let ended_ms = 1_000 * i64::try_from(number).expect("the number should fit into an i64");
        dump(&base.open().await, id, ended_ms + 1)
            .await
            .expect("write the dump");
    }
    let clean = base.fork();
    keep_newest_dumps(&clean.open().await, 1)
        .await
        .expect("delete the old dumps");
    let expected = clean.normalized_keys().await;
    let check = async |case: &str, fixture: &Fixture| {
        let repositories = fixture.open().await;
        for repository in &repositories {
            let remaining = verified_dump_ids(case, repository).await;
            assert!(
                remaining.ends_with(&["by-hand".to_owned(), "dump-3-1-shop-0".to_owned()]),
                "{case}: {remaining:?}"
            );
        }
        keep_newest_dumps(&repositories, 1)
            .await
            .expect("resume deleting the old dumps");
        assert_eq!(fixture.normalized_keys().await, expected, "{case}");
    };
    let crashes = base
        .crash_at_each_call(
            EVERY_CALL,
            async |repositories: &[Repository]| keep_newest_dumps(repositories, 1).await,
            check,
        )
        .await;
    assert!(crashes > 30, "only {crashes} crash points");
}
