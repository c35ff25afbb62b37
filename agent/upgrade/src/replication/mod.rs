//! Logical replication between the two clusters of a major upgrade. Each database has one publication and
//! subscription, and the slots that [`continuity`] describes.
//!
//! At first the old cluster publishes. After the cutover, which switches clients to the new cluster, *reverse
//! replication* runs from the new cluster to the old one, so that a rollback stays possible. In either direction,
//! `from` is the publisher and `to` is the subscriber.
//!
//! The view `pgctl_upgrade.other_side` exists in the old cluster, and holds the new cluster's system identifier. The
//! `action` strings name the current step in error messages.

pub(super) mod compare;
pub(super) mod continuity;
pub(super) mod file_copy;
pub(super) mod health;
pub(super) mod marker;
pub(super) mod persistent_error;
pub(super) mod schema;
pub(super) mod slot_copies;
pub(super) mod slots;
pub(super) mod transactions;
pub(super) mod wal_marker;
pub(super) mod wal_senders;

use super::error::UpgradeError;
use super::new_cluster::node_file::FAILOVER_SLOTS_VERSION;
use super::primary::{Primary, query_without_timeout};
use agent_postgres::{Session, UPGRADE_SLOT_PREFIX, sql_literal};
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

async fn is_subscribed(session: &Session) -> Result<bool, UpgradeError> {
    has_rows(session, "check the subscription", &subscription_query("1")).await
}

/// Selects the replicated tables: all logged tables that belong neither to an extension nor to pgctl.
const REPLICATED_TABLES: &str = "FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND n.nspname !~ '^pg_' \
    AND n.nspname NOT IN ('information_schema', 'pgctl') \
    AND (n.nspname, c.relname) <> ('pgctl_upgrade', 'other_side') \
    AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')";

/// Returns the replicated tables as a list for a statement, or `None` if there are none.
async fn replicated_tables(session: &Session, action: &'static str) -> Result<Option<String>, UpgradeError> {
    let list = "string_agg(format('%I.%I', n.nspname, c.relname), ', ' ORDER BY c.oid)";
    query_optional(session, action, &format!("SELECT {list} {REPLICATED_TABLES}")).await
}

async fn is_published(session: &Session) -> Result<bool, UpgradeError> {
    let sql = format!("SELECT 1 FROM pg_publication WHERE pubname = '{UPGRADE_OBJECT_NAME}'");
    has_rows(session, "check the publication", &sql).await
}

/// Returns the tables that exist on both clusters and should be replicated, but are not in the publication of `from`.
pub(super) async fn unpublished_tables(from: &Session, to: &Session) -> Result<Vec<String>, UpgradeError> {
    let names = format!("SELECT format('%I.%I', n.nspname, c.relname) {REPLICATED_TABLES}");
    let unpublished = format!(
        "{names} AND NOT EXISTS (SELECT FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid \
         WHERE r.prrelid = c.oid AND p.pubname = '{UPGRADE_OBJECT_NAME}')"
    );
    let mut tables = query_without_timeout(from, &unpublished)
        .await?
        .values::<String>()?;
    if !tables.is_empty() {
        let on_target = query_without_timeout(to, &names).await?.values::<String>()?;
        tables.retain(|table| on_target.contains(table));
    }
    Ok(tables)
}

/// Creates the publication of all replicated tables, unless it exists.
pub(super) async fn publish(session: &Session) -> Result<(), UpgradeError> {
    let action = "publish the tables";
    if is_published(session).await? {
        return Ok(());
    }
    let tables = replicated_tables(session, action).await?;
    let tables = tables
        .map(|tables| format!("FOR TABLE {tables}"))
        .unwrap_or_default();
    execute_sql(
        session,
        action,
        &format!("CREATE PUBLICATION {UPGRADE_OBJECT_NAME} {tables}"),
    )
    .await
}

/// The starting point of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SubscriptionStart {
    /// The subscription creates its slot and copies all rows.
    CopyRows,
    /// The slot exists, and starts where the file copy ends.
    AfterFileCopy,
    /// The slot exists, and starts at the cutover or rollback.
    AtCutover,
}

