//! Repairs a damaged WAL object from a node that still has the file.
//!
//! A damaged object prevents archiving that file, and stops every restore at it. The archiving node replaces the object
//! if that cannot lose data:
//! * An intact object, or one in a newer format, is kept unless its WAL records are damaged; see `wal_conflict`.
//! * If the header is intact and has the hash of other content, the object is kept. Two servers wrote under this name,
//!   and an operator must investigate.
//! * If the header is intact and has the hash of this content, the object is replaced.
//! * If the header is unreadable, the object is replaced. Its original content is unknowable, and the new file has been
//!   validated.
//!
//! The damaged object is first copied to `quarantine/` for later diagnosis. Then a repair record with the hash of the
//! new content is created in `mended/`. The first record is final, so concurrent repairs with different content all
//! agree on one. The replacement is atomic, so the key always exists.

use crate::error::Error;
use crate::format::envelope::{self, Kind, hash};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::wal::{PutOutcome, WalFileContent, WalSource};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The prefix of every object, in any format version.
const OBJECT_MAGIC: &[u8] = b"pgctl-object ";
const FORMAT_1_MAGIC: &[u8] = b"pgctl-object 1 ";

/// Records which content may replace a damaged object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RepairRecord {
    hash: String,
    /// The node that supplied the content.
    node: String,
}

/// The condition of a stored object.
#[derive(Debug, PartialEq, Eq)]
enum ObjectCondition {
    /// Intact, judging by its header and length.
    Intact,
    Damaged,
    /// Damaged, and its header has this hash, which differs from the file's.
    OtherContent(String),
}

fn classify(object: &[u8], file: &WalFileContent) -> ObjectCondition {
    // An object in a newer format cannot be judged, so it counts as intact.
    if object.starts_with(OBJECT_MAGIC) && !object.starts_with(FORMAT_1_MAGIC) {
        return ObjectCondition::Intact;
    }
    match envelope::header(object) {
        Err(_) => ObjectCondition::Damaged,
        Ok((header, start)) if object.len() as u64 == start as u64 + header.stored => ObjectCondition::Intact,
        Ok((header, _)) if header.hash == file.hash() => ObjectCondition::Damaged,
        Ok((header, _)) => ObjectCondition::OtherContent(header.hash),
    }
}

/// The outcome of a repair attempt.
pub(crate) enum RepairOutcome {
    Done(PutOutcome),
    /// The object is intact or missing.
    NotNeeded,
    /// Different content with this hash is stored, or has been chosen as the replacement.
    OtherContent(String),
}

impl Repository {
    /// Replaces the object `key` with `file` if the object is damaged.
    ///
    /// # Errors
    /// Fails if the store is unavailable or the object changes meanwhile. No data is lost, and the call can be retried.
    pub(crate) async fn repair_wal(
        &self,
        key: &str,
        file: &WalFileContent,
        source: &WalSource,
    ) -> Result<RepairOutcome, Error> {
        let Some(damaged) = self.store.get(key).await? else {
            return Ok(RepairOutcome::NotNeeded);
        };
        match classify(&damaged, file) {
            ObjectCondition::Intact => return Ok(RepairOutcome::NotNeeded),
            ObjectCondition::OtherContent(theirs) => return Ok(RepairOutcome::OtherContent(theirs)),
            ObjectCondition::Damaged => {}
        }
        self.replace_damaged(key, damaged, file, source).await
    }

    /// Replaces the object `key`, whose stored bytes are `damaged`, unless other content has been chosen for it.
    pub(crate) async fn replace_damaged(
        &self,
        key: &str,
        damaged: Bytes,
        file: &WalFileContent,
        source: &WalSource,
    ) -> Result<RepairOutcome, Error> {
        copy_to_quarantine(self, &source.incarnation, &source.node, key, damaged.clone()).await?;
        let record_key = source.incarnation.repair_record(key);
        let ours = RepairRecord {
            hash: file.hash().to_owned(),
            node: source.node.clone(),
        };
        let name = file.name.to_string();
        self.create_json(record_key.clone(), Kind::Mark, &name, &ours)
            .await?;
        let first: RepairRecord = self.read_json(&record_key).await?;
        if first.hash != ours.hash {
            return Ok(RepairOutcome::OtherContent(first.hash));
        }
        // Read the object again, because the first read may have been corrupted in transit.
        if self.store.get(key).await?.as_ref() != Some(&damaged) {
            return Err(self.damaged(key, "object changed during the repair"));
        }
        let bytes = self.replace_wal_object(key, file, source).await?;
        let (header, _) = self.read(key).await?;
        if header.hash != file.hash() {
            return Err(self.damaged(key, "replacement object was not stored"));
        }
        Ok(RepairOutcome::Done(PutOutcome::Repaired(bytes)))
    }
}

