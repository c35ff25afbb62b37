//! Looks up replication slots during a major upgrade, and creates, advances and drops the upgrade's own.
//!
//! For each database, the publisher has an *anchor* (`slot_name`), which retains every change that the subscriber could
//! still lose, and a *stream slot*, a disposable copy of the anchor that the subscription reads. The *reverse slot* is
//! the anchor on the cluster that receives the clients. It replicates their changes back, so that a rollback stays
//! possible. A *file copy* builds the new cluster from a base backup instead of copying rows.

use super::schema::UPGRADE_SCHEMA;
use super::{
    SQL_TIMEOUT, continuity, execute_sql, has_rows, query_rows, query_value, slot_name,
    supports_failover_slots,
};
use crate::error::UpgradeError;
use crate::query::query_without_timeout;
use agent_postgres::{Session, sql_literal};
use pg_client::catalog::{Database, SLOTS, Slot};
use pg_formats::Lsn;
use std::time::Duration;

/// Lists the slots that meet `condition`, by name. The server filters them, because the session's encoding may be
/// unable to represent the names of other databases.
pub(crate) async fn slots_where(session: &Session, condition: &str) -> Result<Vec<Slot>, UpgradeError> {
    let sql = format!("SELECT * FROM ({SLOTS}) slots WHERE {condition} ORDER BY slot_name");
    let rows = query_rows(session, "read the replication slots", &sql).await?;
    Ok(rows.read(Slot::from_row)?)
}

pub(crate) async fn find_slot(session: &Session, name: &str) -> Result<Option<Slot>, UpgradeError> {
    let condition = format!("slot_name = {}", sql_literal(name));
    Ok(slots_where(session, &condition).await?.pop())
}

/// Whether standbys synchronize the slot.
pub(crate) fn is_failover_slot(slot: &Slot) -> bool {
    slot.logical.as_ref().is_some_and(|logical| logical.failover)
}

/// Drops a database's anchor, its stream slots and any slots left by its initial copy, terminating their WAL senders.
pub(crate) async fn drop_slot(session: &Session, database: &Database) -> Result<(), UpgradeError> {
    let action = "drop the upgrade's replication slot";
    // The slots of table synchronization workers have names that end with the subscriber's system identifier. The view
    // `other_side` provides it, if it exists here.
    let find_other_side_sql = format!("SELECT to_regclass('{UPGRADE_SCHEMA}.other_side') IS NOT NULL");
    let or_table_sync_slots = match query_value::<bool>(session, action, &find_other_side_sql).await? {
        true => format!(
            "OR database = current_database() \
             AND slot_name ~ ('^pg_[0-9]+_sync_[0-9]+_' || (SELECT system_id FROM {UPGRADE_SCHEMA}.other_side) || '$')"
        ),
        false => String::new(),
    };
    let (anchor, stream_slots) = (slot_name(database), continuity::stream_slots(database));
    let condition = format!("slot_name = '{anchor}' OR {stream_slots} {or_table_sync_slots}");
    drop_slots_where(session, database, &condition).await
}

/// Drops the slots that meet `condition`, after terminating their WAL senders.
pub(super) async fn drop_slots_where(
    session: &Session,
    database: &Database,
    condition: &str,
) -> Result<(), UpgradeError> {
    let action = "drop the upgrade's replication slot";
    let terminate_sql = format!(
        "SELECT count(pg_terminate_backend(active_pid)) FROM pg_replication_slots \
         WHERE active_pid IS NOT NULL AND ({condition})"
    );
    let active_sql =
        format!("SELECT 1 FROM pg_replication_slots WHERE active_pid IS NOT NULL AND ({condition})");
    // An active slot cannot be dropped, so terminate the WAL senders until none is left.
    let begun = tokio::time::Instant::now();
    while has_rows(session, action, &active_sql).await? {
        if begun.elapsed() > SQL_TIMEOUT {
            return Err(UpgradeError::SlotActive {
                slot: slot_name(database),
            });
        }
        execute_sql(session, action, &terminate_sql).await?;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let drop_sql = format!(
        "SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_replication_slots WHERE {condition}"
    );
    execute_sql(session, action, &drop_sql).await
}

/// Makes the replicated changes durable, and advances the reverse slot past them. The server must have no clients, so
/// that all earlier WAL came from the other cluster.
///
/// The subscription commits asynchronously, because a single worker that waited for every commit could
/// not keep up. So one synchronous commit here covers all of them, before this cluster accepts clients.
pub(crate) async fn start_reverse_slot_here(
    session: &Session,
    database: &Database,
) -> Result<(), UpgradeError> {
    // This is the synchronous commit. It also stores the position at which reverse replication starts.
    continuity::record_reverse_start(session).await?;
    let sql = format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())",
        slot_name(database)
    );
    execute_sql(session, "start reverse replication", &sql).await
}

/// Creates the slot for a file copy and returns its LSN. This waits for running transactions. The slot does not survive
/// a change of primary until `ReplicationLink::enable_anchor_failover` has changed it.
///
/// Disables `lock_timeout` for the rest of the session.
pub(crate) async fn create_initial_slot(session: &Session, database: &Database) -> Result<Lsn, UpgradeError> {
    // The wait blocks no client. With a lock timeout, overlapping long transactions would fail every attempt.
    query_without_timeout(session, "SET lock_timeout = 0").await?;
    let sql = format!(
        "SELECT lsn FROM pg_create_logical_replication_slot('{}', 'pgoutput')",
        slot_name(database)
    );
    Ok(query_without_timeout(session, &sql).await?.value()?)
}

/// Advances the slot to `end`, so that earlier commits are not sent.
pub(crate) async fn advance_slot_to(
    session: &Session,
    database: &Database,
    end: Lsn,
) -> Result<(), UpgradeError> {
    let sql = format!(
        "SELECT pg_replication_slot_advance(slot_name, '{end}') FROM pg_replication_slots \
         WHERE slot_name = '{}' AND confirmed_flush_lsn < '{end}'",
        slot_name(database)
    );
    query_without_timeout(session, &sql).await.map(drop)
}

/// Creates the slot for reverse replication, as a failover slot if the version supports that.
pub(crate) async fn create_reverse_slot(session: &Session, database: &Database) -> Result<(), UpgradeError> {
    // The extra arguments are `temporary`, `twophase` and `failover`.
    let failover_arguments = match supports_failover_slots(session).await? {
        true => ", false, false, true",
        false => "",
    };
    let sql = format!(
        "SELECT pg_create_logical_replication_slot('{}', 'pgoutput'{failover_arguments})",
        slot_name(database)
    );
    execute_sql(session, "create the slot for reverse replication", &sql).await
}
