//! Checks once more that backups are not needed, after their deletion markers have announced their deletion.
//!
//! Writers of pins (exemptions from retention) and of incremental backups write first, and then check for the marker.
//! So either the writer sees the marker, or this check sees the writer. `snapshot` is the state on which the deletion
//! was decided.
//!
//! A backup is *finished* once it has metadata, which is written last and deleted first. An *attempt* is one run of a
//! backup's writer. It creates a marker object, because it may reuse the blocks of its parent backup and those of
//! earlier attempts at the same backup. Such blocks must not be deleted.

use super::{Deletable, Sweeper};
use crate::backup::attempts::attempts;
use crate::backup::backup_metadata::{MetadataCheck, backups_to_delete_from};
use crate::error::Error;
use crate::retention::RetentionInput;
use crate::retention::expiry::ExpiringBackup;
use crate::retention::expiry::snapshot::{RetentionSnapshot, damaged_metadata};
use crate::retention::pins::{drill_proofs, pins};
use std::collections::{BTreeMap, BTreeSet};

/// The state of the repository after the deletions of a batch were announced.
pub(super) struct FinalCheck {
    /// Maps each finished backup to its parent.
    finished: BTreeMap<String, Option<String>>,
    /// The finished backups that may still be deleted.
    deletable: BTreeSet<String>,
    /// Maps the backups whose blocks a running backup reuses to the ID of that backup.
    reused: BTreeMap<String, String>,
}

impl FinalCheck {
    /// Returns why a backup must be kept after all, if it must.
    pub(super) fn reason_to_keep(&self, expiring: &ExpiringBackup) -> Option<String> {
        let id = &expiring.backup;
        let (had_metadata, has_metadata) = (expiring.finished, self.finished.contains_key(id));
        if had_metadata && self.is_parent(id) {
            return Some("an incremental backup depends on the backup".to_owned());
        }
        match (had_metadata, has_metadata) {
            // A concurrent run has deleted the metadata, and the remaining objects must still be deleted.
            (true, false) => None,
            (true, true) if !self.deletable.contains(id) => {
                Some("the backup is now pinned or retained by the policy".to_owned())
            }
            (false, true) => Some("the backup has since finished".to_owned()),
            (true, true) | (false, false) => self.reason_to_keep_blocks(id),
        }
    }

    /// Returns whether the backup is the parent of one that may still be running.
    pub(super) fn is_parent_of_running_backup(&self, expiring: &ExpiringBackup) -> bool {
        expiring.finished && self.reused.contains_key(&expiring.backup)
    }

    /// Records that a backup's metadata was deleted, so that it no longer protects its parent.
    pub(super) fn forget(&mut self, id: &str) {
        self.finished.remove(id);
    }

    fn is_parent(&self, id: &str) -> bool {
        self.finished.values().flatten().any(|parent| parent == id)
    }

    fn reason_to_keep_blocks(&self, id: &str) -> Option<String> {
        let running = self.reused.get(id)?;
        Some(format!(
            "unfinished backup \"{running}\" uses its blocks, and may still be running"
        ))
    }
}

impl Sweeper<'_> {
    /// Reads what may have changed since `snapshot`: the running and finished backups, the pins and the drill results.
    pub(super) async fn final_check(
        &self,
        snapshot: &RetentionSnapshot,
        deletable: Deletable<'_>,
    ) -> Result<FinalCheck, Error> {
        let (repository, incarnation) = (self.repository, self.incarnation);
        // The attempts come first, because a writer withdraws its marker after it has written the metadata.
        let reused = self.reused_backups(snapshot).await?;
        let (current, damaged) =
            backups_to_delete_from(repository, incarnation, MetadataCheck::MayUseCache).await?;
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

    /// Returns the backups that were not finished in `snapshot` or have appeared since, except those that this run has
    /// deleted.
    async fn unfinished_ids(&self, snapshot: &RetentionSnapshot) -> Result<BTreeSet<String>, Error> {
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
        Ok(ids)
    }

    /// Maps each backup whose blocks a running backup may reuse to the ID of that running backup.
    async fn reused_backups(&self, snapshot: &RetentionSnapshot) -> Result<BTreeMap<String, String>, Error> {
        let ids = self.unfinished_ids(snapshot).await?;
        let mut reused = BTreeMap::new();
        for id in ids {
            let last_write_ms = snapshot.unfinished.get(&id).map(|it| it.newest_ms);
            let was_running = snapshot.may_be_running(&id, self.now_ms);
            for attempt in attempts(self.repository, self.incarnation, &id).await? {
                let began_after_snapshot = last_write_ms.is_none_or(|ms| attempt.begun_ms > ms);
                if began_after_snapshot {
                    // The new attempt may resume a backup that seemed abandoned, and so reuse that backup's own blocks.
                    reused.insert(id.clone(), id.clone());
                }
                let may_be_running = began_after_snapshot || was_running;
                if may_be_running && let Some(parent) = attempt.parent {
                    reused.insert(parent, id.clone());
                }
            }
        }
        Ok(reused)
    }
}