impl ReplicationLink<'_> {
    /// Creates the subscription if necessary, and enables it.
    pub async fn subscribe(&self, start: SubscriptionStart) -> Result<(), UpgradeError> {
        let to = self.to.open(&self.database.name).await?;
        match subscription_column::<bool>(&to, "subenabled").await? {
            Some(true) => return Ok(()),
            Some(false) => return self.enable(&to, start).await,
            None => {}
        }
        if start == SubscriptionStart::CopyRows {
            self.prepare_for_initial_copy(&to).await?;
        }
        // At a cutover, the baseline was recorded before clients were switched.
        if start != SubscriptionStart::AtCutover {
            continuity::record_baseline(&to).await?;
        }
        let sql = self.create_subscription_sql(&to, start).await?;
        self.to.run_long(&to, &sql).await?;
        // A subscription that copies no rows was created disabled, so that `enable` can set its start position first.
        if start != SubscriptionStart::CopyRows {
            self.enable(&to, start).await?;
        }
        Ok(())
    }

    /// Removes what earlier attempts have left in both clusters, and the constraints that old rows may violate.
    async fn prepare_for_initial_copy(&self, to: &Session) -> Result<(), UpgradeError> {
        let action = "subscribe to the other cluster";
        let from = self.from.open(&self.database.name).await?;
        // After an interrupted rollback, reverse replication would send the `TRUNCATE` below to the cluster that serves
        // clients.
        unsubscribe(&from).await?;
        slots::drop_slot(to, self.database).await?;
        // An earlier attempt may have created the slot but not the subscription.
        slots::drop_slot(&from, self.database).await?;
        // An earlier copy may have left rows. User tables have OIDs from 16384 on.
        let has_rows_sql = "SELECT 1 FROM pg_class WHERE oid >= 16384 AND relkind = 'r' \
                            AND pg_relation_size(oid) > 0 LIMIT 1";
        if has_rows(to, action, has_rows_sql).await?
            && let Some(tables) = replicated_tables(to, action).await?
        {
            let truncate = format!("SET LOCAL session_replication_role = replica; TRUNCATE {tables}");
            self.to.run_long(to, &truncate).await?;
        }
        super::cutover::not_valid_constraints::remove(to).await
    }

    /// Returns the statements that create the subscription.
    async fn create_subscription_sql(
        &self,
        to: &Session,
        start: SubscriptionStart,
    ) -> Result<String, UpgradeError> {
        let copies_rows = start == SubscriptionStart::CopyRows;
        let mut options = format!(
            "slot_name = '{}', create_slot = {copies_rows}, copy_data = {copies_rows}, enabled = {copies_rows}, ",
            slot_name(self.database)
        );
        options.push_str(continuity::commit_options(to).await?);
        // From version 16 on, workers act as each table's owner, and refuse a table whose row security policies
        // apply to that role. `run_as_owner` makes them act as the subscription's owner instead.
        let forces_policies_sql = "SELECT 1 FROM pg_class WHERE relforcerowsecurity AND relrowsecurity \
                                   AND current_setting('server_version_num')::int >= 160000 LIMIT 1";
        if has_rows(to, "subscribe to the other cluster", forces_policies_sql).await? {
            options.push_str(", run_as_owner = true");
        }
        // Without `failover = true`, the subscription would clear the slot's failover flag.
        if start == SubscriptionStart::AtCutover
            && supports_failover_slots(to).await?
            && supports_failover_slots(&self.from.open(&self.database.name).await?).await?
        {
            options.push_str(", failover = true");
        }
        let create = format!(
            "CREATE SUBSCRIPTION {UPGRADE_OBJECT_NAME} CONNECTION {} PUBLICATION {UPGRADE_OBJECT_NAME} \
             WITH ({options})",
            sql_literal(&self.from.subscription_conninfo(&self.database.name))
        );
        if copies_rows || !self.from.supports_anchors {
            return Ok(create);
        }
        // Without tables to synchronize, the subscription is anchored from the start. `enable` provides a stream slot.
        let slot = continuity::unused_stream_slot_name(self.database);
        let assign = self.assign_slot_sql(to, &slot).await?;
        Ok(format!("{create}; {assign}"))
    }

    /// Enables an existing subscription.
    ///
    /// After a cutover, this first stores the start position in the subscriber's replication origin. The publisher's
    /// standbys synchronize the slot only periodically. After a failover, their copy could start before the cutover,
    /// and would send the subscriber's own rows back to it.
    async fn enable(&self, to: &Session, start: SubscriptionStart) -> Result<(), UpgradeError> {
        let action = "enable the subscription";
        if start == SubscriptionStart::AtCutover {
            let from = self.from.open(&self.database.name).await?;
            if let Some(start_lsn) = continuity::reverse_start(&from, &slot_name(self.database)).await? {
                // A subscription's origin is named `pg_` and its OID. Set it only if it has no position yet.
                let advance_sql = format!(
                    "SELECT pg_replication_origin_advance('pg_' || oid, '{start_lsn}') FROM pg_subscription \
                     WHERE subname = '{UPGRADE_OBJECT_NAME}' AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
                     AND pg_replication_origin_progress('pg_' || oid, false) IS NULL"
                );
                execute_sql(to, action, &advance_sql).await?;
            }
        }
        // A gap is permanent, so the caller's own check finds it too.
        self.maintain().await?;
        execute_sql(
            to,
            action,
            &format!("ALTER SUBSCRIPTION {UPGRADE_OBJECT_NAME} ENABLE"),
        )
        .await
    }

    /// Drops the subscription, if there is one. The publisher's slot is kept.
    pub async fn unsubscribe(&self) -> Result<(), UpgradeError> {
        unsubscribe(&self.to.open(&self.database.name).await?).await
    }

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

