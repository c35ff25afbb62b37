//! Retention of auxiliary objects, meaning those other than backups and their WAL.
//!
//! * Objects in `quarantine/` and `diverged/` expire when they are older than the policy's `aside`.
//! * A drill result expires when it is older than the policy's `evidence` and its backup is gone.
//! * A manual dump expires at its `keep_until_ms`. Without one, it is kept.
//! * An unfinished dump expires after two days without a write.
//!
//! The data key of an expired item is deleted with it. WAL data keys are kept: each has only a few hundred bytes, and a
//! running agent may be about to use it.
//!
//! As with backups, items are marked first, and deleted after the grace period if they are still expired.

use super::sweep::Sweeper;
use super::{GIVEN_UP_MS, Seen};
use crate::dump::{Dump, dumps};
use crate::envelope::{Kind, hash};
use crate::error::Error;
use crate::keys::is_key_of;
use crate::layout::Line;
use crate::marks::drills;
use crate::repository::Repository;
use crate::retention::Policy;
use crate::store::Listed;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The kind of an auxiliary item. `Evidence` is a drill result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sort {
    Quarantine,
    Diverged,
    Evidence,
    Dump,
    UnfinishedDump,
}

/// An auxiliary item that is to be deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Leaving {
    pub sort: Sort,
    /// The object's key, or the dump's ID.
    pub name: String,
    pub stored_bytes: u64,
    /// When the item was marked, in Unix milliseconds. `None` if it is not marked yet.
    pub marked_ms: Option<i64>,
    /// When the item may be deleted.
    pub due_ms: i64,
    /// The item's objects, in deletion order.
    #[serde(skip)]
    keys: Vec<String>,
    /// The name prefix of the item's data keys.
    #[serde(skip)]
    data_key: Option<String>,
}

/// Marks an auxiliary item for deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    name: String,
    marked_ms: i64,
    due_ms: i64,
    /// The name prefix of the item's data keys. A run that resumes the deletion may find no other trace of the item.
    #[serde(default)]
    data_key: Option<String>,
}

/// A snapshot of all auxiliary objects and their markers.
#[derive(Default)]
pub(super) struct Beside {
    quarantine: Vec<Listed>,
    diverged: Vec<Listed>,
    evidence: Vec<(Listed, String)>,
    dumps: Vec<Dump>,
    of_dumps: Vec<Listed>,
    /// Maps the name of each marked item to its marker's key and content.
    marks: BTreeMap<String, (String, Mark)>,
}

impl Beside {
    pub(super) async fn look(repository: &Repository, line: &Line) -> Result<Beside, Error> {
        let backups: BTreeMap<String, String> = drills(repository, line)
            .await?
            .into_iter()
            .map(|(key, drill)| (key, drill.backup))
            .collect();
        let evidence = repository.list(&line.drills()).await?.into_iter();
        let evidence = evidence.filter_map(|listed| {
            let backup = backups.get(&listed.key)?.clone();
            Some((listed, backup))
        });
        let marks: Vec<(String, Mark)> = repository.read_all(&line.beside_marks()).await?;
        Ok(Beside {
            quarantine: repository.list(&line.quarantines()).await?,
            diverged: repository.list(&line.all_diverged()).await?,
            evidence: evidence.collect(),
            of_dumps: repository.list(&line.dumps()).await?,
            // List the metadata after the objects, so that a dump that finishes meanwhile is not taken for an
            // unfinished one.
            dumps: dumps(repository, line).await?,
            marks: marks
                .into_iter()
                .map(|(key, mark)| (mark.name.clone(), (key, mark)))
                .collect(),
        })
    }

