//! Crash tests for writing and deleting logical dumps.

use super::*;
use crate::dump::{Dump, DumpWriter, dumps, forget_dumps, read_dump};

pub(super) async fn dump(repositories: &[Repository], id: &str, ended_ms: i64) -> Result<(), Error> {
    let of = Dump {
        node: "n1".to_owned(),
        database: "shop".to_owned(),
        server_version: 150_000,
        begun_ms: ended_ms - 1,
        ..Dump::begun(id, &line())
    };
    let mut writer = DumpWriter::begin(repositories, &line(), of).await?;
    writer.write(id.as_bytes()).await?;
    writer.write(b" and its rows").await?;
    writer.finish(ended_ms).await.map(drop)
}

/// Asserts that each listed dump has its original content, and returns the IDs.
pub(super) async fn listed(what: &str, repository: &Repository) -> Vec<String> {
    let mut ids = Vec::new();
    for entry in dumps(repository, &line()).await.expect("lists") {
        let mut content = Vec::new();
        let read = read_dump(repository, &entry, |piece| {
            content.extend_from_slice(piece);
            Ok(())
        });
        let read = read.await;
        assert!(read.is_ok(), "{what}: {}: {read:?}", entry.id);
        assert_eq!(
            content,
            format!("{} and its rows", entry.id).into_bytes(),
            "{what}"
        );
        ids.push(entry.id);
    }
    ids
}

async fn forget(repositories: &[Repository], keep: usize) -> Result<(), Error> {
    for repository in repositories {
        forget_dumps(repository, &line(), "dump-", keep, i64::MAX).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_dump_is_whole_or_not_there_and_what_was_broken_off_is_forgotten() {
    let base = World::new().await;
    let clean = base.fork();
    dump(&clean.open().await, "dump-2-1-shop-0", 2_000)
        .await
        .expect("is made");
    let expected = clean.shape().await;
    let life = async |repositories: &[Repository]| dump(repositories, "dump-1-1-shop-0", 1_000).await;
    let after = async |what: &str, world: &World| {
        let repositories = world.open().await;
        for repository in &repositories {
            listed(what, repository).await;
        }
        dump(&repositories, "dump-2-1-shop-0", 2_000)
            .await
            .expect("is made");
        forget(&repositories, 1).await.expect("forgets");
        for repository in &repositories {
            assert_eq!(listed(what, repository).await, ["dump-2-1-shop-0"], "{what}");
        }
        assert_eq!(world.shape().await, expected, "{what}");
    };
    let deaths = base.die_everywhere(1, life, after).await;
    assert!(deaths > 18, "only {deaths} crash points");
}

#[tokio::test]
async fn forgetting_dumps_may_be_broken_off_anywhere() {
    let base = World::new().await;
    for (number, id) in ["dump-1-1-shop-0", "dump-2-1-shop-0", "by-hand", "dump-3-1-shop-0"]
        .iter()
        .enumerate()
    {
        let ended_ms = 1_000 * i64::try_from(number).expect("small");
        dump(&base.open().await, id, ended_ms + 1).await.expect("is made");
    }
    let clean = base.fork();
    forget(&clean.open().await, 1).await.expect("forgets");
    let expected = clean.shape().await;
    let after = async |what: &str, world: &World| {
        let repositories = world.open().await;
        for repository in &repositories {
            let left = listed(what, repository).await;
            assert!(
                left.ends_with(&["by-hand".to_owned(), "dump-3-1-shop-0".to_owned()]),
                "{what}: {left:?}"
            );
        }
        forget(&repositories, 1).await.expect("resumes");
        assert_eq!(world.shape().await, expected, "{what}");
    };
    let deaths = base
        .die_everywhere(
            1,
            async |repositories: &[Repository]| forget(repositories, 1).await,
            after,
        )
        .await;
    assert!(deaths > 30, "only {deaths} crash points");
}
