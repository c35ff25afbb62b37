//! The steps of a major upgrade that keep logical replication running between the initial copy and the end. Each is
//! called repeatedly. `old` and `new` are the two clusters' primaries.
//!
//! A `ReplicationLink` replicates one database. Its `maintain` returns a *gap* if the subscriber may have missed
//! changes, for example in a failover.
//!
//! | Step | Clients use | Replication | After a gap |
//! |---|---|---|---|
//! | `follow` | the old cluster | old to new | The initial copy is repeated, unless it was a file copy |
//! | `stay_paused` | the old cluster | disabled | Not checked |
//! | `run_switched` | the new cluster | new to old (*reverse*) | A rollback is impossible |

use super::UpgradeExecutor;
use crate::agents::connect;
use crate::cutover::cutover_database;
use crate::error::{Gap, UpgradeError};
use crate::plan::disk_space;
use crate::primary::Primary;
use crate::replication::continuity::lost_commits_since;
use crate::replication::health::Flow;
use crate::replication::{self, ReplicationLink, ReplicationStatus, slots};
use crate::service::set_new_cluster_admission;
use agent_core::cluster::{UpgradeCommand, UpgradeHealth, UpgradePhase, UpgradeRequest};
use pg_client::catalog::Database;

impl UpgradeExecutor<'_> {
    /// Monitors replication after the initial copy. Returns to copying if the new cluster has missed changes.
    pub(crate) async fn follow(&self) -> Result<(), UpgradeError> {
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        let databases = self.databases(&old).await?;
        // If the old cluster has failed over with data loss, drop the slots, which can survive that after a rollback.
        // Every database is then copied again.
        if lost_commits_since(&old, self.upgrade.phase_since) {
            for database in &databases {
                slots::drop_slot(&old.open(&database.name).await?, database).await?;
            }
        }
        if let Some(gap) = cutover_database::ensure_replication(&old, &new, &databases).await? {
            if self.upgrade.copies_files {
                return Err(UpgradeError::GapAfterFileCopy(gap));
            }
            return self.advance_to(UpgradePhase::Copying).await;
        }
        let replication = replication_status(&old, &new, &databases).await?;
        self.report_health(&old, &new, replication, Flow::Forward).await
    }

    /// Pauses before a disk fills up, or after a permanent error.
    pub(crate) async fn pause_automatically(&self) -> Result<(), UpgradeError> {
        let pause = UpgradeCommand::Request {
            action: UpgradeRequest::Pause,
        };
        Ok(self.upgrades.propose(None, pause).await?)
    }

    /// Keeps the subscriptions disabled while the upgrade is paused. The old cluster retains the WAL meanwhile.
    pub(crate) async fn stay_paused(&self) -> Result<(), UpgradeError> {
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        for database in &self.databases(&old).await? {
            replication::pause(&new.open(&database.name).await?).await?;
        }
        self.set_status(&self.describe_pause()).await;
        Ok(())
    }

    /// Names the cause of the pause. A lack of disk space takes precedence over a replication error.
    fn describe_pause(&self) -> String {
        if let Some(cause) = disk_space::find_low_volume(self.state, &(self.upgrades.reports)()) {
            return format!(
                "paused because {cause}; free disk space and run `pgctl upgrade resume`, or run `pgctl upgrade abort`"
            );
        }
        if let Some(error) = self
            .upgrade
            .health
            .as_ref()
            .and_then(|health| health.error.as_ref())
        {
            return format!(
                "paused while {error}; fix the cause and run `pgctl upgrade resume`, or run `pgctl upgrade abort`"
            );
        }
        "paused: the old cluster retains WAL until you run `pgctl upgrade resume`".to_owned()
    }

    /// Runs while the new cluster serves clients: keeps replicating back to the old cluster, so that a rollback stays
    /// possible, and handles the operator's `request` to roll back or finish.
    pub(crate) async fn run_switched(&self, request: Option<UpgradeRequest>) -> Result<(), UpgradeError> {
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        // Make sure that the new cluster accepts clients, and that replication runs from it to the old cluster.
        let channel = connect(self.upgrades, &new.agent).await?;
        set_new_cluster_admission(&channel, &new, self.upgrade.new_cluster_admission()).await?;
        self.release_poolers(self.upgrade);
        let databases = self.databases(&old).await?;
        cutover_database::reverse_replication(&new, &old, &databases).await?;
        // A gap does not matter for finishing.
        if request != Some(UpgradeRequest::Finish)
            && let Some(gap) = self.find_reverse_gap(&new, &old, &databases).await?
        {
            return self.report_reverse_gap(gap, request).await;
        }
        match request {
            Some(UpgradeRequest::Rollback) => self.roll_back().await,
            Some(UpgradeRequest::Finish) => self.begin_finish(&new).await,
            // With no request to roll back or finish, only report the health.
            _ => {
                let replication = replication_status(&new, &old, &databases).await?;
                self.report_health(&new, &old, replication, Flow::Reverse).await
            }
        }
    }

    /// Records that `gap` makes a rollback impossible. Drops the operator's `request` if there is one, and otherwise
    /// fails the step.
    async fn report_reverse_gap(
        &self,
        gap: Gap,
        request: Option<UpgradeRequest>,
    ) -> Result<(), UpgradeError> {
        let health = UpgradeHealth {
            lag_bytes: None,
            error: Some(gap.to_string()),
            can_roll_back: Some(false),
        };
        self.record_health(health).await;
        let error = UpgradeError::RollbackImpossible(gap);
        if request.is_none() {
            return Err(error);
        }
        self.drop_request(&error.to_string()).await;
        Ok(())
    }

    /// Maintains reverse replication. Returns what makes a rollback impossible: a link has a gap, or the new cluster
    /// has lost commits in a failover.
    async fn find_reverse_gap(
        &self,
        new: &Primary,
        old: &Primary,
        databases: &[Database],
    ) -> Result<Option<Gap>, UpgradeError> {
        let (from, to) = (new, old);
        for database in databases {
            let link = ReplicationLink { from, to, database };
            if let Some(gap) = link.maintain().await? {
                return Ok(Some(gap));
            }
            if lost_commits_since(new, self.upgrade.phase_since) {
                return Ok(Some(Gap::PublisherLostCommits(database.name.clone())));
            }
        }
        Ok(None)
    }
}

/// Returns `Lagging` if any subscription does not keep up.
async fn replication_status(
    from: &Primary,
    to: &Primary,
    databases: &[Database],
) -> Result<ReplicationStatus, UpgradeError> {
    let mut replication = ReplicationStatus::Current;
    // Handle four databases at a time, because each takes a connection on both primaries. The result for a
    // database is whether it keeps up.
    for batch in databases.chunks(4) {
        let check = |database| async move { ReplicationLink { from, to, database }.keeps_up().await };
        if futures::future::try_join_all(batch.iter().map(check))
            .await?
            .contains(&false)
        {
            replication = ReplicationStatus::Lagging;
        }
    }
    Ok(replication)
}
