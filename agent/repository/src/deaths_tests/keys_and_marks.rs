//! Crash tests for rewrapping data keys, repairing objects, and writing pins, owners and records of discarded WAL.

use super::*;
use crate::cipher::Secret;
use crate::given_up::{GivenUp, given_up, note_given_up};
use crate::marks::{Pin, pin, pins, unpin};
use crate::owner::{Owner, claim, owner, take_over};
use crate::rekey::rekey_in;
use crate::store::Store;
use crate::verify::mend;
use bytes::Bytes;
use object_store::path::Path as Key;
use object_store::{ObjectStoreExt, PutPayload};
use std::sync::Mutex;

const CONTENT: &[u8] = b"a database";

async fn with_a_backup() -> World {
    let world = World::new().await;
    back_up(&world.open().await, "b1", 1_000, CONTENT)
        .await
        .expect("is made");
    world
}

#[tokio::test]
async fn while_the_key_is_changed_each_data_key_is_opened_by_one_of_the_two() {
    let base = with_a_backup().await;
    let old = Secret::parse(&"0f".repeat(32)).expect("a key");
    let file = base.key.path().join("new");
    fs::write(&file, "1f".repeat(32)).expect("a key");
    let new = RepositoryConfig {
        key_file: Some(file),
        ..base.configs[1].clone()
    };
    let renewed = |world: &World| World {
        configs: vec![world.configs[0].clone(), new.clone()],
        ..world.fork()
    };
    let life = async |repositories: &[Repository]| {
        rekey_in(&repositories[1].store, &new, &old, |_| {})
            .await
            .map(drop)
    };
    let after = async |what: &str, world: &World| {
        let mut opens = Vec::new();
        for one in [world.fork(), renewed(world)] {
            let far = one.open().await.remove(1);
            opens.push(catalogue(&far, &line()).await.is_ok());
        }
        assert_ne!(opens[0], opens[1], "{what}: exactly one key must work");
        let renewed = renewed(world);
        let store = Store::over(
            "far",
            Arc::clone(&renewed.stores[1]) as Arc<dyn object_store::ObjectStore>,
        );
        rekey_in(&store, &new, &old, |_| {}).await.expect("resumes");
        let far = renewed.open().await.remove(1);
        assert_eq!(is_whole(what, &far, CONTENT).await, ["b1"], "{what}");
    };
    let deaths = base.die_everywhere(1, life, after).await;
    assert!(deaths > 8, "only {deaths} crash points");
}

#[tokio::test]
async fn mending_never_takes_away_what_it_does_not_replace() {
    let base = with_a_backup().await;
    let damaged = [
        line().segment_key(&segment(5, 1).name.to_string()),
        // The last segment: its loss would look like the end of the archive.
        line().segment_key(&segment(6, 1).name.to_string()),
        // The loss of backup metadata would be undetectable.
        line().backup("b1"),
        line().part("b1", 0),
    ];
    for place in [0, 1] {
        let base = base.fork();
        for key in &damaged {
            let key = Key::from(key.as_str());
            let got = base.stores[place].get(&key).await.expect("is there");
            let object: Bytes = got.bytes().await.expect("is read");
            let mut object = object.to_vec();
            let at = object.len() - 2;
            object[at] ^= 1;
            let put = base.stores[place].put(&key, PutPayload::from(object));
            put.await.expect("is damaged");
        }
        let mending = async |repositories: &[Repository]| {
            // The first pass repairs the metadata, which the second needs to check the parts.
            for _ in 0..2 {
                let verified = verify(&repositories[place], &line(), None, None, |_, _| {}).await?;
                let mut findings = verified.findings;
                mend(&repositories[place], &line(), repositories, &mut findings).await?;
            }
            Ok(())
        };
        let after = async |what: &str, world: &World| {
            let there = keys(&world.stores[place]).await;
            for key in &damaged {
                assert!(there.contains(key), "{what}: {key} is gone");
            }
            let repositories = world.open().await;
            mending(&repositories).await.expect("resumes");
            assert_eq!(
                is_whole(what, &repositories[place], CONTENT).await,
                ["b1"],
                "{what}"
            );
        };
        let deaths = base.die_everywhere(1, dies_mending(&mending), after).await;
        assert!(deaths > 30, "only {deaths} crash points");
    }
}

/// Wraps a repair so that it fails after a simulated crash, even if verification reported the failed reads as findings.
fn dies_mending<F>(mending: &F) -> impl AsyncFn(&[Repository]) -> Result<(), Error>
where
    F: AsyncFn(&[Repository]) -> Result<(), Error>,
{
    async move |repositories: &[Repository]| {
        mending(repositories).await?;
        // After a crash every object appears unreadable. One more store call turns that into an error.
        repositories[0].list("").await.map(drop)
    }
}

