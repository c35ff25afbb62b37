//! Logical replication between the two clusters of a major upgrade. Each database has one publication and
//! subscription, and the slots that [`continuity`] describes.
//!
//! At first the old cluster publishes. After the cutover, which switches clients to the new cluster, *reverse
//! replication* runs from the new cluster to the old one, so that a rollback stays possible. In either direction,
//! `from` is the publisher and `to` is the subscriber.
//!
//! This file has `ReplicationLink`, the checks of its progress, and the query functions that the submodules share.
//! Their `action` argument names the current step in error messages.

pub(super) mod compare;
pub(super) mod continuity;
pub(super) mod file_copy;
pub(super) mod health;
pub(super) mod marker;
pub(super) mod persistent_error;
mod publication;
pub(super) mod schema;
pub(super) mod slot_copies;
pub(super) mod slots;
mod subscription;
pub(super) mod transactions;
pub(super) mod wal_marker;
pub(super) mod wal_senders;

pub(super) use publication::{publish, unpublished_tables};
pub(super) use subscription::{SubscriptionStart, pause, unsubscribe};

use crate::error::UpgradeError;
use crate::new_cluster::node_file::FAILOVER_SLOTS_VERSION;
use crate::primary::Primary;
use agent_postgres::{Session, UPGRADE_SLOT_PREFIX};
use pg_client::catalog::Database;
use pg_client::{FromText, Row, RowError, Rows};
use std::time::Duration;

const SQL_TIMEOUT: Duration = Duration::from_secs(30);
/// A subscription with more lag than this is checked for errors.
const MAX_CURRENT_LAG: Duration = Duration::from_secs(2);
/// The name of both the publication and the subscription.
pub(super) const UPGRADE_OBJECT_NAME: &str = "pgctl_upgrade";

/// The publisher and the subscriber of one database.
pub(super) struct ReplicationLink<'a> {
    pub from: &'a Primary,
    pub to: &'a Primary,
    pub database: &'a Database,
}

/// The state of replication that the current step has observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicationStatus {
    /// Replication is keeping up, or the initial copy has had no errors.
    Current,
    /// Replication may be slow or failing.
    Lagging,
    /// Tables are being copied, and workers have failed at some time.
    CopyHadErrors,
}

/// The progress of the initial copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CopyProgress {
    pub tables: u64,
    /// The number of tables whose copy is complete.
    pub ready: u64,
    /// The number of worker errors since the subscription was created.
    pub errors: u64,
}

impl CopyProgress {
    fn from_row(row: &Row) -> Result<CopyProgress, RowError> {
        Ok(CopyProgress {
            tables: row.get("tables")?,
            ready: row.get("ready")?,
            errors: row.get("errors")?,
        })
    }
}

pub(super) fn slot_name(database: &Database) -> String {
    format!("{UPGRADE_SLOT_PREFIX}{}", database.oid)
}

pub(super) async fn execute_sql(
    session: &Session,
    action: &'static str,
    sql: &str,
) -> Result<(), UpgradeError> {
    Ok(session.execute(action, sql, SQL_TIMEOUT).await?)
}

async fn query_rows(session: &Session, action: &'static str, sql: &str) -> Result<Rows, UpgradeError> {
    Ok(session.rows(action, sql, SQL_TIMEOUT).await?)
}

pub(super) async fn has_rows(
    session: &Session,
    action: &'static str,
    sql: &str,
) -> Result<bool, UpgradeError> {
    Ok(!query_rows(session, action, sql).await?.is_empty())
}

/// See [`Session::value`].
pub(super) async fn query_value<T: FromText>(
    session: &Session,
    action: &'static str,
    sql: &str,
) -> Result<T, UpgradeError> {
    Ok(session.value::<T>(action, sql, SQL_TIMEOUT).await?)
}

/// See [`Session::optional_value`].
pub(super) async fn query_optional<T: FromText>(
    session: &Session,
    action: &'static str,
    sql: &str,
) -> Result<Option<T>, UpgradeError> {
    Ok(session.optional_value::<T>(action, sql, SQL_TIMEOUT).await?)
}

/// Returns a query for `expression` on the `pg_subscription` row of this database's upgrade subscription.
fn subscription_query(expression: &str) -> String {
    format!(
        "SELECT {expression} FROM pg_subscription WHERE subname = '{UPGRADE_OBJECT_NAME}' \
         AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())"
    )
}

/// Runs [`subscription_query`]. Returns `None` if there is no subscription, or the value is NULL.
async fn subscription_column<T: FromText>(
    session: &Session,
    expression: &str,
) -> Result<Option<T>, UpgradeError> {
    query_optional::<T>(session, "check the subscription", &subscription_query(expression)).await
}

pub(super) async fn is_subscribed(session: &Session) -> Result<bool, UpgradeError> {
    has_rows(session, "check the subscription", &subscription_query("1")).await
}

impl ReplicationLink<'_> {
    /// Returns whether a commit reaches the subscriber within [`MAX_CURRENT_LAG`].
    pub async fn keeps_up(&self) -> Result<bool, UpgradeError> {
        let name = &self.database.name;
        let (from, to) = (self.from.open(name).await?, self.to.open(name).await?);
        let marker = marker::wait_for_marker(
            &from,
            &to,
            self.database,
            marker::MarkerKind::Cutover,
            MAX_CURRENT_LAG,
        );
        let has_arrived = marker.await.is_ok();
        // Fail if the publisher is down, because that is no evidence of a slow subscriber.
        execute_sql(&from, "measure the replication lag", "SELECT 1").await?;
        Ok(has_arrived)
    }

    /// Returns whether the publisher's slot exists and has not lost WAL.
    pub async fn has_slot(&self) -> Result<bool, UpgradeError> {
        let from = self.from.open(&self.database.name).await?;
        let slot = slots::find_slot(&from, &slot_name(self.database)).await?;
        Ok(slot.is_some_and(|slot| !slot.is_lost()))
    }

    pub async fn copy_progress(&self) -> Result<CopyProgress, UpgradeError> {
        let to = self.to.open(&self.database.name).await?;
        // Count all tables, those in state `r` (ready), and the errors of this database's workers.
        let errors = format!(
            "SELECT coalesce(sum({}), 0) FROM pg_stat_subscription_stats s \
             JOIN pg_subscription u ON u.oid = s.subid AND u.subdbid = \
             (SELECT oid FROM pg_database WHERE datname = current_database())",
            health::WORKER_ERRORS
        );
        let sql = format!(
            "SELECT count(*) AS tables, count(*) FILTER (WHERE srsubstate = 'r') AS ready, ({errors}) AS errors \
             FROM pg_subscription_rel"
        );
        let rows = query_rows(&to, "check the progress of the initial copy", &sql).await?;
        Ok(CopyProgress::from_row(&rows.one()?)?)
    }
}

/// Returns whether the server's version can synchronize logical slots to standbys. `server_version_num` is 10,000 times
/// the major version, plus the minor version.
pub(super) async fn supports_failover_slots(session: &Session) -> Result<bool, UpgradeError> {
    let sql = format!(
        "SELECT current_setting('server_version_num')::int >= {}",
        FAILOVER_SLOTS_VERSION * 10_000
    );
    query_value(session, "read the server version", &sql).await
}
