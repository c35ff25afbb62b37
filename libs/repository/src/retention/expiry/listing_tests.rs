//! Tests retention in an archive with many WAL directories.

use super::faults_tests::{back_up, days_from_now, incarnation, open, policy};
use super::{RetentionSnapshot, expire};
use crate::test_support::faulty_store::keys;
use crate::wal::wal_name::Segment;
use object_store::memory::InMemory;
use object_store::{ObjectStoreExt, PutPayload};
use pg_formats::TimelineId;
use std::sync::Arc;

/// The number of 1 MiB segments in one directory.
const SEGMENTS_PER_DIR: u64 = 4_096;

#[tokio::test]
async fn lists_only_needed_wal_directories() {
    let inner = Arc::new(InMemory::new());
    let repository = open(&inner).await;
    let key = |number| incarnation().segment(Segment::numbered(TimelineId(1), number, 1 << 20));
    // Fill WAL directories 0 to 7, and take one backup in directory 0 and one in directory 2.
    for number in 1..8 * SEGMENTS_PER_DIR {
        let key = key(number).into();
        inner
            .put(&key, PutPayload::from_static(b"WAL"))
            .await
            .expect("store the segment");
    }
    let new_backup_segment = 2 * SEGMENTS_PER_DIR + 10;
    for (id, segment) in [("old", 5), ("new", new_backup_segment)] {
        back_up(&repository, id, segment, None)
            .await
            .expect("take the backup");
    }

    let (snapshot, _) =
        RetentionSnapshot::evaluate(&repository, &incarnation(), &[], &policy(0), days_from_now(3))
            .await
            .expect("evaluate the policy");
    let mut listed: Vec<u64> = snapshot.inventory.segments[&TimelineId(1)]
        .iter()
        .map(|it| it / SEGMENTS_PER_DIR)
        .collect();
    listed.dedup();
    // Directories 3 to 6 hold only WAL that the newest backup needs, so they are not listed.
    assert_eq!(listed, [0, 1, 2, 7]);
    assert!(
        snapshot
            .unlisted
            .may_have(&snapshot.inventory, TimelineId(1), 4 * SEGMENTS_PER_DIR)
    );

    // A real run must delete the old backup and exactly the WAL before the new one.
    let expiry = expire(
        &repository,
        &incarnation(),
        &policy(0),
        days_from_now(3),
        &[],
        false,
    )
    .await
    .expect("run retention");
    assert_eq!(expiry.deleted.backups, ["old"]);
    let mut remaining = keys(&inner).await;
    remaining.retain(|key| key.starts_with(&incarnation().wal()));
    assert!(
        remaining
            == (new_backup_segment..8 * SEGMENTS_PER_DIR)
                .map(key)
                .collect::<Vec<_>>(),
        "{} segments",
        remaining.len()
    );
}
