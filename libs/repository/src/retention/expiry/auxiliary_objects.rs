//! Retention of auxiliary objects, meaning those other than backups and their WAL.
//!
//! * Damaged or conflicting objects in `quarantine/`, and WAL from past a timeline fork in `diverged/`, expire when
//!   they are older than the policy's `aside` period.
//! * The result of a restore drill expires when it is older than the policy's `evidence` period and its backup is gone.
//! * A manual dump expires at its `keep_until_ms`. Without one, it is kept.
//! * An unfinished dump expires after two days without a write.
//!
//! The data key (encryption key) of an expired item is deleted with it. WAL data keys are kept: each has only a few
//! hundred bytes, and a running agent may be about to use it.
//!
//! As with backups, items are marked first, and deleted after the grace period if they are still expired.

use super::sweep::Sweeper;
use super::{ABANDONED_BACKUP_MS, RetentionSnapshot};
use crate::dump::{Dump, dumps};
use crate::error::Error;
use crate::format::envelope::{Kind, hash};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::retention::RetentionPolicy;
use crate::retention::pins::drills;
use crate::store::ListedObject;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The kind of an auxiliary item. `Evidence` is a drill result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum AuxiliaryKind {
    Quarantine,
    Diverged,
    Evidence,
    Dump,
    UnfinishedDump,
}

/// An auxiliary item that is to be deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ExpiringItem {
    /// The kind of item. The name `sort` is part of the public JSON output.
    pub sort: AuxiliaryKind,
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

impl ExpiringItem {
    /// Describes an item that consists of one object. The caller fills in `marked_ms` and `due_ms`.
    fn of_object(kind: AuxiliaryKind, listed: &ListedObject) -> ExpiringItem {
        ExpiringItem {
            sort: kind,
            name: listed.key.clone(),
            stored_bytes: listed.bytes,
            marked_ms: None,
            due_ms: 0,
            keys: vec![listed.key.clone()],
            data_key: None,
        }
    }
}

/// Marks an auxiliary item for deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ItemMarker {
    name: String,
    marked_ms: i64,
    due_ms: i64,
    /// The name prefix of the item's data keys. A run that resumes the deletion may find no other trace of the item.
    #[serde(default)]
    data_key: Option<String>,
}

/// A snapshot of all auxiliary objects and their markers.
#[derive(Default)]
pub(super) struct AuxiliaryObjects {
    quarantine: Vec<ListedObject>,
    diverged: Vec<ListedObject>,
    /// Each drill result, with the ID of the backup that it tested.
    drill_results: Vec<(ListedObject, String)>,
    dumps: Vec<Dump>,
    dump_objects: Vec<ListedObject>,
    /// Maps the name of each marked item to its marker's key and content.
    marks: BTreeMap<String, (String, ItemMarker)>,
}

impl AuxiliaryObjects {
    pub(super) async fn load(
        repository: &Repository,
        incarnation: &IncarnationKey,
    ) -> Result<AuxiliaryObjects, Error> {
        let backup_by_drill_key: BTreeMap<String, String> = drills(repository, incarnation)
            .await?
            .into_iter()
            .map(|(key, drill)| (key, drill.backup))
            .collect();
        let drill_results = repository.list(&incarnation.drills()).await?.into_iter();
        let drill_results = drill_results.filter_map(|listed| {
            let backup = backup_by_drill_key.get(&listed.key)?.clone();
            Some((listed, backup))
        });
        let marks: Vec<(String, ItemMarker)> = repository.read_all(&incarnation.auxiliary_markers()).await?;
        Ok(AuxiliaryObjects {
            quarantine: repository.list(&incarnation.quarantines()).await?,
            diverged: repository.list(&incarnation.diverged_dir()).await?,
            drill_results: drill_results.collect(),
            dump_objects: repository.list(&incarnation.dumps()).await?,
            // List the metadata after the objects, so that a dump that finishes meanwhile is not taken for an
            // unfinished one.
            dumps: dumps(repository, incarnation).await?,
            marks: marks
                .into_iter()
                .map(|(key, mark)| (mark.name.clone(), (key, mark)))
                .collect(),
        })
    }

