//! Ends a major upgrade: `finish` keeps the new cluster, and `abort` keeps the old one. Both remove the upgrade's
//! objects from the databases, and can be repeated. `old` and `new` are the two clusters' primaries.

use super::UpgradeExecutor;
use crate::cutover::extension_updates::{self, UpdateMode};
use crate::endpoint::Endpoint;
use crate::error::UpgradeError;
use crate::finish::cleanup;
use crate::primary::Primary;
use agent_core::cluster::{UpgradeCommand, UpgradePhase};

impl UpgradeExecutor<'_> {
    /// Backs up the new cluster, and advances to `Finishing`.
    pub(super) async fn begin_finish(&self, new: &Primary) -> Result<(), UpgradeError> {
        if !self.back_up_before_finish().await {
            // The request was dropped with a reason, or replaced by another one.
            return Ok(());
        }
        // Hand this cluster's newest state to the new cluster first.
        self.confirm_inheritance(&new.agent).await?;
        self.advance_to(UpgradePhase::Finishing).await
    }

    /// Removes the upgrade's objects from both clusters and its role from the old one, and ends the upgrade. After a
    /// file copy, it also updates the new cluster's extensions.
    pub(crate) async fn finish(&self) -> Result<(), UpgradeError> {
        let session = self.local_session().await?;
        let mut remarks = Vec::new();
        if cleanup::role_exists(session.as_ref()).await? {
            let (old, new) = (self.old_primary()?, self.new_primary().await?);
            let databases = self.databases(&old).await?;
            cleanup::drop_objects(&old, &databases).await?;
            if self.upgrade.copies_files {
                let failures = extension_updates::update(Endpoint::Primary(&new), UpdateMode::Commit).await?;
                remarks.extend(failures.iter().map(ToString::to_string));
            }
            cleanup::drop_objects(&new, &databases).await?;
            cleanup::drop_role(session.as_ref()).await?;
        }
        self.mark_finished(remarks).await
    }

    /// Hands the old version's backups over to the new cluster's retention, and ends the upgrade.
    pub(crate) async fn mark_finished(&self, mut remarks: Vec<String>) -> Result<(), UpgradeError> {
        if let Err(why) = self.record_succession().await {
            remarks.push(format!(
                "scheduled retention will not expire the old version's backups: {why}"
            ));
        }
        self.advance_to(UpgradePhase::Finished).await?;
        if !remarks.is_empty() {
            self.set_status(&remarks.join("; ")).await;
        }
        Ok(())
    }

    /// Removes the upgrade's objects and role from the old cluster, and records that. The role is dropped last, so its
    /// absence means that the cleanup is already done.
    pub(crate) async fn abort(&self) -> Result<(), UpgradeError> {
        if self.upgrade.copies_files {
            self.server.pg_upgrade().drop_copy_slot().await?;
        }
        let session = self.local_session().await?;
        if cleanup::role_exists(session.as_ref()).await? {
            let old = self.old_primary()?;
            let databases = self.databases(&old).await?;
            cleanup::drop_objects(&old, &databases).await?;
            cleanup::drop_role(session.as_ref()).await?;
        }
        let command = UpgradeCommand::CleanedUp {
            id: self.upgrade.id.clone(),
            epoch: self.epoch,
        };
        Ok(self.upgrades.propose(None, command).await?)
    }
}
