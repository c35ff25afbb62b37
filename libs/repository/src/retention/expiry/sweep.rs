//! Marks expired backups, and deletes (sweeps) those that are due.
//!
//! A backup passes through two markers. A tombstone schedules its deletion after the grace period. A deletion marker
//! announces that the deletion has begun, so that no writer can add a pin (an exemption from retention) or an
//! incremental backup unnoticed.
//!
//! In the report, `going` lists the backups to delete, and `rescued` the marked ones that are retained after all.

use super::snapshot::RetentionSnapshot;
use super::{DeferredDeletion, DeletionSummary, ExpiringBackup, ExpiryReport, Tombstone};
use crate::backup::backup_metadata::backups;
use crate::error::Error;
use crate::format::envelope::Kind;
use crate::format::keys::is_key_of;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::retention::pins::{drill_proofs, pins};
use crate::retention::{RetentionInput, RetentionPolicy, decide};
use crate::store::CreateOutcome;
use futures::StreamExt;
use std::time::Duration;
use tokio::time::Instant;

/// The number of objects deleted concurrently.
const CONCURRENCY: usize = 8;
/// The maximum duration of the final check before a deletion. If it takes longer, the backup is left to the next run.
const CHECK_TIME_LIMIT: Duration = Duration::from_secs(60);
/// A deletion that began this long ago counts as abandoned.
const ABANDONED_DELETION_MS: i64 = 3_600_000;

/// Decides whether a backup may be deleted.
type MayDelete<'a> = &'a (dyn Fn(&RetentionInput<'_>) -> bool + Sync);

/// The state of one retention run while it marks and deletes objects.
pub(super) struct Sweeper<'a> {
    pub repository: &'a Repository,
    pub incarnation: &'a IncarnationKey,
    pub policy: &'a RetentionPolicy,
    pub now_ms: i64,
    pub deleted: DeletionSummary,
    pub deferred: Vec<DeferredDeletion>,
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
        for (id, begun_ms) in &snapshot.deletions_begun {
            if !snapshot.backups.iter().any(|entry| entry.id == *id) {
                // The backup's writer may be about to write the metadata. That is safe: the writer then finds the
                // deletion marker, and deletes the metadata again.
                self.delete_remains(id).await?;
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
        let (now_ms, policy) = (self.now_ms, self.policy);
        for expiring in expiring.iter().rev().filter(|expiring| expiring.due_ms <= now_ms) {
            let is_expired = |input: &RetentionInput<'_>| {
                let expired = decide(policy, input).expired;
                expired.iter().any(|it| it.backup == expiring.backup)
            };
            self.sweep(snapshot, expiring, &is_expired).await?;
        }
        Ok(())
    }

    /// Deletes one backup: creates the deletion marker, checks again that the backup is not needed, and then deletes
    /// the metadata before the content. Defers the deletion if the check objects or takes too long. `may_delete`
    /// decides about a finished backup, from the repository's current state.
    pub(super) async fn sweep(
        &mut self,
        snapshot: &RetentionSnapshot,
        expiring: &ExpiringBackup,
        may_delete: MayDelete<'_>,
    ) -> Result<(), Error> {
        let (id, marker_key) = (
            &expiring.backup,
            self.incarnation.deletion_marker(&expiring.backup),
        );
        let check_started = Instant::now();
        let tombstone = Tombstone {
            backup: id.clone(),
            marked_ms: self.now_ms,
            due_ms: expiring.due_ms,
        };
        let created = self
            .repository
            .create_json(marker_key.clone(), Kind::Mark, id, &tombstone)
            .await?;
        let keep_reason = self.reason_to_keep(snapshot, expiring, may_delete).await?;
        let elapsed = check_started.elapsed();
        let deferred = keep_reason.map(str::to_owned).or_else(|| {
            (elapsed > CHECK_TIME_LIMIT).then(|| {
                format!(
                    "checking whether the backup is still needed took {} s (limit: {} s): the storage is \
                     slow or holds very many pins and drill results; the next run will retry",
                    elapsed.as_secs(),
                    CHECK_TIME_LIMIT.as_secs()
                )
            })
        });
        if let Some(why) = deferred {
            self.deferred.push(DeferredDeletion {
                backup: id.clone(),
                why,
            });
            // Remove the deletion marker only if this run created it, because a concurrent run may rely on it.
            if created == CreateOutcome::New {
                self.repository.delete(&marker_key).await?;
            }
            return Ok(());
        }
        if expiring.finished {
            self.repository.delete(&self.incarnation.backup(id)).await?;
            self.deleted.objects += 1;
        }
        self.delete_remains(id).await?;
        let deleted = snapshot.backups.iter().filter(|backup| backup.id == *id);
        for mark in deleted.flat_map(|backup| &backup.marks) {
            self.repository.delete(&mark.key(self.incarnation, id)).await?;
        }
        self.deleted.backups.push(id.clone());
        Ok(())
    }

    /// Returns the reason to keep a backup after all, if any. Calls `may_delete` with the current pins, drill
    /// results and backups, which may include new incremental backups based on it.
    async fn reason_to_keep(
        &self,
        snapshot: &RetentionSnapshot,
        expiring: &ExpiringBackup,
        may_delete: MayDelete<'_>,
    ) -> Result<Option<&'static str>, Error> {
        let current = backups(self.repository, self.incarnation).await?;
        if !expiring.finished {
            let finished = current.iter().any(|entry| entry.id == expiring.backup);
            return Ok(finished.then_some("the backup has since finished"));
        }
        if current
            .iter()
            .any(|entry| entry.parent.as_deref() == Some(expiring.backup.as_str()))
        {
            return Ok(Some("an incremental backup depends on the backup"));
        }
        // `proofs` are the successful restore drills, which can make the policy retain the tested backup.
        let (pins, proofs) = (
            pins(self.repository, self.incarnation).await?,
            drill_proofs(self.repository, self.incarnation).await?,
        );
        let expired = may_delete(&RetentionInput {
            backups: &current,
            pins: &pins,
            proofs: &proofs,
            ..snapshot.input(self.now_ms)
        });
        // If a concurrent run has deleted the metadata, the remaining objects must still be deleted.
        let gone = !current.iter().any(|entry| entry.id == expiring.backup);
        Ok((!expired && !gone).then_some("the backup is now pinned or retained by the policy"))
    }

    /// Deletes the remains of a backup whose metadata is gone: its content, data keys and expired pins, and finally its
    /// markers.
    pub(super) async fn delete_remains(&mut self, id: &str) -> Result<(), Error> {
        let mut keys = Vec::new();
        for listed in self.repository.list(&self.incarnation.backup_dir(id)).await? {
            // If metadata has appeared meanwhile, its writer deletes it again.
            if listed.key != self.incarnation.backup(id) {
                self.deleted.stored_bytes += listed.bytes;
                keys.push(listed.key);
            }
        }
        for listed in self.repository.list(&self.incarnation.keys()).await? {
            // A client can choose the ID "wal", whose data keys are named like those of the WAL.
            if id != "wal" && is_key_of(&listed.key, id) {
                keys.push(listed.key);
            }
        }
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
