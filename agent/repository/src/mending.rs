//! Repairs a damaged WAL object from a node that still has the file.
//!
//! A damaged object prevents archiving that file, and stops every restore at it. The archiving node replaces the object
//! if that cannot lose data:
//! * An intact object, or one in a newer format, is kept unless its WAL records are damaged; see `wal_conflict`.
//! * If the header is intact and names other content, the object is kept. Two servers wrote under this name, and an
//!   operator must investigate.
//! * If the header is intact and names this content, the object is replaced.
//! * If the header is unreadable, the object is replaced. Its original content is unknowable, and the new file has been
//!   validated.
//!
//! The damaged object is first copied to quarantine. Then a repair record in `mended/` is created with the hash of the
//! new content. The first record is final, so concurrent repairs with different content all agree on one. The
//! replacement is atomic, so the key always exists.

use crate::envelope::{self, Kind, hash};
use crate::error::Error;
use crate::layout::Line;
use crate::repository::Repository;
use crate::wal::{Source, Stored, WalFileContent};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The prefix of every object, in any format version.
const OBJECT: &[u8] = b"pgctl-object ";
const OF_THIS_FORMAT: &[u8] = b"pgctl-object 1 ";

/// Records which content may replace a damaged object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mended {
    hash: String,
    /// The node that supplied the content.
    node: String,
}

/// The condition of a stored object.
#[derive(Debug, PartialEq, Eq)]
enum Found {
    /// Intact, judging by its header and length.
    Whole,
    Damaged,
    /// Damaged, and its header has this hash, which differs from the file's.
    Other(String),
}

fn judge(object: &[u8], file: &WalFileContent) -> Found {
    if object.starts_with(OBJECT) && !object.starts_with(OF_THIS_FORMAT) {
        return Found::Whole;
    }
    match envelope::header(object) {
        Err(_) => Found::Damaged,
        Ok((header, start)) if object.len() as u64 == start as u64 + header.stored => Found::Whole,
        Ok((header, _)) if header.hash == file.hash() => Found::Damaged,
        Ok((header, _)) => Found::Other(header.hash),
    }
}

/// The outcome of a repair attempt.
pub(crate) enum Mending {
    Done(Stored),
    /// The object is intact or missing.
    LetBe,
    /// Different content with this hash is stored, or has been chosen as the replacement.
    Other(String),
}

impl Repository {
    /// Replaces the object `key` with `file` if the object is damaged.
    ///
    /// # Errors
    /// Fails if the store is unavailable or the object changes meanwhile. No data is lost, and the call can be retried.
    pub(crate) async fn put_right(
        &self,
        key: &str,
        file: &WalFileContent,
        source: &Source,
    ) -> Result<Mending, Error> {
        let Some(damaged) = self.store.get(key).await? else {
            return Ok(Mending::LetBe);
        };
        match judge(&damaged, file) {
            Found::Whole => return Ok(Mending::LetBe),
            Found::Other(theirs) => return Ok(Mending::Other(theirs)),
            Found::Damaged => {}
        }
        self.replace_damaged(key, damaged, file, source).await
    }

    /// Replaces the object `key`, whose stored bytes are `damaged`, unless other content has been chosen for it.
    pub(crate) async fn replace_damaged(
        &self,
        key: &str,
        damaged: Bytes,
        file: &WalFileContent,
        source: &Source,
    ) -> Result<Mending, Error> {
        set_aside(self, &source.line, &source.node, key, damaged.clone()).await?;
        let mark = source.line.mended(key);
        let ours = Mended {
            hash: file.hash().to_owned(),
            node: source.node.clone(),
        };
        let name = file.name.to_string();
        self.create_json(mark.clone(), Kind::Mark, &name, &ours).await?;
        let first: Mended = self.read_json(&mark).await?;
        if first.hash != ours.hash {
            return Ok(Mending::Other(first.hash));
        }
        // Read the object again, because the first read may have been corrupted in transit.
        if self.store.get(key).await?.as_ref() != Some(&damaged) {
            return Err(self.damaged(key, "object changed during the repair"));
        }
        let bytes = self.replace_by(key, file, source).await?;
        let (header, _) = self.read(key).await?;
        if header.hash != file.hash() {
            return Err(self.damaged(key, "replacement object was not stored"));
        }
        Ok(Mending::Done(Stored::Mended(bytes)))
    }
}

