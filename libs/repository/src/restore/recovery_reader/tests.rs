//! Tests the serving of segments 4 and 5, the second of which is read ahead. A record continues from one to the other.

use super::*;
use crate::error::Refusal;
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::restore::recovery::tests::sample_plan;
use crate::wal::wal_check::tests::{SEGMENT, reseal, wal};
use crate::wal::wal_name::Segment;
use pg_formats::TimelineId;
use std::collections::BTreeMap;
use std::fs;

struct Fixture {
    repository: Repository,
    reader: RecoveryReader,
    data_dir: tempfile::TempDir,
}

fn segment(number: u64) -> Segment {
    Segment::numbered(TimelineId(1), number, SEGMENT as u64)
}

/// Returns both segments, and the offsets of their records.
fn two_segments() -> (Vec<u8>, Vec<usize>) {
    wal(4 * SEGMENT as u64, 1, &[104, 3000])
}

impl Fixture {
    /// Archives `bytes`, serves segment 4, and waits until segment 5 is read ahead.
    async fn new(bytes: &[u8], has_pg_wal: bool) -> Fixture {
        let store = Arc::<object_store::memory::InMemory>::default();
        let repository = Repository::from_store(store).await.unwrap();
        let data_dir = tempfile::tempdir().unwrap();
        if has_pg_wal {
            fs::create_dir(data_dir.path().join("pg_wal")).unwrap();
        }
        let plan = RecoveryPlan {
            repository_id: repository.id().to_owned(),
            reach: (TimelineId(1), 5),
            to_the_end: true,
            throw_away: true,
            ..sample_plan()
        };
        let fixture = Fixture {
            reader: RecoveryReader::new(plan, data_dir.path(), 8 << 20),
            repository,
            data_dir,
        };
        fixture.archive(bytes).await;
        fixture.serve(4).await.unwrap();
        let next = fixture.reader.read_ahead.lock().get(WalName::Segment(segment(5)));
        assert!(prefetched(next).await.is_some());
        fixture
    }

    /// Replaces the archived segments.
    async fn archive(&self, bytes: &[u8]) {
        for (number, content) in [(4, bytes.get(..SEGMENT)), (5, bytes.get(SEGMENT..))] {
            let key = IncarnationKey::from_parts("demo", "1").segment(segment(number));
            self.repository.delete(&key).await.unwrap();
            if let Some(content) = content {
                let name = segment(number).to_string();
                let creating =
                    self.repository
                        .create(key, Kind::Segment, &name, BTreeMap::new(), content.to_vec());
                creating.await.unwrap();
            }
        }
    }

    async fn serve(&self, number: u64) -> Result<Arc<RecoveryFile>, Error> {
        let file = self
            .reader
            .serve(&self.repository, WalName::Segment(segment(number)));
        Ok(file.await?.unwrap())
    }
}

#[tokio::test]
async fn a_prefetched_segment_has_no_name_until_it_is_served_once() {
    let (bytes, _) = two_segments();
    let fixture = Fixture::new(&bytes, true).await;
    let pg_wal = fixture.data_dir.path().join("pg_wal");
    assert_eq!(fs::read_dir(&pg_wal).unwrap().count(), 0);
    fixture.archive(&[]).await;
    let (file, path) = (fixture.serve(5).await.unwrap(), pg_wal.join("RECOVERYXLOG"));
    fs::write(&path, "a later request").unwrap();
    assert_eq!(file.link(&path), None);
    assert_eq!(fs::read(&path).unwrap(), b"a later request");
    assert!(*file.read().unwrap() == bytes[SEGMENT..]);
    fs::remove_file(&path).unwrap();
    assert_eq!(file.link(&path), Some(SEGMENT));
    assert!(fs::read(&path).unwrap() == bytes[SEGMENT..]);
    assert!(fixture.serve(5).await.is_err_and(|error| error.is_missing()));
}

#[tokio::test]
async fn a_segment_that_cannot_be_spooled_stays_in_memory() {
    let (bytes, _) = two_segments();
    let fixture = Fixture::new(&bytes, false).await;
    let file = fixture.serve(5).await.unwrap();
    assert_eq!(file.link(&fixture.data_dir.path().join("RECOVERYXLOG")), None);
    assert!(*file.read().unwrap() == bytes[SEGMENT..]);
}

#[tokio::test]
async fn damage_is_refused_and_a_repair_takes_effect() {
    let (bytes, _) = two_segments();
    // The first byte belongs to the record that began in segment 4.
    for at in [40, 500_000] {
        let mut damaged = bytes.clone();
        damaged[SEGMENT + at] ^= 1;
        let fixture = Fixture::new(&damaged, true).await;
        let refused = fixture.serve(5).await.err();
        assert!(
            matches!(
                refused,
                Some(Error::Refused {
                    why: Refusal::DamagedWal(_),
                    ..
                })
            ),
            "{at}: {refused:?}"
        );
    }
    let mut damaged = bytes.clone();
    damaged[SEGMENT + 500_000] ^= 1;
    let fixture = Fixture::new(&damaged, true).await;
    fixture.archive(&bytes).await;
    assert!(*fixture.serve(5).await.unwrap().read().unwrap() == bytes[SEGMENT..]);
}

#[tokio::test]
async fn a_tablespace_creation_in_a_prefetched_segment_is_refused() {
    let (mut bytes, positions) = two_segments();
    // Replace a short record that lies within one page. Its data is an OID and a path.
    let mut short_records = positions.into_iter().step_by(2);
    let at = short_records
        .find(|at| *at > SEGMENT && at % 8192 < 8000)
        .unwrap();
    let data = [&16_384_u32.to_le_bytes()[..], b"/", &[b'x'; 72], &[0]].concat();
    let record = crate::wal::wal_records::tests::record(5, 0, &data);
    bytes[at..at + 104].copy_from_slice(&reseal(record));
    let refused = Fixture::new(&bytes, true).await.serve(5).await.err();
    assert!(
        matches!(
            refused,
            Some(Error::Refused {
                why: Refusal::Tablespace(_),
                ..
            })
        ),
        "{refused:?}"
    );
}
