//! The initial copy for a database whose rows would take too long to copy.
//!
//! The files are copied, recovered to the exact LSN at which replication starts, and converted by `pg_upgrade`. The
//! primary keeps serving clients meanwhile.

use super::executor::{Job, LOST_ITS_SLOT};
use super::link::{self, Begins, Link};
use super::primary::{Primary, new_cluster};
use super::schema::{self, Database};
use agent_core::cluster::StepError;
use agent_core::cluster::UpgradeOrder;
use agent_core::pg::Lsn;
use agent_postgres::{PgError, Progress, Successor};

impl Job<'_> {
    /// Ensures that the new cluster's agent on this node has the converted data directory.
    pub(super) async fn bring_a_copy(&self) -> Result<(), StepError> {
        let successor = self.successor().await?;
        loop {
            match successor.progress() {
                Progress::InPlace => return Ok(()),
                Progress::Whole => {
                    let handed = self.server.hand_over_to(&successor);
                    handed.map_err(|error| error.to_string())?;
                }
                Progress::Nothing | Progress::Empty => {
                    let new = new_cluster(self.room, self.state, self.upgrade).await?;
                    if !new.system_id.is_empty() {
                        // An earlier primary has already provided a copy.
                        return Err(StepError::fatal(LOST_ITS_SLOT));
                    }
                    tokio::select! {
                        done = self.make_a_copy(&successor) => done?,
                        () = self.is_given_up() => return Err(StepError::retry("the upgrade was aborted")),
                    }
                }
            }
        }
    }

    async fn make_a_copy(&self, successor: &Successor) -> Result<(), StepError> {
        let told = |error: PgError| error.to_string();
        // This is checked again after the copy, which a retry should not repeat in vain.
        let old = self.old()?;
        for database in &self.databases(&old).await? {
            schema::require_replica_identities(&old.open(&database.name).await?, self.upgrade.to).await?;
        }
        self.server.begin_successor(successor).await.map_err(told)?;
        let checked = self.server.check_successor(successor).await;
        checked.map_err(StepError::needs_operator)?;
        self.note("copying the data files", false, None).await;
        self.server.copy_for(successor).await.map_err(told)?;
        let databases = self.databases(&old).await?;
        let end = self.begin_replication(&old, &databases).await?;
        self.note("converting the copy with pg_upgrade", false, None)
            .await;
        // A retry takes another base backup of production, while the schema stays frozen.
        let classify = |error| match error {
            PgError::StartFailed { .. } | PgError::Program { .. } => {
                StepError::fatal(format!("{error}; run `pgctl upgrade abort` and start again"))
            }
            error => StepError::retry(error),
        };
        self.server
            .bring_copy_to(successor, end)
            .await
            .map_err(classify)?;
        self.server.convert_copy(successor).await.map_err(classify)
    }

    /// Freezes the schema and creates the slots that retain every later row change for the new cluster. Returns the LSN
    /// up to which the copy must be recovered.
    async fn begin_replication(&self, old: &Primary, databases: &[Database]) -> Result<Lsn, String> {
        let mut end = Lsn(0);
        for database in databases {
            let session = old.open(&database.name).await?;
            // The copy has no system identifier of its own yet. None is needed, because there are no table
            // synchronization slots to name after it.
            schema::prepare(&session, "0", self.upgrade.to, self.state.level).await?;
            link::publish(&session).await?;
            link::drop_slot(&session, database).await?;
            end = end.max(link::make_first_slot(&session, database).await?);
        }
        for database in databases {
            let session = old.open(&database.name).await?;
            link::begin_at(&session, database, end).await?;
            // Write WAL beyond the target, or the copy's recovery would wait for it.
            link::text(
                &session,
                "write WAL after the file copy",
                "SELECT pg_logical_emit_message(true, 'pgctl', '')",
            )
            .await?;
        }
        Ok(end)
    }

    pub(super) async fn subscribe_after_the_copy(
        &self,
        old: &Primary,
        new: &Primary,
        databases: &[Database],
    ) -> Result<(), StepError> {
        for database in databases {
            let link = Link {
                from: old,
                to: new,
                database,
            };
            if !link.has_its_slot().await? {
                return Err(StepError::fatal(LOST_ITS_SLOT));
            }
            link.subscribe(Begins::AfterItsFiles).await?;
        }
        Ok(())
    }

    /// Completes when the upgrade is aborted or replaced, so that a copy does not delay an abort.
    pub(super) async fn is_given_up(&self) {
        let mut states = self.room.consensus.watch();
        let ends = states.wait_for(|state| {
            let now = state.upgrade.as_ref();
            now.is_none_or(|now| now.id != self.upgrade.id || now.order == Some(UpgradeOrder::Abort))
        });
        // An error means that Raft has stopped, which also ends the wait.
        let _ = ends.await;
    }
}