    /// Returns the items that `policy` expires. `snapshot` provides the existing backups.
    pub(super) fn expiring(
        &self,
        incarnation: &IncarnationKey,
        snapshot: &RetentionSnapshot,
        policy: &RetentionPolicy,
        now_ms: i64,
    ) -> Vec<ExpiringItem> {
        let aside_cutoff_ms = now_ms.saturating_sub(policy.aside.ms);
        let evidence_cutoff_ms = now_ms.saturating_sub(policy.evidence.ms);
        let mut items = objects_written_before(aside_cutoff_ms, AuxiliaryKind::Quarantine, &self.quarantine);
        items.extend(objects_written_before(
            aside_cutoff_ms,
            AuxiliaryKind::Diverged,
            &self.diverged,
        ));
        items.extend(self.expiring_drill_results(snapshot, evidence_cutoff_ms));
        items.extend(self.expiring_dumps(incarnation, now_ms));
        // A marked item keeps its due time. For any other, the grace period starts now.
        for expiring in &mut items {
            let mark = self.marks.get(&expiring.name).map(|(_, mark)| mark);
            expiring.marked_ms = mark.map(|mark| mark.marked_ms);
            expiring.due_ms = policy.due_ms(mark.map(|it| it.due_ms), now_ms);
        }
        items
    }

    /// Returns the drill results from before `cutoff_ms` whose backup is gone.
    fn expiring_drill_results(&self, snapshot: &RetentionSnapshot, cutoff_ms: i64) -> Vec<ExpiringItem> {
        let backups: BTreeSet<&str> = snapshot.backups.iter().map(|entry| entry.id.as_str()).collect();
        let mut items = Vec::new();
        for (listed, backup) in &self.drill_results {
            if listed.modified_ms < cutoff_ms && !backups.contains(backup.as_str()) {
                items.push(ExpiringItem {
                    // A drill result's data keys are named after the last component of its object key.
                    data_key: listed.key.rsplit('/').next().map(str::to_owned),
                    ..ExpiringItem::of_object(AuxiliaryKind::Evidence, listed)
                });
            }
        }
        items
    }

    /// Groups the objects of the dumps by dump ID, the first path component below the directory of the dumps.
    fn objects_by_dump(&self, incarnation: &IncarnationKey) -> BTreeMap<&str, Vec<&ListedObject>> {
        let mut objects: BTreeMap<&str, Vec<&ListedObject>> = BTreeMap::new();
        let dumps_prefix = format!("{}/", incarnation.dumps());
        for listed in &self.dump_objects {
            let id = listed
                .key
                .strip_prefix(&dumps_prefix)
                .and_then(|rest| rest.split('/').next());
            if let Some(id) = id {
                objects.entry(id).or_default().push(listed);
            }
        }
        objects
    }

    /// Returns the kind of the dump `id`, which consists of `objects`, if it is expired or abandoned.
    fn expired_dump_kind(&self, id: &str, objects: &[&ListedObject], now_ms: i64) -> Option<AuxiliaryKind> {
        if let Some(dump) = self.dumps.iter().find(|dump| dump.id == id) {
            return (dump.keep_until_ms? < now_ms).then_some(AuxiliaryKind::Dump);
        }
        // A dump without metadata is unfinished.
        let last_write_ms = objects.iter().map(|listed| listed.modified_ms).max()?;
        let is_abandoned = last_write_ms < now_ms.saturating_sub(ABANDONED_BACKUP_MS);
        is_abandoned.then_some(AuxiliaryKind::UnfinishedDump)
    }

    /// Returns the expired and the abandoned dumps. The caller fills in `marked_ms` and `due_ms`.
    fn expiring_dumps(&self, incarnation: &IncarnationKey, now_ms: i64) -> Vec<ExpiringItem> {
        let mut expired_items = Vec::new();
        for (id, objects) in self.objects_by_dump(incarnation) {
            let Some(kind) = self.expired_dump_kind(id, &objects, now_ms) else {
                continue;
            };
            // Delete the metadata first, so that a partly deleted dump is never listed.
            let metadata_key = incarnation.dump(id);
            let rest = objects
                .iter()
                .map(|listed| listed.key.clone())
                .filter(|key| *key != metadata_key);
            expired_items.push(ExpiringItem {
                sort: kind,
                name: id.to_owned(),
                stored_bytes: objects.iter().map(|listed| listed.bytes).sum(),
                marked_ms: None,
                due_ms: 0,
                keys: std::iter::once(metadata_key.clone()).chain(rest).collect(),
                data_key: Some(id.to_owned()),
            });
        }
        expired_items
    }