/// Disables the subscription, if there is one.
///
/// Table synchronization workers would finish their table, so they are terminated, and the partial copies are vacuumed
/// to free their disk space.
pub(super) async fn pause(to: &Session) -> Result<(), UpgradeError> {
    let action = "disable the subscription";
    match subscription_column::<bool>(to, "subenabled").await? {
        Some(true) => {
            execute_sql(
                to,
                action,
                &format!("ALTER SUBSCRIPTION {UPGRADE_OBJECT_NAME} DISABLE"),
            )
            .await?
        }
        Some(false) => {}
        None => return Ok(()),
    }
    let terminate_sql = format!(
        "SELECT count(pg_terminate_backend(pid, 5000)) FROM pg_stat_subscription WHERE subname = '{UPGRADE_OBJECT_NAME}' AND relid IS NOT NULL"
    );
    execute_sql(to, action, &terminate_sql).await?;
    // The state `d` means that the table's data is being copied.
    let partial_tables_sql = "SELECT srrelid::regclass FROM pg_subscription_rel WHERE srsubstate = 'd' AND pg_relation_size(srrelid) > 0";
    for table in query_without_timeout(to, partial_tables_sql)
        .await?
        .values::<String>()?
    {
        query_without_timeout(to, &format!("VACUUM {table}")).await?;
    }
    Ok(())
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

/// Drops the subscription, if there is one. It is first detached from its slot, so that the publisher's slot is kept.
pub(super) async fn unsubscribe(to: &Session) -> Result<(), UpgradeError> {
    let action = "drop the subscription";
    if !is_subscribed(to).await? {
        return Ok(());
    }
    continuity::password_file::remove(to).await?;
    for sql in [
        format!("ALTER SUBSCRIPTION {UPGRADE_OBJECT_NAME} DISABLE"),
        format!("ALTER SUBSCRIPTION {UPGRADE_OBJECT_NAME} SET (slot_name = NONE)"),
        format!("DROP SUBSCRIPTION {UPGRADE_OBJECT_NAME}"),
    ] {
        execute_sql(to, action, &sql).await?;
    }
    Ok(())
}
