//! The first two phases of a major upgrade by logical replication. `old` and `new` are the two clusters' primaries.
//!
//! `build` waits for the new cluster, and `copy` fills it. Each is called repeatedly until it advances the phase. There
//! are two ways to copy:
//!
//! | `upgrade.copies_files` | `build` | `copy` |
//! |---|---|---|
//! | false | Waits for the empty cluster | Loads each schema, and subscribes with a copy of all rows |
//! | true | Also converts a base backup with `pg_upgrade` | Subscribes to the changes since that backup |
//!
//! A `ReplicationLink` replicates one database. Its *anchor* is the slot that retains every change that the subscriber
//! could still lose. `maintain` advances that slot, and returns a *gap* if the subscriber may have missed changes.

use super::UpgradeExecutor;
use crate::agents::fetch_new_cluster;
use crate::cutover::not_valid_constraints;
use crate::endpoint::Endpoint;
use crate::error::UpgradeError;
use crate::find_bin_dir;
use crate::primary::Primary;
use crate::query::query_without_timeout;
use crate::replication::health::Flow;
use crate::replication::schema::SchemaCopy;
use crate::replication::{self, CopyProgress, ReplicationLink, ReplicationStatus, SubscriptionStart};
use agent_core::cluster::{ProcedureKind, RowFinding, UpgradePhase, UpgradeUpdate, WorkUnit};
use agent_postgres::upgrade_role_sql;
use pg_client::catalog::Database;

