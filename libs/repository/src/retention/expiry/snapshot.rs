//! Reads the repository state that retention decisions are based on, for one incarnation (one cluster name and system
//! identifier).
//!
//! A backup is *finished* once it has metadata, which is written last. A *restore window* is a time range to which
//! point-in-time recovery is possible.

use super::{ABANDONED_BACKUP_MS, Tombstone};
use crate::backup::backup_metadata::{BackupMetadata, MetadataCheck, backups_to_delete_from};
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::window_times::WindowTimes;
use crate::retention::pins::{DrillProof, Pin, drill_proofs, pins};
use crate::retention::selection::ExpiredWal;
use crate::retention::{RestoreWindow, RetentionDecision, RetentionInput, RetentionPolicy, decide, windows};
use crate::wal::inventory::{Inventory, inventory};
use crate::wal::listing::UnlistedDirectories;
use std::collections::{BTreeMap, BTreeSet};

/// An unfinished backup that was written to this recently may be running, although no agent has reported it.
const RUNNING_MS: u64 = 3_600_000;

/// The backups, WAL, pins and markers of an incarnation at one time.
pub(super) struct RetentionSnapshot {
    /// The backups of the incarnation that replaced this one. See [`RetentionInput::successors`].
    pub successors: Vec<BackupMetadata>,
    pub backups: Vec<BackupMetadata>,
    /// The archived WAL, without the directories in which every segment is needed.
    pub inventory: Inventory,
    /// The WAL directories that `inventory` omits.
    pub unlisted: UnlistedDirectories,
    /// The pins, which exempt backups from retention.
    pub pins: Vec<Pin>,
    /// The successful restore drills.
    pub drill_proofs: Vec<DrillProof>,
    /// The IDs of backups that are in progress.
    pub running_backups: Vec<String>,
    /// The markers that schedule backups for deletion after the grace period, by backup ID.
    pub tombstones: BTreeMap<String, Tombstone>,
    /// Maps each backup whose deletion has begun to the start time, by the store's clock.
    pub deletions_begun: BTreeMap<String, i64>,
    /// The backups that have objects but no metadata, by ID.
    pub unfinished: BTreeMap<String, UnfinishedBackup>,
    /// Those of them whose metadata exists, but is damaged.
    pub damaged: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct UnfinishedBackup {
    pub stored_bytes: u64,
    /// When its newest object was written, in Unix milliseconds.
    pub newest_ms: i64,
    /// When its oldest object was written.
    pub oldest_ms: Option<i64>,
}

impl RetentionSnapshot {
    /// Reads the repository, and applies `policy`.
    pub(super) async fn evaluate(
        repository: &Repository,
        incarnation: &IncarnationKey,
        running_backups: &[String],
        policy: &RetentionPolicy,
        now_ms: i64,
    ) -> Result<(RetentionSnapshot, RetentionDecision), Error> {
        let mut snapshot = RetentionSnapshot::load(repository, incarnation, running_backups).await?;
        // The policy might keep such a backup with its parents and its WAL, if it were repaired.
        if let Some(id) = snapshot.damaged.first() {
            return Err(damaged_metadata(repository, incarnation, id));
        }
        // Listing all WAL is slow. A first decision shows which WAL is needed, so only the directories with other WAL
        // are listed before the final decision.
        let needed = snapshot.apply_policy(policy, now_ms).needed;
        snapshot
            .unlisted
            .list_outside(repository, incarnation, &needed, &mut snapshot.inventory)
            .await?;
        let decision = snapshot.apply_policy(policy, now_ms);
        Ok((snapshot, decision))
    }

