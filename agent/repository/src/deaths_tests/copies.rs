//! Crash tests for copying into an emptied repository.

use super::dumps::{dump, listed};
use super::*;
use crate::copy::copy;
use crate::marks::{Pin, pin, pins};
use crate::verify::{Finding, Wrong};

const CONTENT: &[u8] = b"a database";

/// Returns a fixture whose first repository has backups, a dump and a pin, and whose second is empty.
async fn emptied() -> World {
    let world = World::new().await;
    let near = world.open().await.remove(0);
    let near = std::slice::from_ref(&near);
    for (id, ended_ms) in [("b1", 1_000), ("b2", 2_000)] {
        back_up(near, id, ended_ms, CONTENT).await.expect("is made");
    }
    dump(near, "by-hand", 1_500).await.expect("is made");
    let held = Pin {
        backup: "b1".to_owned(),
        until_ms: None,
        hold: true,
        reason: String::new(),
        at_ms: 1,
    };
    pin(&near[0], &line(), &held).await.expect("is pinned");
    World {
        stores: vec![Arc::clone(&world.stores[0]), Arc::default()],
        ..world
    }
}

/// Asserts that the listed backups restore and have kept their pins. Returns their IDs.
async fn looks(what: &str, repository: &Repository) -> Vec<String> {
    let ids = is_whole(what, repository, CONTENT).await;
    if ids.contains(&"b1".to_owned()) {
        let pins = pins(repository, &line()).await.expect("lists");
        assert!(
            pins.iter().any(|pin| pin.backup == "b1" && pin.hold),
            "{what}: its pin is lost"
        );
    }
    ids
}

#[tokio::test]
async fn an_emptied_repository_is_filled_however_often_that_is_broken_off() {
    let base = emptied().await;
    let life = async |repositories: &[Repository]| {
        copy(&repositories[0], &repositories[1], &line(), |_, _| {})
            .await
            .map(drop)
    };
    let after = async |what: &str, world: &World| {
        let repositories = world.open().await;
        let (near, far) = (&repositories[0], &repositories[1]);
        let half = verify(far, &line(), None, None, |_, _| {})
            .await
            .expect("is read");
        // WAL is copied in any order, but a backup's required WAL must arrive before the backup.
        let in_vain = |finding: &&Finding| finding.wrong != Wrong::Missing || finding.why.contains("backup");
        assert_eq!(half.findings.iter().find(in_vain), None, "{what}");
        let copied = copy(near, far, &line(), |_, _| {}).await.expect("resumes");
        assert_eq!(copied.left_out, [], "{what}");
        assert_eq!(looks(what, far).await, ["b1", "b2"], "{what}");
        assert_eq!(listed(what, far).await, ["by-hand"], "{what}");
        let again = copy(near, far, &line(), |_, _| {})
            .await
            .expect("has nothing to do");
        assert_eq!(again, crate::Copied::default(), "{what}");
        for key in keys(&world.stores[1]).await {
            let object = far.header(&key).await;
            let is_secret = ["/wal/", "/parts/", "/backup", "/dump"]
                .iter()
                .any(|part| key.contains(part));
            assert!(
                !is_secret || object.is_ok_and(|header| header.cipher.is_some()),
                "{what}: {key} is not encrypted"
            );
        }
    };
    let deaths = base.die_everywhere(3, life, after).await;
    assert!(deaths > 15, "only {deaths} crash points");
}

#[tokio::test]
async fn what_the_source_does_not_have_whole_is_named_and_everything_else_is_copied() {
    let world = emptied().await;
    let near = world.open().await.remove(0);
    for key in [line().part("b2", 0), segment_key(6)] {
        near.store
            .replace(&key, bytes::Bytes::from_static(b"torn"))
            .await
            .expect("is damaged");
    }
    let far = world.open().await.remove(1);
    let mut told = (0, 0);
    let copied = copy(&near, &far, &line(), |done, all| told = (done, all))
        .await
        .expect("is copied");
    let left: Vec<&str> = copied.left_out.iter().map(|left| left.key.as_str()).collect();
    assert_eq!(left, [segment_key(6), line().backup("b2")]);
    assert!(told.0 > 0 && told.0 <= told.1, "{told:?}");
    assert_eq!(looks("b2 is damaged", &far).await, ["b1"]);
    let to_itself = copy(&near, &near, &line(), |_, _| {}).await;
    assert!(matches!(to_itself, Err(Error::Refused { .. })), "{to_itself:?}");
}

fn segment_key(number: u64) -> String {
    line().segment(Segment::numbered(TimelineId(1), number, MIB))
}
