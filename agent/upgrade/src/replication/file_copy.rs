//! The initial copy of a major upgrade with `--copy-files`, for a database whose rows would take too long to copy.
//!
//! The files are copied, recovered to the exact LSN at which logical replication starts, and converted by `pg_upgrade`.
//! The primary keeps serving clients meanwhile. A `Successor` describes the new version's binaries and directories.

use crate::agents::fetch_new_cluster;
use crate::error::UpgradeError;
use crate::executor::UpgradeExecutor;
use crate::primary::Primary;
use crate::replication::continuity::lost_commits_since;
use crate::replication::schema;
use crate::replication::{self, ReplicationLink, SubscriptionStart, slots};
use agent_core::cluster::UpgradeRequest;
use agent_postgres::{ConversionProgress, PgError, Successor};
use pg_client::catalog::Database;
use pg_formats::Lsn;

impl UpgradeExecutor<'_> {
    /// Ensures that the new cluster's agent on this node has the converted data directory.
    pub(crate) async fn provide_file_copy(&self) -> Result<(), UpgradeError> {
        let successor = self.successor().await?;
        loop {
            match successor.progress() {
                ConversionProgress::Installed => return Ok(()),
                ConversionProgress::Converted => {
                    self.server.pg_upgrade().install_successor(&successor)?;
                }
                ConversionProgress::NotStarted | ConversionProgress::Initialized => {
                    let new = fetch_new_cluster(self.upgrades, self.state, self.upgrade).await?;
                    if !new.system_id.is_empty() {
                        // An earlier primary has already provided a copy.
                        return Err(UpgradeError::FileCopySlotLost);
                    }
                    tokio::select! {
                        done = self.copy_and_convert(&successor) => done?,
                        () = self.wait_for_abort() => return Err(UpgradeError::Aborted),
                    }
                }
            }
        }
    }

    async fn copy_and_convert(&self, successor: &Successor) -> Result<(), UpgradeError> {
        // Check the replica identities now, although they are checked again after the copy, so that a retry does not
        // repeat the copy in vain.
        let old = self.old_primary()?;
        for database in &self.databases(&old).await? {
            schema::require_replica_identities(&old.open(&database.name).await?, self.upgrade.to).await?;
        }
        self.server.pg_upgrade().begin_successor(successor).await?;
        let checked = self.server.pg_upgrade().check_successor(successor).await;
        checked.map_err(UpgradeError::Preparation)?;
        self.set_status("copying the data files").await;
        self.server.pg_upgrade().take_upgrade_copy(successor).await?;
        let databases = self.databases(&old).await?;
        let end = loop {
            match self
                .reporting_blockers(&old, self.begin_replication(&old, &databases))
                .await
            {
                // A retry of the whole step would repeat the base backup.
                Err(error) if error.is_lock_timeout() => {}
                result => break result?,
            }
        };
        self.set_status("converting the copy with pg_upgrade").await;
        let classify = |error| match error {
            PgError::TempServer(_) | PgError::StartFailed { .. } | PgError::Program { .. } => {
                UpgradeError::FileCopyUnusable(error)
            }
            error => UpgradeError::Postgres(error),
        };
        self.server
            .pg_upgrade()
            .recover_copy_to(successor, end)
            .await
            .map_err(classify)?;
        self.server
            .pg_upgrade()
            .convert_copy(successor)
            .await
            .map_err(classify)
    }

    /// Freezes the schema and creates the slots that retain every later row change for the new cluster. Returns the LSN
    /// up to which the copy must be recovered.
    async fn begin_replication(&self, old: &Primary, databases: &[Database]) -> Result<Lsn, UpgradeError> {
        let mut end = Lsn(0);
        for database in databases {
            let session = old.open(&database.name).await?;
            // The copy has no system identifier of its own yet. None is needed, because there are no table
            // synchronization slots to name after it.
            self.freeze_schema(&session, "0").await?;
            replication::publish(&session).await?;
            slots::drop_slot(&session, database).await?;
            end = end.max(slots::create_initial_slot(&session, database).await?);
        }
        for database in databases {
            let session = old.open(&database.name).await?;
            slots::advance_slot_to(&session, database, end).await?;
            // Write WAL beyond the target, or the copy's recovery would wait for it.
            replication::execute_sql(
                &session,
                "write WAL after the file copy",
                "SELECT pg_logical_emit_message(true, 'pgctl', '')",
            )
            .await?;
        }
        Ok(end)
    }

    /// Subscribes each database of the new cluster to the slot that was created for the copy.
    pub(crate) async fn subscribe_after_file_copy(
        &self,
        old: &Primary,
        new: &Primary,
        databases: &[Database],
    ) -> Result<(), UpgradeError> {
        for database in databases {
            let link = ReplicationLink {
                from: old,
                to: new,
                database,
            };
            if !link.has_slot().await? || lost_commits_since(old, self.upgrade.phase_since) {
                return Err(UpgradeError::FileCopySlotLost);
            }
            link.enable_anchor_failover().await?;
            link.subscribe(SubscriptionStart::AfterFileCopy).await?;
        }
        Ok(())
    }

    /// Completes when the upgrade is aborted or replaced, so that a copy does not delay an abort.
    pub(crate) async fn wait_for_abort(&self) {
        let mut states = self.upgrades.consensus.watch();
        let aborted = states.wait_for(|state| {
            let current = state.upgrade.as_ref();
            current.is_none_or(|current| {
                current.id != self.upgrade.id || current.pending_request == Some(UpgradeRequest::Abort)
            })
        });
        // An error means that Raft has stopped, which also ends the wait.
        let _ = aborted.await;
    }
}