    /// Returns the items that `policy` expires. `seen` provides the existing backups.
    pub(super) fn leaving(&self, line: &Line, seen: &Seen, policy: &Policy, now_ms: i64) -> Vec<Leaving> {
        let backups: BTreeSet<&str> = seen.backups.iter().map(|entry| entry.id.as_str()).collect();
        let older = |age_ms: i64| {
            let since = now_ms.saturating_sub(age_ms);
            move |listed: &&Listed| listed.modified_ms < since
        };
        let object = |sort, listed: &Listed| Leaving {
            sort,
            name: listed.key.clone(),
            stored_bytes: listed.bytes,
            marked_ms: None,
            due_ms: 0,
            keys: vec![listed.key.clone()],
            data_key: None,
        };
        let of = |sort, all: &'_ [Listed]| -> Vec<Leaving> {
            let old = all.iter().filter(older(policy.aside.ms));
            old.map(|listed| object(sort, listed)).collect()
        };
        let mut all = of(Sort::Quarantine, &self.quarantine);
        all.extend(of(Sort::Diverged, &self.diverged));
        let evidence = self.evidence.iter().filter(|(listed, backup)| {
            older(policy.evidence.ms)(&listed) && !backups.contains(backup.as_str())
        });
        all.extend(evidence.map(|(listed, _)| Leaving {
            data_key: listed.key.rsplit('/').next().map(str::to_owned),
            ..object(Sort::Evidence, listed)
        }));
        all.extend(self.leaving_dumps(line, now_ms));
        for leaving in &mut all {
            let mark = self.marks.get(&leaving.name).map(|(_, mark)| mark);
            leaving.marked_ms = mark.map(|mark| mark.marked_ms);
            leaving.due_ms = mark.map_or(now_ms.saturating_add(policy.grace.ms), |mark| mark.due_ms);
        }
        all
    }

    fn leaving_dumps(&self, line: &Line, now_ms: i64) -> Vec<Leaving> {
        let mut objects: BTreeMap<&str, Vec<&Listed>> = BTreeMap::new();
        let below = format!("{}/", line.dumps());
        for listed in &self.of_dumps {
            let id = listed
                .key
                .strip_prefix(&below)
                .and_then(|rest| rest.split('/').next());
            if let Some(id) = id {
                objects.entry(id).or_default().push(listed);
            }
        }
        let mut found = Vec::new();
        for (id, objects) in objects {
            let dump = self.dumps.iter().find(|dump| dump.id == id);
            let (sort, goes) = match dump {
                Some(dump) => (Sort::Dump, dump.keep_until_ms.is_some_and(|until| until < now_ms)),
                None => {
                    let newest = objects.iter().map(|listed| listed.modified_ms).max();
                    let since = now_ms.saturating_sub(GIVEN_UP_MS);
                    (Sort::UnfinishedDump, newest.is_some_and(|newest| newest < since))
                }
            };
            if !goes {
                continue;
            }
            // Delete the metadata first, so that a partly deleted dump is never listed.
            let entry = line.dump(id);
            let rest = objects
                .iter()
                .map(|listed| listed.key.clone())
                .filter(|key| *key != entry);
            found.push(Leaving {
                sort,
                name: id.to_owned(),
                stored_bytes: objects.iter().map(|listed| listed.bytes).sum(),
                marked_ms: None,
                due_ms: 0,
                keys: std::iter::once(entry.clone()).chain(rest).collect(),
                data_key: Some(id.to_owned()),
            });
        }
        found
    }

    /// Returns whether any object of the item `name` remains.
    fn has(&self, line: &Line, name: &str) -> bool {
        let of_dump = format!("{}/{name}/", line.dumps());
        let objects = self.quarantine.iter().chain(&self.diverged);
        let mut objects = objects.chain(self.evidence.iter().map(|(listed, _)| listed));
        objects.any(|listed| listed.key == name)
            || self
                .of_dumps
                .iter()
                .any(|listed| listed.key.starts_with(&of_dump))
    }

    /// Marks the expired items, unmarks the others, and deletes those that are due.
    pub(super) async fn mark_and_sweep(
        &self,
        sweeper: &mut Sweeper<'_>,
        leaving: &[Leaving],
    ) -> Result<(), Error> {
        let (repository, line) = (sweeper.repository, sweeper.line);
        for (name, (key, mark)) in &self.marks {
            if leaving.iter().any(|one| one.name == *name) {
                continue;
            }
            if !self.has(line, name) {
                sweep_key(sweeper, mark.data_key.as_deref()).await?;
            }
            repository.delete(key).await?;
        }
        for one in leaving {
            let mark = line.beside_mark(&hash(one.name.as_bytes())[..16]);
            if one.marked_ms.is_none() {
                let what = Mark {
                    name: one.name.clone(),
                    marked_ms: sweeper.now_ms,
                    due_ms: one.due_ms,
                    data_key: one.data_key.clone(),
                };
                repository
                    .create_json(mark.clone(), Kind::Mark, &one.name, &what)
                    .await?;
            }
            if one.due_ms > sweeper.now_ms {
                continue;
            }
            if let Some((first, rest)) = one.keys.split_first() {
                sweeper.delete_all(vec![first.clone()]).await?;
                sweeper.delete_all(rest.to_vec()).await?;
            }
            sweep_key(sweeper, one.data_key.as_deref()).await?;
            sweeper.deleted.beside += 1;
            sweeper.deleted.stored_bytes += one.stored_bytes;
            repository.delete(&mark).await?;
        }
        Ok(())
    }
}

