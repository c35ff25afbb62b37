//! Marks expired backups, and deletes (sweeps) those that are due.
//!
//! A backup passes through two markers. A tombstone schedules its deletion after the grace period. A deletion marker
//! announces that the deletion has begun, so that no writer can add a pin (an exemption from retention) or an
//! incremental backup unnoticed.
//!
//! In the report, `going` lists the backups to delete, and `rescued` the marked ones that are retained after all.

use super::snapshot::{RetentionSnapshot, damaged_metadata};
use super::{DeferredDeletion, DeletionSummary, ExpiringBackup, ExpiryReport, Tombstone};
use crate::backup::attempts::attempts;
use crate::backup::backup_metadata::backups_to_delete_from;
use crate::error::Error;
use crate::format::envelope::Kind;
use crate::format::key_owners::KeyOwner;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::retention::pins::{drill_proofs, pins};
use crate::retention::{RetentionInput, RetentionPolicy, decide};
use crate::store::{CreateOutcome, ListedObject};
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// The number of objects deleted concurrently.
const CONCURRENCY: usize = 8;
/// The most backups that share one final check, which reads the state of all backups.
const MAX_BATCH: usize = 256;
/// How long a deletion marker may be relied on. After that, the backup is left to the next run.
const CHECK_TIME_LIMIT: Duration = Duration::from_secs(600);
/// An unfinished backup that was written to this recently may be running, although no agent has reported it.
pub(super) const RUNNING_MS: u64 = 3_600_000;
/// A deletion that began this long ago counts as abandoned.
const ABANDONED_DELETION_MS: i64 = 3_600_000;

