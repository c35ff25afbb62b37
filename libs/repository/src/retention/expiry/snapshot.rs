//! Reads the repository state that retention decisions are based on, for one incarnation (one cluster name and system
//! identifier).

use super::sweep::RUNNING_MS;
use super::{ABANDONED_BACKUP_MS, Tombstone};
use crate::backup::backup_metadata::{BackupMetadata, backups_to_delete_from};
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::planner::WindowTimes;
use crate::retention::pins::{DrillProof, Pin, drill_proofs, pins};
use crate::retention::selection::ExpiredWal;
use crate::retention::{RestoreWindow, RetentionDecision, RetentionInput, RetentionPolicy, decide, windows};
use crate::wal::inventory::{Inventory, inventory};
use crate::wal::listing::UnlistedDirectories;
use std::collections::{BTreeMap, BTreeSet};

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
        let (backups, damaged) = backups_to_delete_from(repository, incarnation, true).await?;
        // A backup directory without metadata belongs to an unfinished backup.
        let mut unfinished: BTreeMap<String, UnfinishedBackup> = BTreeMap::new();
        let finished = BTreeSet::from_iter(backups.iter().map(|it| &it.id));
        for id in ids.iter().filter(|id| !finished.contains(id)) {
            for listed in repository
                .list(&format!("{}/{id}", incarnation.backups()))
                .await?
            {
                let backup = unfinished.entry(id.clone()).or_default();
                backup.stored_bytes += listed.bytes;
                backup.newest_ms = backup.newest_ms.max(listed.modified_ms);
                backup.oldest_ms = backup.oldest_ms.into_iter().chain([listed.modified_ms]).min();
            }
        }
        let tombstones: Vec<(String, Tombstone)> = repository.read_all(&incarnation.tombstones()).await?;
        let mut deletions_begun = BTreeMap::new();
        for listed in repository.list(&incarnation.deletion_markers()).await? {
            let id = listed.key.rsplit('/').next().unwrap_or_default();
            deletions_begun.insert(id.to_owned(), listed.modified_ms);
        }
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
        let mut before = windows(&self.backups, &inventory);
        for window in &mut before {
            Box::pin(WindowTimes::default().read(repository, incarnation, &inventory, window)).await;
        }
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
        let mut after = windows(&kept, &inventory);
        for window in &mut after {
            Box::pin(WindowTimes::default().read(repository, incarnation, &inventory, window)).await;
        }
        Ok((before, after))
    }

    /// Returns a running backup that another one has overtaken, and that may need WAL which `decision` expires. Only its
    /// end will show that.
    pub(super) fn overtaken_backup(&self, decision: &RetentionDecision, now_ms: i64) -> Option<&String> {
        let last_of = |wal: &ExpiredWal| self.inventory.written_ms.get(&(wal.span.timeline, wal.span.last));
        let newest_expired_ms = *decision.wal.iter().filter_map(last_of).max()?;
        let is_overtaken = |(id, backup): &(&String, &UnfinishedBackup)| {
            // The first object follows the start of a backup with some delay.
            let begun_ms = backup.oldest_ms.unwrap_or(0);
            (self.running_backups.contains(id) || backup.newest_ms.abs_diff(now_ms) < RUNNING_MS)
                && self.backups.iter().any(|it| it.ended_ms > begun_ms)
                && newest_expired_ms >= begun_ms.saturating_sub_unsigned(RUNNING_MS)
        };
        self.unfinished.iter().find(is_overtaken).map(|(id, _)| id)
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
        let exists = |id: &String| {
            self.unfinished.contains_key(id) || self.backups.iter().any(|entry| entry.id == *id)
        };
        let rescued = self.tombstones.keys().filter(|id| exists(id) && !is_expiring(id));
        rescued.cloned().collect()
    }
}

pub(super) fn damaged_metadata(repository: &Repository, incarnation: &IncarnationKey, id: &str) -> Error {
    let why = format!("nothing expires until it is repaired, or deleted with \"pgctl backup delete {id}\"");
    repository.damaged(&incarnation.backup(id), why)
}