#[tokio::test]
async fn a_pin_that_was_granted_is_there_and_what_is_left_of_others_can_be_taken_away() {
    let base = with_a_backup().await;
    let mine = Pin {
        backup: "b1".to_owned(),
        until_ms: None,
        hold: false,
        reason: String::new(),
        at_ms: 1,
    };
    let granted = Mutex::new(0);
    let life = async |repositories: &[Repository]| {
        for repository in repositories {
            pin(repository, &line(), &mine).await?;
            *granted.lock().expect("no panic") += 1;
        }
        Ok(())
    };
    let after = async |what: &str, world: &World| {
        let repositories = world.open().await;
        let granted = std::mem::take(&mut *granted.lock().expect("no panic"));
        for (place, repository) in repositories.iter().enumerate() {
            let there = pins(repository, &line()).await.expect("lists").len();
            assert!(there >= usize::from(place < granted), "{what}");
            pin(repository, &line(), &mine).await.expect("may be tried again");
            unpin(repository, &line(), "b1", false).await.expect("lists");
            assert_eq!(pins(repository, &line()).await.expect("lists"), [], "{what}");
        }
    };
    let deaths = base.die_everywhere(1, life, after).await;
    assert!(deaths > 12, "only {deaths} crash points");
}

#[tokio::test]
async fn a_line_has_one_owner_whoever_dies_claiming_it() {
    let base = World::new().await;
    let of = |cluster_id: &str| Owner {
        cluster_id: cluster_id.to_owned(),
        at_ms: 1,
    };
    let life = async |repositories: &[Repository]| {
        claim(&repositories[0], &line(), &of("a")).await?;
        take_over(&repositories[0], &line(), &of("b")).await.map(drop)
    };
    let after = async |what: &str, world: &World| {
        let near = world.open().await.remove(0);
        let found = owner(&near, &line()).await.expect("is read");
        let whose = found.map_or("a".to_owned(), |(_, owner)| owner.cluster_id);
        let other = if whose == "a" { "b" } else { "a" };
        claim(&near, &line(), &of(&whose)).await.expect("it is theirs");
        assert!(
            claim(&near, &line(), &of(other)).await.is_err(),
            "{what}: two owners"
        );
        assert!(
            take_over(&near, &line(), &of(other))
                .await
                .expect("may be repeated"),
            "{what}"
        );
        claim(&near, &line(), &of(other)).await.expect("it is theirs now");
    };
    let deaths = base.die_everywhere(1, life, after).await;
    assert!(deaths > 8, "only {deaths} crash points");
}

#[tokio::test]
async fn what_was_given_up_is_noted_once_however_often_it_is_tried() {
    let base = World::new().await;
    let what_went = GivenUp {
        node: "n1".to_owned(),
        segments: vec![segment(7, 1).name.to_string()],
        at_ms: 1,
        why: "too much waited".to_owned(),
    };
    let life = async |repositories: &[Repository]| {
        for repository in repositories {
            note_given_up(repository, &line(), &what_went).await?;
        }
        Ok(())
    };
    let after = async |what: &str, world: &World| {
        for repository in world.open().await {
            note_given_up(&repository, &line(), &what_went)
                .await
                .expect("may be repeated");
            let (noted, damaged) = given_up(&repository, &line()).await.expect("lists");
            assert_eq!(noted, std::slice::from_ref(&what_went), "{what}");
            assert!(damaged.is_empty(), "{what}: {damaged:?}");
        }
    };
    let deaths = base.die_everywhere(1, life, after).await;
    assert!(deaths >= 6, "only {deaths} crash points");
}

#[tokio::test]
async fn a_data_key_that_is_deleted_under_its_writer_comes_back_and_an_emptied_repository_is_noticed() {
    let world = World::new().await;
    let writer = world.open().await.remove(1);
    let writer = writer.for_wal(&line()).await.expect("has a key");
    for listed in writer.list(&line().keys()).await.expect("lists") {
        writer.delete(&listed.key).await.expect("is deleted");
    }
    put(&writer, &segment(7, 1), "n1").await.expect("is put");
    let reads = async || {
        let reader = world.open().await.remove(1);
        reader.get_wal(&line(), segment(7, 1).name).await.is_ok()
    };
    assert!(!reads().await, "the segment must be unreadable without its key");
    assert!(writer.keep_data_key(&line()).await.expect("is looked at"));
    assert!(reads().await, "nothing is lost");
    assert!(
        !writer.keep_data_key(&line()).await.expect("is looked at"),
        "it is there"
    );
    writer.delete(crate::layout::MARKER).await.expect("is deleted");
    let emptied = writer.keep_data_key(&line()).await;
    assert!(matches!(emptied, Err(Error::NotThisOne { .. })), "{emptied:?}");
}
