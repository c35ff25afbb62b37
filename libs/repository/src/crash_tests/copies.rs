//! Crash tests for copying from the repository `near` into the emptied, encrypted repository `far`.
//!
//! `crash_at_each_call` aborts an operation at one store call after another, and checks the state after each crash. A
//! pin exempts a backup from retention.

use super::dumps::{dump, verified_dump_ids};
use super::*;
use crate::copy::copy;
use crate::retention::pins::{Pin, pin, pins};
use crate::verify::{DefectKind, Finding};

const CONTENT: &[u8] = b"a database";

/// Returns a fixture whose first repository has backups, a dump and a pin, and whose second is empty.
async fn with_empty_destination() -> Fixture {
    let fixture = Fixture::new().await;
    let near = fixture.open().await.remove(0);
    let near = std::slice::from_ref(&near);
    for (id, ended_ms) in [("b1", 1_000), ("b2", 2_000)] {
        back_up(near, id, ended_ms, CONTENT)
            .await
            .expect("take the backup");
    }
    dump(near, "by-hand", 1_500).await.expect("write the dump");
    let hold = Pin {
        backup: "b1".to_owned(),
        until_ms: None,
        hold: true,
        reason: String::new(),
        at_ms: 1,
    };
    pin(&near[0], &incarnation(), &hold)
        .await
        .expect("pin the backup");
    Fixture {
        stores: vec![Arc::clone(&fixture.stores[0]), Arc::default()],
        ..fixture
    }
}

/// Asserts that the listed backups restore and have kept their pins. Returns their IDs.
async fn assert_intact_and_pinned(case: &str, repository: &Repository) -> Vec<String> {
    let ids = assert_intact(case, repository, CONTENT).await;
    if ids.contains(&"b1".to_owned()) {
        let pins = pins(repository, &incarnation()).await.expect("list the pins");
        assert!(
            pins.iter().any(|pin| pin.backup == "b1" && pin.hold),
            "{case}: backup b1 has lost its pin"
        );
    }
    ids
}

#[tokio::test]
async fn copy_resumes_after_any_crash() {
    let base = with_empty_destination().await;
    let operation = async |repositories: &[Repository]| {
        copy(&repositories[0], &repositories[1], &incarnation(), |_, _| {})
            .await
            .map(drop)
    };
    let check = async |case: &str, fixture: &Fixture| {
        let repositories = fixture.open().await;
        let (near, far) = (&repositories[0], &repositories[1]);
        let partial = verify(far, &incarnation(), None, None, |_, _| {})
            .await
            .expect("verify the destination");
        // WAL is copied in any order, but a backup's required WAL must arrive before the backup.
        let is_unexpected =
            |finding: &&Finding| finding.wrong != DefectKind::Missing || finding.why.contains("backup");
        assert_eq!(partial.findings.iter().find(is_unexpected), None, "{case}");
        let copied = copy(near, far, &incarnation(), |_, _| {})
            .await
            .expect("resume the copy");
        assert_eq!(copied.left_out, [], "{case}");
        assert_eq!(assert_intact_and_pinned(case, far).await, ["b1", "b2"], "{case}");
        assert_eq!(verified_dump_ids(case, far).await, ["by-hand"], "{case}");
        let again = copy(near, far, &incarnation(), |_, _| {})
            .await
            .expect("repeat the finished copy");
        assert_eq!(again, crate::CopyReport::default(), "{case}");
        for key in keys(&fixture.stores[1]).await {
            let object = far.header(&key).await;
            let is_secret = ["/wal/", "/parts/", "/backup", "/dump"]
                .iter()
                .any(|part| key.contains(part));
            assert!(
                !is_secret || object.is_ok_and(|header| header.cipher.is_some()),
                "{case}: {key} is not encrypted"
            );
        }
    };
    let crashes = base.crash_at_each_call(3, operation, check).await;
    assert!(crashes > 15, "only {crashes} crash points");
}

#[tokio::test]
async fn reports_damaged_objects_and_copies_the_rest() {
    let fixture = with_empty_destination().await;
    let near = fixture.open().await.remove(0);
    for key in [incarnation().part("b2", 0), segment_key(6)] {
        near.store
            .replace(&key, bytes::Bytes::from_static(b"torn"))
            .await
            .expect("damage the object");
    }
    let far = fixture.open().await.remove(1);
    let mut progress = (0, 0);
    let copied = copy(&near, &far, &incarnation(), |done, all| progress = (done, all))
        .await
        .expect("copy the repository");
    let skipped_keys: Vec<&str> = copied
        .left_out
        .iter()
        .map(|skipped| skipped.key.as_str())
        .collect();
    assert_eq!(skipped_keys, [segment_key(6), incarnation().backup("b2")]);
    assert!(progress.0 > 0 && progress.0 <= progress.1, "{progress:?}");
    assert_eq!(assert_intact_and_pinned("b2 is damaged", &far).await, ["b1"]);
    let to_itself = copy(&near, &near, &incarnation(), |_, _| {}).await;
    assert!(matches!(to_itself, Err(Error::Refused { .. })), "{to_itself:?}");
}

fn segment_key(number: u64) -> String {
    incarnation().segment(Segment::numbered(TimelineId(1), number, MIB))
}