    /// Returns whether any object of the item `name` remains.
    fn has_objects_of(&self, incarnation: &IncarnationKey, name: &str) -> bool {
        let dump_prefix = format!("{}/{name}/", incarnation.dumps());
        let objects = self.quarantine.iter().chain(&self.diverged);
        let mut objects = objects.chain(self.drill_results.iter().map(|(listed, _)| listed));
        objects.any(|listed| listed.key == name)
            || self
                .dump_objects
                .iter()
                .any(|listed| listed.key.starts_with(&dump_prefix))
    }

    /// Marks the expired items, unmarks the others, and deletes those that are due. `sweeper` holds the current run's
    /// repository and time, and counts what it deletes.
    pub(super) async fn mark_and_sweep(
        &self,
        sweeper: &mut Sweeper<'_>,
        expiring: &[ExpiringItem],
    ) -> Result<(), Error> {
        let (repository, incarnation) = (sweeper.repository, sweeper.incarnation);
        self.remove_stale_markers(sweeper, expiring).await?;
        // Mark each expired item, and delete it if it is due. The marker, named by a hash of the item's name, goes
        // last.
        for expiring_item in expiring {
            let mark = incarnation.auxiliary_marker(&hash(expiring_item.name.as_bytes())[..16]);
            if expiring_item.marked_ms.is_none() {
                let marker = ItemMarker {
                    name: expiring_item.name.clone(),
                    marked_ms: sweeper.now_ms,
                    due_ms: expiring_item.due_ms,
                    data_key: expiring_item.data_key.clone(),
                };
                repository
                    .create_json(mark.clone(), Kind::Mark, &expiring_item.name, &marker)
                    .await?;
            }
            if expiring_item.due_ms > sweeper.now_ms {
                continue;
            }
            // Deletions are concurrent, so the first key (a dump's metadata) is deleted separately.
            if let Some((first, rest)) = expiring_item.keys.split_first() {
                sweeper.delete_all(vec![first.clone()]).await?;
                sweeper.delete_all(rest.to_vec()).await?;
            }
            delete_data_keys(sweeper, expiring_item.data_key.as_deref()).await?;
            // The report's `beside` field counts the deleted auxiliary items.
            sweeper.deleted.beside += 1;
            sweeper.deleted.stored_bytes += expiring_item.stored_bytes;
            repository.delete(&mark).await?;
        }
        Ok(())
    }

    /// Removes the markers of items that are gone or no longer expired.
    async fn remove_stale_markers(
        &self,
        sweeper: &mut Sweeper<'_>,
        expiring: &[ExpiringItem],
    ) -> Result<(), Error> {
        let (repository, incarnation) = (sweeper.repository, sweeper.incarnation);
        for (name, (key, mark)) in &self.marks {
            if expiring.iter().any(|expiring_item| expiring_item.name == *name) {
                continue;
            }
            // An item without objects was deleted by an interrupted run, which may have left its data keys.
            if !self.has_objects_of(incarnation, name) {
                delete_data_keys(sweeper, mark.data_key.as_deref()).await?;
            }
            repository.delete(key).await?;
        }
        Ok(())
    }
}

/// Returns those of `objects` that were written before `cutoff_ms`, as items of this `kind`.
fn objects_written_before(
    cutoff_ms: i64,
    kind: AuxiliaryKind,
    objects: &[ListedObject],
) -> Vec<ExpiringItem> {
    let old = objects.iter().filter(|listed| listed.modified_ms < cutoff_ms);
    old.map(|listed| ExpiringItem::of_object(kind, listed)).collect()
}

