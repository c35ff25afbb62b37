//! The state of one database while a major upgrade switches clients between two clusters (a cutover, or its rollback),
//! and the checks that need a session on both.
//!
//! Clients move from the source (`from`) to the target (`to`). A consumer is one of the operator's own logical
//! replication clients, whose slot moves with them.

use crate::cutover::extension_rows::ExtensionRows;
use crate::cutover::sequences::Sequences;
use crate::error::UpgradeError;
use crate::replication::marker::{MarkerKind, wait_for_marker};
use crate::replication::query_optional;
use agent_postgres::Session;
use pg_client::catalog::Database;
use pg_formats::Lsn;
use std::time::Duration;

/// How long replication may take to catch up before clients are paused.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Clients are not paused while replication lags by more than this.
const MAX_LAG: Duration = Duration::from_secs(1);

/// One database, with a session on each cluster.
pub(crate) struct DatabasePair {
    pub database: Database,
    pub from: Session,
    pub to: Session,
    pub(super) sequences: Sequences,
    pub(super) extension_rows: ExtensionRows,
    /// The consumers whose slots are ready on the target.
    pub consumers: Vec<ConsumerSlot>,
}

/// A consumer's slot on the target cluster.
pub(crate) struct ConsumerSlot {
    pub slot: String,
    /// The LSN at which the slot's changes begin.
    pub start_lsn: Lsn,
    pub origin: SlotOrigin,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotOrigin {
    /// The slot was created for this cutover or rollback.
    Created,
    /// An existing slot was replaced by one that starts now.
    Recreated,
    /// An existing slot was kept. It has all changes since clients left that cluster.
    Reused,
}

impl DatabasePair {
    /// Waits until a commit reaches the subscriber within [`MAX_LAG`].
    pub(super) async fn catch_up(&self) -> Result<(), UpgradeError> {
        let begun = tokio::time::Instant::now();
        while begun.elapsed() < CATCH_UP_TIMEOUT {
            let sent = tokio::time::Instant::now();
            self.wait_for_marker(CATCH_UP_TIMEOUT).await?;
            if sent.elapsed() <= MAX_LAG {
                return Ok(());
            }
        }
        Err(UpgradeError::LagTooHigh {
            database: self.database.name.clone(),
            limit: MAX_LAG,
        })
    }

    /// Commits a marker on the source, and waits until replication has delivered it, and so every earlier commit, to
    /// the target.
    pub async fn wait_for_marker(&self, timeout: Duration) -> Result<(), UpgradeError> {
        wait_for_marker(&self.from, &self.to, &self.database, MarkerKind::Cutover, timeout).await
    }

    pub(super) async fn require_no_prepared_transaction(&self) -> Result<(), UpgradeError> {
        let sql = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database() LIMIT 1";
        match query_optional::<String>(&self.from, "check for prepared transactions", sql).await? {
            None => Ok(()),
            Some(gid) => Err(UpgradeError::PreparedTransaction {
                database: self.database.name.clone(),
                gid,
            }),
        }
    }
}