    pub(super) async fn load(
        repository: &Repository,
        incarnation: &IncarnationKey,
        running_backups: &[String],
    ) -> Result<RetentionSnapshot, Error> {
        let ids = repository.store.list_dirs(&incarnation.backups()).await?;
        let (backups, damaged) =
            backups_to_delete_from(repository, incarnation, MetadataCheck::AskStore).await?;
        let unfinished = read_unfinished(repository, incarnation, &ids, &backups).await?;
        let tombstones: Vec<(String, Tombstone)> = repository.read_all(&incarnation.tombstones()).await?;
        let deletions_begun = read_deletions_begun(repository, incarnation).await?;
        let (inventory, unlisted) =
            UnlistedDirectories::partial_inventory(repository, incarnation, &backups).await?;
        let successors =
            crate::retention::succession::successor_backups(repository, incarnation, &inventory).await?;
        Ok(RetentionSnapshot {
            inventory,
            unlisted,
            pins: pins(repository, incarnation).await?,
            drill_proofs: drill_proofs(repository, incarnation).await?,
            running_backups: running_backups.to_vec(),
            successors,
            tombstones: tombstones
                .into_iter()
                .map(|(_, tombstone)| (tombstone.backup.clone(), tombstone))
                .collect(),
            deletions_begun,
            unfinished,
            damaged,
            backups,
        })
    }

    pub(super) fn is_finished(&self, id: &str) -> bool {
        self.backups.iter().any(|entry| entry.id == id)
    }

    /// Returns whether backup `id` exists, finished or not.
    pub(super) fn has_backup(&self, id: &str) -> bool {
        self.unfinished.contains_key(id) || self.is_finished(id)
    }

    /// Returns whether an agent reports backup `id` as running, or it is unfinished and was written to recently.
    pub(super) fn may_be_running(&self, id: &str, now_ms: i64) -> bool {
        let is_reported = self.running_backups.iter().any(|running| running == id);
        let unfinished = self.unfinished.get(id);
        is_reported || unfinished.is_some_and(|backup| backup.newest_ms.abs_diff(now_ms) < RUNNING_MS)
    }

    fn apply_policy(&self, policy: &RetentionPolicy, now_ms: i64) -> RetentionDecision {
        decide(policy, &self.input(now_ms))
    }

    pub(super) fn input(&self, now_ms: i64) -> RetentionInput<'_> {
        RetentionInput {
            backups: &self.backups,
            successors: &self.successors,
            inventory: &self.inventory,
            pins: &self.pins,
            proofs: &self.drill_proofs,
            running_backups: &self.running_backups,
            now_ms,
        }
    }

    /// Returns the restore windows before and after the decision is executed. Gaps can be anywhere, so this lists all
    /// WAL.
    pub(super) async fn windows(
        &self,
        repository: &Repository,
        incarnation: &IncarnationKey,
        decision: &RetentionDecision,
    ) -> Result<(Vec<RestoreWindow>, Vec<RestoreWindow>), Error> {
        let mut inventory = inventory(repository, incarnation).await?;
        let before = timed_windows(repository, incarnation, &self.backups, &inventory).await;
        for range in &decision.wal {
            for number in range.span.first..=range.span.last {
                inventory.remove_segment(range.span.timeline, number);
            }
        }
        let expired_ids: BTreeSet<&str> = decision.expired.iter().map(|it| it.backup.as_str()).collect();
        let kept = self
            .backups
            .iter()
            .filter(|entry| !expired_ids.contains(entry.id.as_str()));
        let kept: Vec<BackupMetadata> = kept.cloned().collect();
        let after = timed_windows(repository, incarnation, &kept, &inventory).await;
        Ok((before, after))
    }

    /// Returns a running backup that may need WAL which `decision` expires. That can happen if the backup was
    /// *overtaken*: another one has finished since it began, so that the policy no longer keeps the older WAL. Only the
    /// running backup's metadata will show which WAL it needs.
    pub(super) fn overtaken_backup(&self, decision: &RetentionDecision, now_ms: i64) -> Option<&String> {
        let newest_expired_ms = self.newest_archive_time_ms(&decision.wal)?;
        for (id, backup) in &self.unfinished {
            let first_write_ms = backup.oldest_ms.unwrap_or(0);
            let is_overtaken = self.backups.iter().any(|it| it.ended_ms > first_write_ms);
            // The first object follows the start of a backup with some delay.
            let earliest_start_ms = first_write_ms.saturating_sub_unsigned(RUNNING_MS);
            let may_need_expired_wal = newest_expired_ms >= earliest_start_ms;
            if self.may_be_running(id, now_ms) && is_overtaken && may_need_expired_wal {
                return Some(id);
            }
        }
        None
    }