/// Deletes the data keys of an item whose objects are gone. `id` is `None` for a kind without data keys.
async fn delete_data_keys(sweeper: &mut Sweeper<'_>, id: Option<&str>) -> Result<(), Error> {
    let Some(id) = id else { return Ok(()) };
    let (repository, incarnation) = (sweeper.repository, sweeper.incarnation);
    let data_keys = repository.list(&incarnation.keys()).await?;
    let unneeded = repository
        .unneeded_data_keys(incarnation, &data_keys, id, None)
        .await?;
    sweeper.delete_all(unneeded).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dump::DumpWriter;
    use crate::retention::RetentionPeriod;
    use crate::retention::expiry::{ExpiryReport, expire};
    use crate::test_support::faulty_store::{FaultyStore, keys};
    use object_store::ObjectStore;
    use object_store::memory::InMemory;
    use pg_formats::SystemId;
    use std::sync::Arc;

    const DAY: i64 = 86_400_000;

    fn incarnation() -> IncarnationKey {
        IncarnationKey::new("demo", SystemId(1))
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the in-memory store uses the system clock"
    )]
    /// Returns the time `days` from now, in Unix milliseconds.
    fn in_days(days: i64) -> i64 {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .expect("the clock should be after 1970");
        i64::try_from(now.as_millis()).expect("the time should fit into an i64") + days * DAY
    }

    async fn open(store: Arc<dyn ObjectStore>) -> Repository {
        Repository::from_store(store).await.expect("open the repository")
    }

    /// Writes a dump. Unless `finishes` is set, it is left without metadata.
    async fn dump(repository: &Repository, id: &str, keep_until_ms: Option<i64>, finishes: bool) {
        let metadata = Dump {
            keep_until_ms,
            ..Dump::new(id, &incarnation())
        };
        let writer = DumpWriter::begin(std::slice::from_ref(repository), &incarnation(), metadata).await;
        let mut writer = writer.expect("begin the dump");
        // For an unfinished dump, write a full part so that it is uploaded.
        let bytes = if finishes { 1000 } else { 16 << 20 };
        writer.write(&vec![7; bytes]).await.expect("write the dump");
        if finishes {
            writer.finish(1).await.expect("finish the dump");
        }
    }

    /// Returns a store with one item of each kind. Of the dumps, `kept` never expires, `later` expires in 1,000 days,
    /// `over` has expired, and `half` is unfinished.
    async fn populated_store() -> Arc<InMemory> {
        let inner = Arc::new(InMemory::new());
        let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
        for key in [
            incarnation().quarantine("000000010000000000000003", "n1", "aaaa"),
            incarnation().diverged("000000010000000000000004", "n1", "bbbb"),
        ] {
            let name = key.clone();
            repository
                .create(key, Kind::Mark, &name, BTreeMap::new(), b"x".to_vec())
                .await
                .expect("create the object");
        }
        let found = br#"{"succeeded": true, "backup": "gone"}"#.to_vec();
        repository
            .put_drill_result(&incarnation(), "drill-1", found)
            .await
            .expect("store the drill result");
        dump(&repository, "kept", None, true).await;
        dump(&repository, "later", Some(in_days(1000)), true).await;
        dump(&repository, "over", Some(in_days(-1)), true).await;
        dump(&repository, "half", None, false).await;
        // Create data keys for the expired dump, for a kept dump, and for WAL.
        for (id, suffix) in [
            ("over", "0123456789abcdef"),
            ("kept", "0123456789abcdef"),
            ("wal", "00"),
        ] {
            let name = format!("{id}-{suffix}");
            let key = incarnation().key(&name);
            let object = repository
                .encode_object(Kind::Key, &name, BTreeMap::new(), b"{}", None)
                .await;
            repository
                .store
                .create(&key, object.expect("encode the data key"))
                .await
                .expect("create the data key");
        }
        inner
    }

    /// Runs retention as if the time were `at_ms`. With `dry_run`, it only previews the result.
    async fn run(repository: &Repository, at_ms: i64, dry_run: bool) -> Result<ExpiryReport, Error> {
        let policy = RetentionPolicy {
            within: Some(RetentionPeriod { ms: DAY }),
            ..RetentionPolicy::default()
        };
        expire(repository, &incarnation(), &policy, at_ms, &[], dry_run).await
    }

    /// Returns the sorted kinds of the expiring auxiliary items, which the report lists in `beside`.
    fn kinds(expiry: &ExpiryReport) -> Vec<AuxiliaryKind> {
        let mut kinds: Vec<AuxiliaryKind> = expiry.beside.iter().map(|item| item.sort).collect();
        kinds.sort();
        kinds
    }

    #[tokio::test]
    async fn items_are_marked_then_deleted_after_grace() {
        let inner = populated_store().await;
        let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
        use AuxiliaryKind::{Diverged, Dump, Evidence, Quarantine, UnfinishedDump};
        // By default, quarantined and diverged objects are kept for 90 days, and drill results for 365.
        for (days, expected) in [
            (0, vec![Dump]),
            (3, vec![Dump, UnfinishedDump]),
            (89, vec![Dump, UnfinishedDump]),
            (91, vec![Quarantine, Diverged, Dump, UnfinishedDump]),
            (366, vec![Quarantine, Diverged, Evidence, Dump, UnfinishedDump]),
        ] {
            let before = keys(&inner).await;
            let preview = run(&repository, in_days(days), true)
                .await
                .expect("preview retention");
            assert_eq!(kinds(&preview), expected, "after {days} days");
            assert_eq!(keys(&inner).await, before, "a preview changes nothing");
        }
        let before = keys(&inner).await;
        // The first real run only marks the items.
        let marked = run(&repository, in_days(366), false)
            .await
            .expect("run retention to mark");
        assert_eq!(marked.deleted.beside, 0);
        let with_marks = keys(&inner).await;
        assert!(
            before.iter().all(|key| with_marks.contains(key)),
            "marking deletes nothing"
        );
        // A change of policy or clock removes a marker, and the grace period restarts. On day 91, the drill result is
        // not expired, so it is unmarked, and is deleted later than the other four items.
        run(&repository, in_days(91), false)
            .await
            .expect("run retention to unmark");
        let again = run(&repository, in_days(368), false)
            .await
            .expect("run retention to mark again");
        assert_eq!(
            again.deleted.beside, 4,
            "all items but the drill result must be deleted"
        );
        let last = run(&repository, in_days(370), false)
            .await
            .expect("run retention to delete");
        assert_eq!((last.deleted.beside, kinds(&last)), (1, vec![Evidence]));
        let remaining = keys(&inner).await;
        let mut expected: Vec<String> = before;
        expected.retain(|key| {
            ["/quarantine/", "/diverged/", "/drills/", "/over", "/half"]
                .iter()
                .all(|gone| !key.contains(gone))
        });
        assert_eq!(
            remaining, expected,
            "only the items and their data keys are deleted"
        );
    }

    #[tokio::test]
    async fn an_expired_drill_result_keeps_the_data_keys_of_others_with_its_id() {
        let inner = Arc::new(InMemory::new());
        let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
        dump(&repository, "kept", None, true).await;
        for id in ["kept", "wal"] {
            let result = br#"{"succeeded": true, "backup": "gone"}"#.to_vec();
            let stored = repository.put_drill_result(&incarnation(), id, result).await;
            stored.expect("store the drill result");
        }
        let data_keys = ["kept", "wal"].map(|id| incarnation().key(&format!("{id}-0123456789abcdef")));
        for path in &data_keys {
            let object = repository.encode_object(Kind::Key, path, BTreeMap::new(), b"{}", None);
            let object = object.await.expect("encode the data key");
            repository
                .store
                .create(path, object)
                .await
                .expect("create the data key");
        }
        for days in [366, 370] {
            run(&repository, in_days(days), false)
                .await
                .expect("run retention");
        }
        let remaining = keys(&inner).await;
        assert!(
            !remaining.iter().any(|key| key.contains("/drills/")),
            "{remaining:?}"
        );
        for needed in data_keys {
            assert!(
                remaining.contains(&needed),
                "{needed} is missing from {remaining:?}"
            );
        }
    }

    #[tokio::test]
    async fn deletion_resumes_after_crash_at_any_call() {
        let base = populated_store().await;
        // A run without a crash gives the expected final state.
        let clean = Arc::new(base.fork());
        let repository = open(Arc::clone(&clean) as Arc<dyn ObjectStore>).await;
        run(&repository, in_days(366), false)
            .await
            .expect("run retention to mark");
        run(&repository, in_days(368), false)
            .await
            .expect("run retention to delete");
        let expected = keys(&clean).await;
        let mut crashes = 0;
        // Crash at each store call in turn, with that call either taking effect or not, until a run completes.
        for takes_effect in [false, true] {
            for calls in 1.. {
                let inner = Arc::new(base.fork());
                let repository = open(Arc::clone(&inner) as Arc<dyn ObjectStore>).await;
                run(&repository, in_days(366), false)
                    .await
                    .expect("run retention to mark");
                // The extra calls allow for opening the repository.
                let crashing = open(FaultyStore::crashing_after(&inner, calls + 2, takes_effect)).await;
                let swept = run(&crashing, in_days(368), false).await;
                // Every dump that is still listed must be readable, and later runs must finish the deletion.
                let remaining = crate::dump::dumps(&repository, &incarnation())
                    .await
                    .expect("list the dumps");
                for dump in &remaining {
                    let read = crate::dump::read_dump(&repository, dump, |_| Ok(())).await;
                    assert!(read.is_ok(), "killed at {calls}: {} is incomplete", dump.id);
                }
                run(&repository, in_days(368), false)
                    .await
                    .expect("resume retention");
                run(&repository, in_days(368), false)
                    .await
                    .expect("run retention once more");
                assert_eq!(
                    keys(&inner).await,
                    expected,
                    "killed at {calls}, effect {takes_effect}"
                );
                if swept.is_ok() {
                    break;
                }
                crashes += 1;
            }
        }
        assert!(crashes > 20, "only {crashes} crash points");
    }
}