/// Returns the IDs of the finished backups that may be deleted.
type Deletable<'a> = &'a (dyn Fn(&RetentionInput<'_>) -> BTreeSet<String> + Sync);

/// The state of the repository after the deletions of a batch were announced.
struct FinalCheck {
    /// Maps each finished backup to its parent.
    finished: BTreeMap<String, Option<String>>,
    deletable: BTreeSet<String>,
    /// Maps the backups whose blocks a running backup reuses to the ID of that backup.
    reused: BTreeMap<String, String>,
}

impl FinalCheck {
    fn reason_to_keep(&self, expiring: &ExpiringBackup) -> Option<String> {
        let id = &expiring.backup;
        let has_metadata = self.finished.contains_key(id);
        if expiring.finished {
            if self.finished.values().flatten().any(|parent| parent == id) {
                return Some("an incremental backup depends on the backup".to_owned());
            }
            // If a concurrent run has deleted the metadata, the remaining objects must still be deleted.
            if !has_metadata {
                return None;
            }
            if !self.deletable.contains(id) {
                return Some("the backup is now pinned or retained by the policy".to_owned());
            }
        } else if has_metadata {
            return Some("the backup has since finished".to_owned());
        }
        let running = self.reused.get(id)?;
        Some(format!(
            "unfinished backup \"{running}\" uses its blocks, and may still be running"
        ))
    }
}

/// Returns a reason to defer a deletion whose marker was created at `begun`, if it is too old to be relied on.
fn time_limit_exceeded(begun: Instant) -> Option<String> {
    (begun.elapsed() > CHECK_TIME_LIMIT).then(|| {
        format!(
            "checking whether the backup is still needed took {} s (limit: {} s): the storage is \
             slow or holds very many pins and drill results; the next run will retry",
            begun.elapsed().as_secs(),
            CHECK_TIME_LIMIT.as_secs()
        )
    })
}

/// The state of one retention run while it marks and deletes objects.
pub(super) struct Sweeper<'a> {
    pub repository: &'a Repository,
    pub incarnation: &'a IncarnationKey,
    pub policy: &'a RetentionPolicy,
    pub now_ms: i64,
    pub deleted: DeletionSummary,
    pub deferred: Vec<DeferredDeletion>,
    /// Whether a running backup builds on an expired one, and so may need expired WAL too.
    pub has_spared_parent: bool,
    /// Called with the number of objects deleted so far.
    pub progress: &'a (dyn Fn(u64) + Sync),
}

impl Sweeper<'_> {
    /// Finishes deleting the backups whose metadata is already gone, and removes stale deletion markers of retained
    /// backups.
    pub(super) async fn resume_interrupted_deletions(
        &mut self,
        snapshot: &RetentionSnapshot,
        expiring: &[ExpiringBackup],
    ) -> Result<(), Error> {
        if snapshot.deletions_begun.is_empty() {
            return Ok(());
        }
        let data_keys = self.repository.list(&self.incarnation.keys()).await?;
        for (id, begun_ms) in &snapshot.deletions_begun {
            if !snapshot.backups.iter().any(|entry| entry.id == *id) {
                // The backup's writer may be about to write the metadata. That is safe: the writer then finds the
                // deletion marker, and deletes the metadata again.
                self.delete_remains(id, &data_keys).await?;
            } else if expiring.iter().all(|it| it.backup != *id)
                && begun_ms.saturating_add(ABANDONED_DELETION_MS) < self.now_ms
            {
                self.repository
                    .delete(&self.incarnation.deletion_marker(id))
                    .await?;
            }
        }
        Ok(())
    }

    /// Marks the expired backups, and unmarks the others.
    pub(super) async fn mark(
        &self,
        snapshot: &RetentionSnapshot,
        expiry: &ExpiryReport,
    ) -> Result<(), Error> {
        for expiring in expiry
            .going
            .iter()
            .filter(|expiring| expiring.marked_ms.is_none())
        {
            let tombstone = Tombstone {
                backup: expiring.backup.clone(),
                marked_ms: self.now_ms,
                due_ms: expiring.due_ms,
            };
            let key = self.incarnation.tombstone(&expiring.backup);
            self.repository
                .create_json(key, Kind::Mark, &expiring.backup, &tombstone)
                .await?;
        }
        for id in &expiry.rescued {
            self.repository.delete(&self.incarnation.tombstone(id)).await?;
        }
        // A marker without a backup is the leftover of an interrupted run.
        for id in snapshot.tombstones.keys() {
            let exists =
                snapshot.unfinished.contains_key(id) || snapshot.backups.iter().any(|entry| entry.id == *id);
            if !exists {
                self.repository.delete(&self.incarnation.tombstone(id)).await?;
            }
        }
        Ok(())
    }

    /// Deletes the backups in `expiring` whose grace period is over.
    pub(super) async fn sweep_backups(
        &mut self,
        snapshot: &RetentionSnapshot,
        expiring: &[ExpiringBackup],
    ) -> Result<(), Error> {
        // Delete the newest first, so that an incremental backup is deleted before its parent.
        let due = Vec::from_iter(
            expiring
                .iter()
                .rev()
                .filter(|it| it.due_ms <= self.now_ms)
                .cloned(),
        );
        let policy = self.policy;
        let expired = |input: &RetentionInput<'_>| {
            decide(policy, input)
                .expired
                .into_iter()
                .map(|it| it.backup)
                .collect()
        };
        // The first batches are small, because a full disk has no room for many markers.
        let (mut rest, mut size) = (due.as_slice(), 1);
        while !rest.is_empty() {
            let batch;
            (batch, rest) = rest.split_at(size.min(rest.len()));
            self.sweep(snapshot, batch, &expired).await?;
            size = MAX_BATCH.min(2 * size);
        }
        Ok(())
    }

    /// Deletes backups in the given order: creates their deletion markers, checks again that they are not needed, and
    /// then deletes the metadata before the content. Defers a deletion if the check objects or takes too long.
    pub(super) async fn sweep(
        &mut self,
        snapshot: &RetentionSnapshot,
        batch: &[ExpiringBackup],
        deletable: Deletable<'_>,
    ) -> Result<(), Error> {
        let begun = Instant::now();
        let markers = self.create_deletion_markers(batch).await?;
        let mut check = self.final_check(snapshot, deletable).await?;
        let mut without_metadata = Vec::new();
        for (expiring, marker) in batch.iter().zip(markers) {
            let id = &expiring.backup;
            let too_slow = time_limit_exceeded(begun);
            if let Some(why) = check.reason_to_keep(expiring).or(too_slow) {
                self.has_spared_parent |= expiring.finished && check.reused.contains_key(id);
                self.defer(id, why, marker).await?;
                continue;
            }
            if expiring.finished {
                self.repository.delete(&self.incarnation.backup(id)).await?;
                check.finished.remove(id);
                self.deleted.objects += 1;
            }
            without_metadata.push(id);
        }
        let data_keys = self.repository.list(&self.incarnation.keys()).await?;
        for id in without_metadata {
            self.delete_remains(id, &data_keys).await?;
            self.delete_marks(snapshot, id).await?;
            self.deleted.backups.push(id.clone());
        }
        Ok(())
    }

    async fn create_deletion_markers(&self, batch: &[ExpiringBackup]) -> Result<Vec<CreateOutcome>, Error> {
        let mut outcomes = Vec::new();
        for ExpiringBackup { backup, due_ms, .. } in batch {
            let tombstone = Tombstone {
                backup: backup.clone(),
                marked_ms: self.now_ms,
                due_ms: *due_ms,
            };
            let key = self.incarnation.deletion_marker(backup);
            let outcome = self
                .repository
                .create_json(key, Kind::Mark, backup, &tombstone)
                .await?;
            outcomes.push(outcome);
        }
        Ok(outcomes)
    }

    async fn defer(&mut self, id: &str, why: String, marker: CreateOutcome) -> Result<(), Error> {
        self.deferred.push(DeferredDeletion {
            backup: id.to_owned(),
            why,
        });
        // Remove the deletion marker only if this run created it, because a concurrent run may rely on it.
        if marker == CreateOutcome::New {
            self.repository
                .delete(&self.incarnation.deletion_marker(id))
                .await?;
        }
        Ok(())
    }

    /// Deletes the objects that hold the `marks` of a finished backup.
    async fn delete_marks(&self, snapshot: &RetentionSnapshot, id: &str) -> Result<(), Error> {
        let Some(backup) = snapshot.backups.iter().find(|backup| backup.id == id) else {
            return Ok(());
        };
        for mark in &backup.marks {
            self.repository.delete(&mark.key(self.incarnation, id)).await?;
        }
        Ok(())
    }

    /// Reads what may have changed since `snapshot`: the running and finished backups, the pins and the drill results.
    async fn final_check(
        &self,
        snapshot: &RetentionSnapshot,
        deletable: Deletable<'_>,
    ) -> Result<FinalCheck, Error> {
        let (repository, incarnation) = (self.repository, self.incarnation);
        // The attempts come first, because a writer withdraws its marker after it has written the metadata.
        let reused = self.reused_backups(snapshot).await?;
        let (current, damaged) = backups_to_delete_from(repository, incarnation, false).await?;
        if let Some(id) = damaged.difference(&snapshot.damaged).next() {
            return Err(damaged_metadata(repository, incarnation, id));
        }
        // A successful restore drill can make the policy retain the tested backup.
        let (pins, proofs) = (
            pins(repository, incarnation).await?,
            drill_proofs(repository, incarnation).await?,
        );
        Ok(FinalCheck {
            deletable: deletable(&RetentionInput {
                backups: &current,
                pins: &pins,
                proofs: &proofs,
                ..snapshot.input(self.now_ms)
            }),
            finished: current.into_iter().map(|it| (it.id, it.parent)).collect(),
            reused,
        })
    }

    async fn reused_backups(&self, snapshot: &RetentionSnapshot) -> Result<BTreeMap<String, String>, Error> {
        let directories = self
            .repository
            .store
            .list_dirs(&self.incarnation.backups())
            .await?;
        let mut ids = BTreeSet::from_iter(directories);
        let finished = snapshot.backups.iter().map(|it| &it.id);
        for known in finished.chain(&self.deleted.backups) {
            ids.remove(known);
        }
        let mut reused = BTreeMap::new();
        for id in ids {
            let written_ms = snapshot.unfinished.get(&id).map(|it| it.newest_ms);
            let is_active = snapshot.running_backups.contains(&id)
                || written_ms.is_some_and(|ms| ms.abs_diff(self.now_ms) < RUNNING_MS);
            for attempt in attempts(self.repository, self.incarnation, &id).await? {
                let began_after_snapshot = written_ms.is_none_or(|ms| attempt.begun_ms > ms);
                if began_after_snapshot {
                    reused.insert(id.clone(), id.clone());
                }
                if let Some(parent) = attempt.parent
                    && (began_after_snapshot || is_active)
                {
                    reused.insert(parent, id.clone());
                }
            }
        }
        Ok(reused)
    }

    /// Deletes the remains of a backup whose metadata is gone: its content, data keys and expired pins, and finally its
    /// markers.
    async fn delete_remains(&mut self, id: &str, data_keys: &[ListedObject]) -> Result<(), Error> {
        let mut keys = Vec::new();
        for listed in self.repository.list(&self.incarnation.backup_dir(id)).await? {
            // If metadata has appeared meanwhile, its writer deletes it again.
            if listed.key != self.incarnation.backup(id) {
                self.deleted.stored_bytes += listed.bytes;
                keys.push(listed.key);
            }
        }
        let unneeded =
            self.repository
                .unneeded_data_keys(self.incarnation, data_keys, id, Some(KeyOwner::Backup));
        keys.extend(unneeded.await?);
        // An empty pin name gives the prefix of all pins of this backup.
        let pins = self.repository.list(&self.incarnation.pin(id, "")).await?;
        keys.extend(pins.into_iter().map(|listed| listed.key));
        self.delete_all(keys).await?;
        self.repository.delete(&self.incarnation.tombstone(id)).await?;
        self.repository
            .delete(&self.incarnation.deletion_marker(id))
            .await
    }

    pub(super) async fn delete_all(&mut self, keys: Vec<String>) -> Result<(), Error> {
        let repository = self.repository;
        let deletes = keys
            .into_iter()
            .map(|key| async move { repository.delete(&key).await });
        let mut deletes = futures::stream::iter(deletes).buffer_unordered(CONCURRENCY);
        while let Some(deleted) = deletes.next().await {
            deleted?;
            self.deleted.objects += 1;
            (self.progress)(self.deleted.objects);
        }
        Ok(())
    }
}