/// Saves a damaged object in quarantine for later diagnosis.
pub(crate) async fn copy_to_quarantine(
    repository: &Repository,
    incarnation: &IncarnationKey,
    node: &str,
    key: &str,
    object: Bytes,
) -> Result<(), Error> {
    let name = key.rsplit('/').next().unwrap_or_default().to_owned();
    let quarantine_key = incarnation.quarantine(&name, node, &hash(&object));
    repository
        .create(quarantine_key, Kind::Mark, &name, BTreeMap::new(), object)
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::faulty_store::{FaultyStore, keys};
    use crate::wal::page_header::tests::segment_file;
    use crate::wal::wal_name::{Segment, WalName};
    use object_store::memory::InMemory;
    use object_store::{ObjectStore, ObjectStoreExt, PutPayload, path::Path};
    use pg_formats::{SystemId, TimelineId};
    use std::sync::Arc;

    const MIB: u64 = 1 << 20;

    fn file(fill: u8) -> WalFileContent {
        let segment = Segment::numbered(TimelineId(1), 5, MIB);
        let content = segment_file(segment, 77, fill);
        WalFileContent::check(WalName::Segment(segment), SystemId(77), content)
            .expect("the segment should be valid")
    }

    fn source(node: &str) -> WalSource {
        WalSource {
            incarnation: IncarnationKey::new("demo", SystemId(77)),
            node: node.to_owned(),
            epoch: 1,
            now: String::new(),
            diverged: false,
        }
    }

    fn key() -> Path {
        let incarnation = source("n1").incarnation;
        Path::from(incarnation.segment(Segment::numbered(TimelineId(1), 5, MIB)))
    }

    async fn open(store: Arc<dyn ObjectStore>) -> Repository {
        Repository::from_store(store).await.expect("open the repository")
    }

    /// Returns a store in which `file` is archived, and the object's bytes.
    async fn with_object(file: &WalFileContent) -> (Arc<InMemory>, Bytes) {
        let inner = Arc::new(InMemory::new());
        let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
        repository
            .put_wal(file, &source("n1"))
            .await
            .expect("archive the segment");
        let object = inner
            .get(&key())
            .await
            .expect("the object should exist")
            .bytes()
            .await
            .expect("read the object");
        (inner, object)
    }

    async fn put_object(inner: &InMemory, object: impl Into<PutPayload>) {
        inner
            .put(&key(), object.into())
            .await
            .expect("overwrite the object");
    }

    async fn quarantined(inner: &InMemory) -> usize {
        keys(inner)
            .await
            .iter()
            .filter(|key| key.contains("/quarantine/"))
            .count()
    }

    #[tokio::test]
    async fn repairs_and_quarantines_only_damaged_objects() {
        let (ours, theirs) = (file(1), file(2));
        let (_, intact) = with_object(&ours).await;
        let (_, other) = with_object(&theirs).await;
        let bad_sum = [b"pgctl-object 1 00000000 {}\n", &intact[..]].concat();
        for (case, object, is_repaired) in [
            ("an empty object", Bytes::new(), true),
            ("half a header", intact.slice(..40), true),
            ("a truncated object", intact.slice(..intact.len() - 7), true),
            ("a wrong header checksum", Bytes::from(bad_sum), true),
            ("a trailing byte", Bytes::from([&intact[..], b"x"].concat()), true),
            ("other content, intact", other.clone(), false),
            ("other content, truncated", other.slice(..other.len() - 7), false),
            ("a newer format", Bytes::from_static(b"pgctl-object 2 ..."), false),
        ] {
            let (inner, _) = with_object(&ours).await;
            put_object(&inner, object.clone()).await;
            let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
            let put = repository.put_wal(&ours, &source("n2")).await;
            let fetched = repository.get_wal(&source("n1").incarnation, ours.name).await;
            if is_repaired {
                assert!(matches!(put, Ok(PutOutcome::Repaired(_))), "{case}: {put:?}");
                assert_eq!(
                    fetched
                        .expect("the repaired segment should be intact")
                        .header
                        .hash,
                    ours.hash(),
                    "{case}"
                );
                assert_eq!(
                    quarantined(&inner).await,
                    1,
                    "{case}: the damaged object is quarantined"
                );
                let again = repository.put_wal(&ours, &source("n1")).await;
                assert_eq!(
                    again.expect("archiving again should succeed"),
                    PutOutcome::AlreadyStored,
                    "{case}"
                );
            } else {
                assert!(put.is_err(), "{case}: {put:?}");
                let unchanged = inner
                    .get(&key())
                    .await
                    .expect("the object should exist")
                    .bytes()
                    .await;
                assert_eq!(unchanged.expect("read the object"), object, "{case}");
            }
        }
    }

    #[tokio::test]
    async fn concurrent_repairs_agree_on_one_content() {
        let (mut a_wins, mut c_wins) = (0, 0);
        for seed in 0..150 {
            let (inner, intact) = with_object(&file(1)).await;
            // Without its header, the object's original content is unknown.
            put_object(&inner, intact.slice(40..)).await;
            let one = open(FaultyStore::shuffled(&inner, 2 * seed)).await;
            let two = open(FaultyStore::shuffled(&inner, 2 * seed + 77_777)).await;
            let three = open(FaultyStore::shuffled(&inner, 2 * seed + 55_555)).await;
            // Three nodes repair at once. Two have the content `a`, and the third has the content `c`.
            let (a, c) = (file(1), file(2));
            let (from_one, from_two, from_three) = (source("n1"), source("n2"), source("n3"));
            let (put_a, put_b, put_c) = tokio::join!(
                one.put_wal(&a, &from_one),
                two.put_wal(&a, &from_two),
                three.put_wal(&c, &from_three)
            );
            let case = format!("seed {seed}: {put_a:?} {put_b:?} {put_c:?}");
            // A writer that lost a race retries.
            let put_a = is_archived_after_retry(&one, &a, &from_one, put_a).await;
            let put_b = is_archived_after_retry(&two, &a, &from_two, put_b).await;
            let put_c = is_archived_after_retry(&three, &c, &from_three, put_c).await;
            assert_eq!(put_a, put_b, "{case}");
            assert_ne!(put_a, put_c, "{case}");
            let fetched = one
                .get_wal(&from_one.incarnation, a.name)
                .await
                .expect("the repaired segment should be intact");
            let winner = if put_a { &a } else { &c };
            assert_eq!(fetched.header.hash, winner.hash(), "{case}");
            a_wins += u32::from(put_a);
            c_wins += u32::from(put_c);
        }
        assert!(
            a_wins > 5 && c_wins > 5,
            "{a_wins} {c_wins}: the race was not exercised"
        );
    }

    /// Retries a put that reported damage, and returns whether the file is archived.
    async fn is_archived_after_retry(
        repository: &Repository,
        file: &WalFileContent,
        source: &WalSource,
        put: Result<PutOutcome, Error>,
    ) -> bool {
        let put = match put {
            Err(Error::Damaged { .. }) => repository.put_wal(file, source).await,
            put => put,
        };
        match put {
            Ok(_) => true,
            Err(Error::Conflict { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    }

    #[tokio::test]
    async fn repair_resumes_after_crash_at_any_call() {
        let ours = file(1);
        let mut crashes = 0;
        for takes_effect in [false, true] {
            for calls in 1.. {
                let (inner, intact) = with_object(&ours).await;
                put_object(&inner, intact.slice(..100)).await;
                let crashing = open(FaultyStore::crashing_after(&inner, calls + 2, takes_effect)).await;
                let put = crashing.put_wal(&ours, &source("n1")).await;
                let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
                repository
                    .put_wal(&ours, &source("n2"))
                    .await
                    .expect("the next writer repairs the object");
                let fetched = repository.get_wal(&source("n1").incarnation, ours.name).await;
                assert_eq!(
                    fetched
                        .expect("the repaired segment should be intact")
                        .header
                        .hash,
                    ours.hash()
                );
                assert!(quarantined(&inner).await >= 1);
                if put.is_ok() {
                    break;
                }
                crashes += 1;
            }
        }
        assert!(crashes > 10, "only {crashes} crash points");
    }
}
