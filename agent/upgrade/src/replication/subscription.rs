//! Creates, enables, pauses and drops the subscription that replicates one database in a major upgrade. `from` is the
//! publisher, and `to` is the subscriber.
//!
//! A new subscription depends on its `SubscriptionStart`:
//!
//! | Start | Slot | Existing rows | Created |
//! |---|---|---|---|
//! | `CopyRows` | Created with the subscription | Copied | Enabled |
//! | `AfterFileCopy`, `AtCutover` | Exists already | Already there | Disabled, until its position is set |
//!
//! Three terms come from [`continuity`]. A *gap* means that the subscriber may have missed changes. Its *baseline* is a
//! record that it has none so far. An *anchored* subscription reads a disposable copy of its slot, the *stream slot*.

use super::publication::replicated_tables;
use super::{
    ReplicationLink, UPGRADE_OBJECT_NAME, continuity, execute_sql, has_rows, is_subscribed, slot_name, slots,
    subscription_column, supports_failover_slots,
};
use crate::cutover::not_valid_constraints;
use crate::error::UpgradeError;
use crate::query::query_without_timeout;
use agent_postgres::{Session, sql_literal};

/// The starting point of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubscriptionStart {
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
            Some(true) => Ok(()),
            Some(false) => self.enable(&to, start).await,
            None => self.create_and_enable(&to, start).await,
        }
    }

    async fn create_and_enable(&self, to: &Session, start: SubscriptionStart) -> Result<(), UpgradeError> {
        match start {
            SubscriptionStart::CopyRows => {
                self.prepare_for_initial_copy(to).await?;
                continuity::record_baseline(to).await?;
            }
            SubscriptionStart::AfterFileCopy => continuity::record_baseline(to).await?,
            // The baseline was recorded before clients were switched.
            SubscriptionStart::AtCutover => {}
        }
        let sql = self.create_subscription_sql(to, start).await?;
        self.to.run_long(to, &sql).await?;
        // A subscription that copies no rows was created disabled, so that `enable` can set its start position first.
        if start != SubscriptionStart::CopyRows {
            self.enable(to, start).await?;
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
            let truncate = format!("TRUNCATE {tables}");
            self.to.run_long(to, &truncate).await?;
        }
        not_valid_constraints::remove(to).await
    }

    /// Returns the statements that create the subscription.
    async fn create_subscription_sql(
        &self,
        to: &Session,
        start: SubscriptionStart,
    ) -> Result<String, UpgradeError> {
        let options = self.subscription_options(to, start).await?;
        let create = format!(
            "CREATE SUBSCRIPTION {UPGRADE_OBJECT_NAME} CONNECTION {} PUBLICATION {UPGRADE_OBJECT_NAME} \
             WITH ({options})",
            sql_literal(&self.from.subscription_conninfo(&self.database.name))
        );
        if start == SubscriptionStart::CopyRows || !self.from.supports_anchors {
            return Ok(create);
        }
        // Without tables to synchronize, the subscription is anchored from the start. `enable` provides a stream slot.
        let slot = continuity::unused_stream_slot_name(self.database);
        let assign = self.assign_slot_sql(to, &slot).await?;
        Ok(format!("{create}; {assign}"))
    }

    /// Returns the contents of the `WITH` clause of `CREATE SUBSCRIPTION`.
    async fn subscription_options(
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
        if needs_run_as_owner(to).await? {
            options.push_str(", run_as_owner = true");
        }
        // Without `failover = true`, the subscription would clear the slot's failover flag.
        if start == SubscriptionStart::AtCutover && self.both_support_failover_slots(to).await? {
            options.push_str(", failover = true");
        }
        Ok(options)
    }

    async fn both_support_failover_slots(&self, to: &Session) -> Result<bool, UpgradeError> {
        if !supports_failover_slots(to).await? {
            return Ok(false);
        }
        let from = self.from.open(&self.database.name).await?;
        supports_failover_slots(&from).await
    }

    /// Enables an existing subscription.
    async fn enable(&self, to: &Session, start: SubscriptionStart) -> Result<(), UpgradeError> {
        if start == SubscriptionStart::AtCutover {
            self.set_origin_to_cutover(to).await?;
        }
        // Ignore the result. A gap is permanent, so the caller's own check finds it too.
        self.maintain().await?;
        let sql = format!("ALTER SUBSCRIPTION {UPGRADE_OBJECT_NAME} ENABLE");
        execute_sql(to, "enable the subscription", &sql).await
    }

    /// Stores the position of the cutover in the subscriber's replication origin.
    ///
    /// The publisher's standbys synchronize the slot only periodically. After a failover, their copy could start before
    /// the cutover, and would send the subscriber's own rows back to it.
    async fn set_origin_to_cutover(&self, to: &Session) -> Result<(), UpgradeError> {
        let from = self.from.open(&self.database.name).await?;
        let Some(start_lsn) = continuity::reverse_start(&from, &slot_name(self.database)).await? else {
            return Ok(());
        };
        // A subscription's origin is named `pg_` and its OID. Set it only if it has no position yet.
        let advance_sql = format!(
            "SELECT pg_replication_origin_advance('pg_' || oid, '{start_lsn}') FROM pg_subscription \
             WHERE subname = '{UPGRADE_OBJECT_NAME}' AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
             AND pg_replication_origin_progress('pg_' || oid, false) IS NULL"
        );
        execute_sql(to, "enable the subscription", &advance_sql).await
    }

    /// Drops the subscription, if there is one. The publisher's slot is kept.
    pub async fn unsubscribe(&self) -> Result<(), UpgradeError> {
        unsubscribe(&self.to.open(&self.database.name).await?).await
    }
}

/// From version 16 on, workers act as each table's owner, and refuse a table whose row security policies apply to that
/// role. `run_as_owner` makes them act as the subscription's owner instead.
async fn needs_run_as_owner(to: &Session) -> Result<bool, UpgradeError> {
    let forces_policies_sql = "SELECT 1 FROM pg_class WHERE relforcerowsecurity AND relrowsecurity \
        AND current_setting('server_version_num')::int >= 160000 LIMIT 1";
    has_rows(to, "subscribe to the other cluster", forces_policies_sql).await
}

/// Disables the subscription, if there is one.
///
/// Table synchronization workers would finish their table, so they are terminated, and the partial copies are vacuumed
/// to free their disk space.
pub(crate) async fn pause(to: &Session) -> Result<(), UpgradeError> {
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

/// Drops the subscription, if there is one. It is first detached from its slot, so that the publisher's slot is kept.
pub(crate) async fn unsubscribe(to: &Session) -> Result<(), UpgradeError> {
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