    /// Returns the latest time at which the last segment of one of `ranges` was archived.
    fn newest_archive_time_ms(&self, ranges: &[ExpiredWal]) -> Option<i64> {
        let last_segments = ranges.iter().map(|wal| (wal.span.timeline, wal.span.last));
        last_segments
            .filter_map(|segment| self.inventory.written_ms.get(&segment).copied())
            .max()
    }

    /// Returns the abandoned backups, with the stored size of their leftovers. These are the unfinished backups that
    /// are not running and have written nothing for `ABANDONED_BACKUP_MS`.
    pub(super) fn abandoned(&self, now_ms: i64) -> impl Iterator<Item = (&String, u64)> {
        let since = now_ms.saturating_sub(ABANDONED_BACKUP_MS);
        let abandoned = self
            .unfinished
            .iter()
            .filter(move |(id, backup)| backup.newest_ms < since && !self.running_backups.contains(id));
        abandoned.map(|(id, backup)| (id, backup.stored_bytes))
    }

    /// Returns the IDs of the backups that have a tombstone and still exist, but are no longer expired or abandoned.
    pub(super) fn rescued(&self, decision: &RetentionDecision, now_ms: i64) -> Vec<String> {
        let abandoned_ids: BTreeSet<&String> = self.abandoned(now_ms).map(|(id, _)| id).collect();
        let is_expiring = |id: &String| {
            abandoned_ids.contains(id) || decision.expired.iter().any(|expired| expired.backup == *id)
        };
        let rescued = self
            .tombstones
            .keys()
            .filter(|id| self.has_backup(id) && !is_expiring(id));
        rescued.cloned().collect()
    }
}

/// Lists the objects of the backups that have a directory in `ids`, but are not among the finished `backups`.
async fn read_unfinished(
    repository: &Repository,
    incarnation: &IncarnationKey,
    ids: &[String],
    backups: &[BackupMetadata],
) -> Result<BTreeMap<String, UnfinishedBackup>, Error> {
    let mut unfinished: BTreeMap<String, UnfinishedBackup> = BTreeMap::new();
    let finished = BTreeSet::from_iter(backups.iter().map(|it| &it.id));
    for id in ids {
        if finished.contains(id) {
            continue;
        }
        for listed in repository.list(&incarnation.backup_dir(id)).await? {
            let backup = unfinished.entry(id.clone()).or_default();
            let written_ms = listed.modified_ms;
            backup.stored_bytes += listed.bytes;
            backup.newest_ms = backup.newest_ms.max(written_ms);
            backup.oldest_ms = Some(backup.oldest_ms.unwrap_or(written_ms).min(written_ms));
        }
    }
    Ok(unfinished)
}

/// Returns the content of [`RetentionSnapshot::deletions_begun`].
async fn read_deletions_begun(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<BTreeMap<String, i64>, Error> {
    let mut deletions_begun = BTreeMap::new();
    for listed in repository.list(&incarnation.deletion_markers()).await? {
        let id = listed.key.rsplit('/').next().unwrap_or_default();
        deletions_begun.insert(id.to_owned(), listed.modified_ms);
    }
    Ok(deletions_begun)
}

/// Returns the restore windows of `backups`, narrowed to the commit times in the archived WAL.
async fn timed_windows(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &[BackupMetadata],
    inventory: &Inventory,
) -> Vec<RestoreWindow> {
    let mut found = windows(backups, inventory);
    for window in &mut found {
        Box::pin(WindowTimes::default().read(repository, incarnation, inventory, window)).await;
    }
    found
}

pub(super) fn damaged_metadata(repository: &Repository, incarnation: &IncarnationKey, id: &str) -> Error {
    let why = format!("nothing expires until it is repaired, or deleted with \"pgctl backup delete {id}\"");
    repository.damaged(&incarnation.backup(id), why)
}
