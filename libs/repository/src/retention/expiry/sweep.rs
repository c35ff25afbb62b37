//! Marks expired backups, and deletes (sweeps) those that are due. A deletion has these steps:
//!
//! 1. `mark` creates a *tombstone*, which schedules the deletion after the grace period.
//! 2. `sweep` creates a *deletion marker*, so that no writer can add a pin (an exemption from retention) or an
//!    incremental backup unnoticed.
//! 3. The submodule `final_check` verifies that the backup is still not needed. Otherwise the deletion is deferred.
//! 4. The metadata is deleted. A backup counts as *finished* only while it has metadata.
//! 5. `delete_remains` deletes the content, and finally both markers.
//!
//! In the report, `going` lists the backups to delete, and `rescued` the marked ones that are retained after all.

mod final_check;

use super::snapshot::RetentionSnapshot;
use super::{DeferredDeletion, DeletionSummary, ExpiringBackup, ExpiryReport, Tombstone};
use crate::error::Error;
use crate::format::envelope::Kind;
use crate::format::key_owners::KeyOwner;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::retention::{RetentionInput, RetentionPolicy, decide};
use crate::store::{CreateOutcome, ListedObject};
use futures::StreamExt;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The number of objects deleted concurrently.
const CONCURRENCY: usize = 8;
/// The most backups that share one final check, which reads the state of all backups.
const MAX_BATCH: usize = 256;
/// How long a deletion marker may be relied on. After that, the backup is left to the next run.
const CHECK_TIME_LIMIT: Duration = Duration::from_secs(600);
/// A deletion that began this long ago counts as abandoned.
const ABANDONED_DELETION_MS: i64 = 3_600_000;

/// Returns the IDs of the finished backups that may be deleted.
type Deletable<'a> = &'a (dyn Fn(&RetentionInput<'_>) -> BTreeSet<String> + Sync);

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
            if !snapshot.is_finished(id) {
                // The backup's writer may be about to write the metadata. That is safe: the writer then finds the
                // deletion marker, and deletes the metadata again.
                self.delete_remains(id, &data_keys).await?;
                continue;
            }
            let is_retained = expiring.iter().all(|it| it.backup != *id);
            let is_abandoned = begun_ms.saturating_add(ABANDONED_DELETION_MS) < self.now_ms;
            if is_retained && is_abandoned {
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
            if !snapshot.has_backup(id) {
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
        let mut remaining = due.as_slice();
        let mut batch_size: usize = 1;
        while !remaining.is_empty() {
            let (batch, rest) = remaining.split_at(batch_size.min(remaining.len()));
            self.sweep(snapshot, batch, &expired).await?;
            remaining = rest;
            batch_size = MAX_BATCH.min(2 * batch_size);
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
                self.has_spared_parent |= check.is_parent_of_running_backup(expiring);
                self.defer(id, why, marker).await?;
                continue;
            }
            if expiring.finished {
                self.repository.delete(&self.incarnation.backup(id)).await?;
                // The parent of this backup may follow in the batch.
                check.forget(id);
                self.deleted.objects += 1;
            }
            without_metadata.push(id);
        }
        let data_keys = self.repository.list(&self.incarnation.keys()).await?;
        for id in without_metadata {
            self.delete_remains(id, &data_keys).await?;
            self.delete_damage_marks(snapshot, id).await?;
            self.deleted.backups.push(id.clone());
        }
        Ok(())
    }

    /// Returns for each backup whether its marker is new, or was created by another run.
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

    /// Deletes the objects that record why a finished backup was unreliable, such as a failed verification.
    async fn delete_damage_marks(&self, snapshot: &RetentionSnapshot, id: &str) -> Result<(), Error> {
        let Some(backup) = snapshot.backups.iter().find(|backup| backup.id == id) else {
            return Ok(());
        };
        for mark in &backup.marks {
            self.repository.delete(&mark.key(self.incarnation, id)).await?;
        }
        Ok(())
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
