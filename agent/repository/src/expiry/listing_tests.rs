//! Tests retention in an archive with many WAL directories.

use super::faults_tests::{back_up, later, line, open, policy};
use super::{Seen, expire};
use crate::faulty_store::keys;
use crate::wal_name::Segment;
use agent_core::pg::TimelineId;
use object_store::memory::InMemory;
use object_store::{ObjectStoreExt, PutPayload};
use std::sync::Arc;

/// The number of 1 MiB segments in one directory.
const DIRECTORY: u64 = 4_096;

#[tokio::test]
async fn only_the_backups_the_end_and_what_expires_are_listed() {
    let inner = Arc::new(InMemory::new());
    let repository = open(&inner).await;
    let key = |number| line().segment(Segment::numbered(TimelineId(1), number, 1 << 20));
    for number in 1..8 * DIRECTORY {
        let key = key(number).into();
        inner
            .put(&key, PutPayload::from_static(b"WAL"))
            .await
            .expect("memory stores");
    }
    let newest = 2 * DIRECTORY + 10;
    for (id, segment) in [("old", 5), ("new", newest)] {
        back_up(&repository, id, segment, None).await.expect("is made");
    }

    let (seen, _) = Seen::judge(&repository, &line(), &[], &policy(0), later(3))
        .await
        .expect("lists");
    let mut listed: Vec<u64> = seen.inventory.segments[&TimelineId(1)]
        .iter()
        .map(|it| it / DIRECTORY)
        .collect();
    listed.dedup();
    assert_eq!(listed, [0, 1, 2, 7]);
    assert!(
        seen.unlisted
            .may_have(&seen.inventory, TimelineId(1), 4 * DIRECTORY)
    );

    let expiry = expire(&repository, &line(), &policy(0), later(3), &[], false)
        .await
        .expect("runs");
    assert_eq!(expiry.deleted.backups, ["old"]);
    let mut left = keys(&inner).await;
    left.retain(|key| key.starts_with(&line().wal()));
    assert!(
        left == (newest..8 * DIRECTORY).map(key).collect::<Vec<_>>(),
        "{} segments",
        left.len()
    );
}