/// Saves a damaged object in quarantine for later diagnosis.
pub(crate) async fn set_aside(
    repository: &Repository,
    line: &Line,
    by: &str,
    key: &str,
    object: Bytes,
) -> Result<(), Error> {
    let name = key.rsplit('/').next().unwrap_or_default().to_owned();
    let aside = line.quarantine(&name, by, &hash(&object));
    repository
        .create(aside, Kind::Mark, &name, BTreeMap::new(), object)
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faulty_store::{FaultyStore, keys};
    use crate::page_header::tests::segment_file;
    use crate::wal_name::{Segment, WalName};
    use agent_core::pg::{SystemId, TimelineId};
    use object_store::memory::InMemory;
    use object_store::{ObjectStore, ObjectStoreExt, PutPayload, path::Path};
    use std::sync::Arc;

    const MIB: u64 = 1 << 20;

    fn file(fill: u8) -> WalFileContent {
        let segment = Segment::numbered(TimelineId(1), 5, MIB);
        let content = segment_file(segment, 77, fill);
        WalFileContent::check(WalName::Segment(segment), SystemId(77), content).expect("a segment")
    }

    fn source(node: &str) -> Source {
        Source {
            line: Line::new("demo", SystemId(77)),
            node: node.to_owned(),
            epoch: 1,
            now: String::new(),
            diverged: false,
        }
    }

    fn key() -> Path {
        let line = source("n1").line;
        Path::from(line.segment(Segment::numbered(TimelineId(1), 5, MIB)))
    }

    async fn open(store: Arc<dyn ObjectStore>) -> Repository {
        Repository::over(store).await.expect("opens")
    }

    /// Returns a store in which `file` is archived, and the object's bytes.
    async fn with_object(file: &WalFileContent) -> (Arc<InMemory>, Bytes) {
        let inner = Arc::new(InMemory::new());
        let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
        repository.put_wal(file, &source("n1")).await.expect("put");
        let object = inner
            .get(&key())
            .await
            .expect("there")
            .bytes()
            .await
            .expect("read");
        (inner, object)
    }

    async fn put_object(inner: &InMemory, object: impl Into<PutPayload>) {
        inner.put(&key(), object.into()).await.expect("is written");
    }

    async fn quarantined(inner: &InMemory) -> usize {
        keys(inner)
            .await
            .iter()
            .filter(|key| key.contains("/quarantine/"))
            .count()
    }

    #[tokio::test]
    async fn what_is_damaged_is_put_right_and_kept_aside_and_what_is_whole_is_refused() {
        let (ours, theirs) = (file(1), file(2));
        let (_, whole) = with_object(&ours).await;
        let (_, other) = with_object(&theirs).await;
        let bad_sum = [b"pgctl-object 1 00000000 {}\n", &whole[..]].concat();
        for (what, object, mended) in [
            ("nothing at all", Bytes::new(), true),
            ("half a header", whole.slice(..40), true),
            ("half of it", whole.slice(..whole.len() - 7), true),
            ("a header that does not fit", Bytes::from(bad_sum), true),
            (
                "more than all of it",
                Bytes::from([&whole[..], b"x"].concat()),
                true,
            ),
            ("another's, whole", other.clone(), false),
            ("half of another's", other.slice(..other.len() - 7), false),
            ("a newer format", Bytes::from_static(b"pgctl-object 2 ..."), false),
        ] {
            let (inner, _) = with_object(&ours).await;
            put_object(&inner, object.clone()).await;
            let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
            let put = repository.put_wal(&ours, &source("n2")).await;
            let there = repository.get_wal(&source("n1").line, ours.name).await;
            if mended {
                assert!(matches!(put, Ok(Stored::Mended(_))), "{what}: {put:?}");
                assert_eq!(there.expect("whole").header.hash, ours.hash(), "{what}");
                assert_eq!(quarantined(&inner).await, 1, "{what}: the damaged object is quarantined");
                let again = repository.put_wal(&ours, &source("n1")).await;
                assert_eq!(again.expect("is there"), Stored::Already, "{what}");
            } else {
                assert!(put.is_err(), "{what}: {put:?}");
                let still = inner.get(&key()).await.expect("there").bytes().await;
                assert_eq!(still.expect("read"), object, "{what}");
            }
        }
    }

    #[tokio::test]
    async fn of_two_contents_one_is_let_in_whoever_comes_when_and_nothing_is_lost() {
        let (mut first, mut second) = (0, 0);
        for seed in 0..150 {
            let (inner, whole) = with_object(&file(1)).await;
            // Without its header, the object's original content is unknown.
            put_object(&inner, whole.slice(40..)).await;
            let one = open(FaultyStore::shuffled(&inner, 2 * seed)).await;
            let two = open(FaultyStore::shuffled(&inner, 2 * seed + 77_777)).await;
            let three = open(FaultyStore::shuffled(&inner, 2 * seed + 55_555)).await;
            let (a, c) = (file(1), file(2));
            let (from_one, from_two, from_three) = (source("n1"), source("n2"), source("n3"));
            let (put_a, put_b, put_c) = tokio::join!(
                one.put_wal(&a, &from_one),
                two.put_wal(&a, &from_two),
                three.put_wal(&c, &from_three)
            );
            let what = format!("seed {seed}: {put_a:?} {put_b:?} {put_c:?}");
            // A writer that lost a race retries.
            let put_a = settled(&one, &a, &from_one, put_a).await;
            let put_b = settled(&two, &a, &from_two, put_b).await;
            let put_c = settled(&three, &c, &from_three, put_c).await;
            assert_eq!(put_a, put_b, "{what}");
            assert_ne!(put_a, put_c, "{what}");
            let there = one.get_wal(&from_one.line, a.name).await.expect("whole");
            let wins = if put_a { &a } else { &c };
            assert_eq!(there.header.hash, wins.hash(), "{what}");
            first += u32::from(put_a);
            second += u32::from(put_c);
        }
        assert!(first > 5 && second > 5, "{first} {second}: the race was not exercised");
    }

    /// Retries a put that reported damage, and returns whether the file is archived.
    async fn settled(
        repository: &Repository,
        file: &WalFileContent,
        source: &Source,
        put: Result<Stored, Error>,
    ) -> bool {
        let put = match put {
            Err(Error::Damaged { .. }) => repository.put_wal(file, source).await,
            put => put,
        };
        match put {
            Ok(_) => true,
            Err(Error::Different { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    }

    #[tokio::test]
    async fn whoever_is_killed_at_any_call_leaves_it_to_the_next_one() {
        let ours = file(1);
        let mut broken_off = 0;
        for effect in [false, true] {
            for calls in 1.. {
                let (inner, whole) = with_object(&ours).await;
                put_object(&inner, whole.slice(..100)).await;
                let victim = open(FaultyStore::broken_after(&inner, calls + 2, effect)).await;
                let put = victim.put_wal(&ours, &source("n1")).await;
                let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
                repository
                    .put_wal(&ours, &source("n2"))
                    .await
                    .expect("the next writer repairs the object");
                let there = repository.get_wal(&source("n1").line, ours.name).await;
                assert_eq!(there.expect("whole").header.hash, ours.hash());
                assert!(quarantined(&inner).await >= 1);
                if put.is_ok() {
                    break;
                }
                broken_off += 1;
            }
        }
        assert!(broken_off > 10, "only {broken_off} crash points");
    }
}