async fn sweep_key(sweeper: &mut Sweeper<'_>, id: Option<&str>) -> Result<(), Error> {
    let Some(id) = id else { return Ok(()) };
    let keys = sweeper.repository.list(&sweeper.line.keys()).await?.into_iter();
    let its = keys.map(|listed| listed.key).filter(|key| is_key_of(key, id));
    sweeper.delete_all(its.collect()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dump::DumpWriter;
    use crate::expiry::{Expiry, expire};
    use crate::faulty_store::{FaultyStore, keys};
    use crate::retention::Age;
    use agent_core::pg::SystemId;
    use object_store::ObjectStore;
    use object_store::memory::InMemory;
    use std::sync::Arc;

    const DAY: i64 = 86_400_000;

    fn line() -> Line {
        Line::new("demo", SystemId(1))
    }

    #[expect(clippy::disallowed_methods, reason = "the store in memory goes by it")]
    fn in_days(days: i64) -> i64 {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .expect("after 1970");
        i64::try_from(now.as_millis()).expect("fits") + days * DAY
    }

    async fn open(store: Arc<dyn ObjectStore>) -> Repository {
        Repository::over(store).await.expect("opens")
    }

    async fn dump(repository: &Repository, id: &str, keep_until_ms: Option<i64>, finishes: bool) {
        let of = Dump {
            keep_until_ms,
            ..Dump::begun(id, &line())
        };
        let writer = DumpWriter::begin(std::slice::from_ref(repository), &line(), of).await;
        let mut writer = writer.expect("begins");
        // For an unfinished dump, write a full part so that it is uploaded.
        let bytes = if finishes { 1000 } else { 16 << 20 };
        writer.write(&vec![7; bytes]).await.expect("takes it");
        if finishes {
            writer.finish(1).await.expect("ends");
        }
    }

    /// Returns a store with one item of each kind.
    async fn full() -> Arc<InMemory> {
        let inner = Arc::new(InMemory::new());
        let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
        for key in [
            line().quarantine("000000010000000000000003", "n1", "aaaa"),
            line().diverged("000000010000000000000004", "n1", "bbbb"),
        ] {
            let name = key.clone();
            repository
                .create(key, Kind::Mark, &name, BTreeMap::new(), b"x".to_vec())
                .await
                .expect("is created");
        }
        let found = br#"{"succeeded": true, "backup": "gone"}"#.to_vec();
        repository
            .keep_evidence(&line(), "drill-1", found)
            .await
            .expect("is kept");
        dump(&repository, "kept", None, true).await;
        dump(&repository, "later", Some(in_days(1000)), true).await;
        dump(&repository, "over", Some(in_days(-1)), true).await;
        dump(&repository, "half", None, false).await;
        for (id, suffix) in [
            ("over", "0123456789abcdef"),
            ("kept", "0123456789abcdef"),
            ("wal", "00"),
        ] {
            let name = format!("{id}-{suffix}");
            let key = line().key(&name);
            let object = repository
                .sealed(Kind::Key, &name, BTreeMap::new(), b"{}", None)
                .await;
            repository
                .store
                .create(&key, object.expect("is sealed"))
                .await
                .expect("is created");
        }
        inner
    }

    async fn run(repository: &Repository, at_ms: i64, preview: bool) -> Result<Expiry, Error> {
        let policy = Policy {
            within: Some(Age { ms: DAY }),
            ..Policy::default()
        };
        expire(repository, &line(), &policy, at_ms, &[], preview).await
    }

    fn sorts(expiry: &Expiry) -> Vec<Sort> {
        let mut sorts: Vec<Sort> = expiry.beside.iter().map(|one| one.sort).collect();
        sorts.sort();
        sorts
    }

    #[tokio::test]
    async fn each_goes_when_its_time_is_over_after_a_mark_and_a_grace() {
        let inner = full().await;
        let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
        use Sort::{Diverged, Dump, Evidence, Quarantine, UnfinishedDump};
        for (days, expected) in [
            (0, vec![Dump]),
            (3, vec![Dump, UnfinishedDump]),
            (89, vec![Dump, UnfinishedDump]),
            (91, vec![Quarantine, Diverged, Dump, UnfinishedDump]),
            (366, vec![Quarantine, Diverged, Evidence, Dump, UnfinishedDump]),
        ] {
            let before = keys(&inner).await;
            let seen = run(&repository, in_days(days), true).await.expect("previews");
            assert_eq!(sorts(&seen), expected, "after {days} days");
            assert_eq!(keys(&inner).await, before, "a preview changes nothing");
        }
        let before = keys(&inner).await;
        let marked = run(&repository, in_days(366), false).await.expect("marks");
        assert_eq!(marked.deleted.beside, 0);
        let with_marks = keys(&inner).await;
        assert!(
            before.iter().all(|key| with_marks.contains(key)),
            "marking deletes nothing"
        );
        // A change of policy or clock removes a marker, and the grace period restarts.
        run(&repository, in_days(91), false).await.expect("unmarks");
        let again = run(&repository, in_days(368), false).await.expect("marks");
        assert_eq!(again.deleted.beside, 4, "all but the drill result");
        let last = run(&repository, in_days(370), false).await.expect("sweeps");
        assert_eq!((last.deleted.beside, sorts(&last)), (1, vec![Evidence]));
        let left = keys(&inner).await;
        let mut expected: Vec<String> = before;
        expected.retain(|key| {
            ["/quarantine/", "/diverged/", "/drills/", "/over", "/half"]
                .iter()
                .all(|gone| !key.contains(gone))
        });
        assert_eq!(left, expected, "only the items and their data keys are deleted");
    }

    #[tokio::test]
    async fn whoever_is_killed_at_any_call_is_gone_on_with() {
        let base = full().await;
        let clean = Arc::new(base.fork());
        let repository = open(Arc::clone(&clean) as Arc<dyn ObjectStore>).await;
        run(&repository, in_days(366), false).await.expect("marks");
        run(&repository, in_days(368), false).await.expect("sweeps");
        let expected = keys(&clean).await;
        let mut broken_off = 0;
        for effect in [false, true] {
            for calls in 1.. {
                let inner = Arc::new(base.fork());
                let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
                run(&repository, in_days(366), false).await.expect("marks");
                let victim = open(FaultyStore::broken_after(&inner, calls + 2, effect)).await;
                let swept = run(&victim, in_days(368), false).await;
                let left = crate::dump::dumps(&repository, &line()).await.expect("lists");
                for dump in &left {
                    let read = crate::dump::read_dump(&repository, dump, |_| Ok(())).await;
                    assert!(read.is_ok(), "killed at {calls}: {} is incomplete", dump.id);
                }
                run(&repository, in_days(368), false).await.expect("goes on");
                run(&repository, in_days(368), false).await.expect("goes on");
                assert_eq!(keys(&inner).await, expected, "killed at {calls}, effect {effect}");
                if swept.is_ok() {
                    break;
                }
                broken_off += 1;
            }
        }
        assert!(broken_off > 20, "only {broken_off} crash points");
    }
}