impl UpgradeExecutor<'_> {
    /// Creates the upgrade's database role, and advances to copying once the new cluster's primary accepts a
    /// connection.
    pub(crate) async fn build(&self) -> Result<(), UpgradeError> {
        let session = self.local_session().await?;
        let sql = upgrade_role_sql(self.upgrade.password.expose());
        session.rows(&sql).await?;
        if self.upgrade.copies_files {
            self.provide_file_copy().await?;
        }
        let new = self.new_primary().await?;
        new.open("postgres").await?;
        self.advance_to(UpgradePhase::Copying).await
    }

    /// Copies each database's schema, subscribes the new cluster to its rows, and checks the progress.
    pub(crate) async fn copy(&self) -> Result<(), UpgradeError> {
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        let system_id = fetch_new_cluster(self.upgrades, self.state, self.upgrade)
            .await?
            .system_id;
        let bin_dir = find_bin_dir(self.upgrade.bin_dir.as_deref(), self.upgrade.to).await?;
        let programs = SchemaCopy {
            server: self.server,
            bin_dir: &bin_dir,
            is_rehearsal: false,
        };
        let databases = self.databases(&old).await?;
        if self.upgrade.copies_files {
            return self.continue_file_copy(&old, &new, &databases).await;
        }
        self.reporting_blockers(
            &old,
            self.subscribe_to_rows(&programs, &old, &new, &databases, &system_id),
        )
        .await?;
        self.check_copy_progress(&old, &new, &databases).await
    }

    /// Subscribes the new cluster, which already has the files. The copy is complete only once the old cluster's
    /// standbys have the replication slots too, because a failover would otherwise lose them.
    async fn continue_file_copy(
        &self,
        old: &Primary,
        new: &Primary,
        databases: &[Database],
    ) -> Result<(), UpgradeError> {
        self.subscribe_after_file_copy(old, new, databases).await?;
        if !self.awaits_anchor_copies(old).await? {
            return self.check_copy_progress(old, new, databases).await;
        }
        // PostgreSQL's own synchronization keeps a copy only after the original has advanced.
        let (from, to) = (old, new);
        for database in databases {
            ReplicationLink { from, to, database }.maintain().await?;
        }
        self.set_status("waiting for the standbys to copy the replication slots")
            .await;
        Ok(())
    }

    /// Copies each schema, publishes the tables on both clusters, and subscribes. Starts over if a link has a gap.
    async fn subscribe_to_rows(
        &self,
        programs: &SchemaCopy<'_>,
        old: &Primary,
        new: &Primary,
        databases: &[Database],
        system_id: &str,
    ) -> Result<(), UpgradeError> {
        for database in databases {
            let session = old.open(&database.name).await?;
            self.freeze_schema(&session, system_id).await?;
            programs
                .copy_schema(Endpoint::Primary(old), Endpoint::Primary(new), database)
                .await?;
            replication::publish(&session).await?;
            replication::publish(&new.open(&database.name).await?).await?;
            let link = ReplicationLink {
                from: old,
                to: new,
                database,
            };
            self.copy_rows(&link).await?;
            if let Some(gap) = link.maintain().await? {
                tracing::warn!("copying the database again: {gap}");
                link.unsubscribe().await?;
                self.copy_rows(&link).await?;
            }
        }
        Ok(())
    }

    /// Subscribes, if necessary. A new subscription copies all rows, which voids the database's recorded differences.
    async fn copy_rows(&self, link: &ReplicationLink<'_>) -> Result<(), UpgradeError> {
        let database = &link.database.name;
        if self.upgrade.differing_rows.contains_key(database)
            && !replication::is_subscribed(&link.to.open(database).await?).await?
        {
            let update = UpgradeUpdate::Rows {
                sequence: self.state.clients.sequence,
                database: database.clone(),
                finding: RowFinding::CopyRestarted,
            };
            self.update(update).await?;
        }
        link.subscribe(SubscriptionStart::CopyRows).await
    }

    /// Reports the progress of the initial copy, or completes it once every table is copied.
    async fn check_copy_progress(
        &self,
        old: &Primary,
        new: &Primary,
        databases: &[Database],
    ) -> Result<(), UpgradeError> {
        let progress = total_progress(old, new, databases).await?;
        let CopyProgress { tables, ready, .. } = progress;
        self.upgrades
            .meters
            .update(ProcedureKind::Upgrade, WorkUnit::Tables, ready, Some(tables));
        if ready < tables {
            return self.report_incomplete_copy(old, new, progress).await;
        }
        self.complete_copy(old, new, databases).await
    }

    /// Reports the health of replication, the number of copied tables, and any transaction that delays the copy.
    async fn report_incomplete_copy(
        &self,
        old: &Primary,
        new: &Primary,
        progress: CopyProgress,
    ) -> Result<(), UpgradeError> {
        let CopyProgress {
            tables,
            ready,
            errors,
        } = progress;
        let replication = if errors > 0 {
            ReplicationStatus::CopyHadErrors
        } else {
            ReplicationStatus::Current
        };
        self.report_health(old, new, replication, Flow::Forward).await?;
        let mut status = format!("{ready} of {tables} tables are copied");
        if let Some(blocker) = replication::transactions::find_blocker(old).await? {
            status = format!("{status}; {blocker}");
        }
        self.set_status(&status).await;
        Ok(())
    }

    /// Once every table is copied: restores the `NOT VALID` constraints, gathers statistics, and advances to
    /// `Following`.
    async fn complete_copy(
        &self,
        old: &Primary,
        new: &Primary,
        databases: &[Database],
    ) -> Result<(), UpgradeError> {
        for database in databases {
            // First give the subscription its anchor slot (see `replication::continuity`). `follow` handles any gap.
            let (from, to) = (old, new);
            ReplicationLink { from, to, database }.maintain().await?;
            let session = new.open(&database.name).await?;
            not_valid_constraints::restore(&old.open(&database.name).await?, &session).await?;
            query_without_timeout(&session, "ANALYZE").await?;
        }
        self.advance_to(UpgradePhase::Following).await
    }
}

/// Adds up the progress of all databases.
async fn total_progress(
    from: &Primary,
    to: &Primary,
    databases: &[Database],
) -> Result<CopyProgress, UpgradeError> {
    let mut total = CopyProgress {
        tables: 0,
        ready: 0,
        errors: 0,
    };
    for database in databases {
        let link = ReplicationLink { from, to, database };
        let copied = link.copy_progress().await?;
        total.tables += copied.tables;
        total.ready += copied.ready;
        total.errors += copied.errors;
    }
    Ok(total)
}
