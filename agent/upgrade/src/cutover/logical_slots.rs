//! Moves logical replication consumers, such as Debezium, to the other cluster when a major upgrade switches clients.
//! Each gets a slot of the same name, which has every change that the consumer may not have read.
//!
//! The two clusters' LSNs are unrelated, so a consumer that stores its own position must be given the new one.
//!
//! Invariant: on the cluster without clients, a slot with a consumer's name has every change that the consumer has not
//! confirmed, whatever crashes occur. So a new slot stays temporary until the consumer has confirmed all earlier
//! commits.

use crate::cutover::database_pair::{CATCH_UP_TIMEOUT, ConsumerSlot, DatabasePair, SlotOrigin};
use crate::error::UpgradeError;
use crate::replication::slots::{find_slot, slots_where};
use crate::replication::{execute_sql, query_optional, query_value};
use agent_postgres::{Session, UPGRADE_SLOT_PREFIX, sql_literal};
use pg_client::RowError;
use pg_formats::Lsn;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct SourceSlot {
    name: String,
    plugin: String,
    /// Whether a consumer is connected.
    is_active: bool,
}

/// Recreates the logical slots of `pair.from` on the target `pair.to`, and waits for their consumers to confirm all
/// earlier commits. The resulting slots are recorded in `pair.consumers`.
///
/// Inactive slots count too, because a consumer that is briefly away, or that polls, looks the same as one that is gone
/// for good.
pub(crate) async fn migrate_logical_slots(pair: &mut DatabasePair) -> Result<(), UpgradeError> {
    // Holds the name of each temporary slot on the target, with the source slot that it will replace.
    let mut pending = Vec::new();
    for slot in consumer_slots(&pair.from).await? {
        match slot_start_lsn(&pair.to, &slot.name).await? {
            // The target already has this slot, and nobody uses it on the source. The consumer never followed the
            // clients to the source, so it continues with its existing slot on the target.
            Some(start_lsn) if !slot.is_active => pair.consumers.push(ConsumerSlot {
                slot: slot.name,
                start_lsn,
                origin: SlotOrigin::Reused,
            }),
            _ => pending.push((create_temporary_slot(&pair.to, pending.len(), &slot).await?, slot)),
        }
    }
    if pending.is_empty() {
        return Ok(());
    }
    // Wait until a marker committed now has been replicated. Later commits reach the target when the new slots already
    // exist.
    pair.wait_for_marker(CATCH_UP_TIMEOUT).await?;
    wait_for_consumers(pair, &pending).await?;
    for (temporary, slot) in pending {
        let consumer = make_permanent(&pair.to, &temporary, slot.name).await?;
        pair.consumers.push(consumer);
    }
    Ok(())
}

/// Lists the database's usable logical slots, except those of the upgrade and of table synchronization.
async fn consumer_slots(session: &Session) -> Result<Vec<SourceSlot>, UpgradeError> {
    let condition = format!(
        "database = current_database() AND NOT temporary AND wal_status <> 'lost' \
         AND NOT starts_with(slot_name, '{UPGRADE_SLOT_PREFIX}') AND slot_name !~ '^pg_[0-9]+_sync_'"
    );
    let mut consumers = Vec::new();
    for slot in slots_where(session, &condition).await? {
        // A slot has no plugin while it is being created. Leaving it out would lose its consumer.
        let plugin = slot.logical.and_then(|logical| logical.plugin);
        consumers.push(SourceSlot {
            name: slot.name,
            plugin: plugin.ok_or_else(|| RowError::Null("plugin".to_owned()))?,
            is_active: slot.active,
        });
    }
    Ok(consumers)
}

/// Returns the slot's confirmed LSN, or `None` if the slot is missing or retains no WAL.
async fn slot_start_lsn(session: &Session, name: &str) -> Result<Option<Lsn>, UpgradeError> {
    let slot = find_slot(session, name).await?;
    let usable = slot.filter(|slot| slot.wal_status.is_some() && !slot.is_lost());
    Ok(usable.and_then(|slot| slot.logical?.confirmed_flush_lsn))
}

/// Creates a temporary slot with the plugin of `source`, and returns its name. `number` makes the name unique within
/// the session.
async fn create_temporary_slot(
    session: &Session,
    number: usize,
    source: &SourceSlot,
) -> Result<String, UpgradeError> {
    let sql = format!(
        "SELECT slot_name FROM pg_create_logical_replication_slot('{UPGRADE_SLOT_PREFIX}reader_{number}_' || pg_backend_pid(), {}, true)",
        sql_literal(&source.plugin)
    );
    query_value(session, "create a logical replication slot for a consumer", &sql).await
}

/// Waits until every consumer has confirmed the current WAL position.
async fn wait_for_consumers(
    pair: &DatabasePair,
    pending_slots: &[(String, SourceSlot)],
) -> Result<(), UpgradeError> {
    let target_lsn: Lsn = query_value(
        &pair.from,
        "read the current WAL position",
        "SELECT pg_current_wal_lsn()",
    )
    .await?;
    let names: Vec<String> = pending_slots
        .iter()
        .map(|(_, slot)| sql_literal(&slot.name))
        .collect();
    let lagging_sql = format!(
        "SELECT slot_name FROM pg_replication_slots WHERE slot_name IN ({}) AND confirmed_flush_lsn < '{target_lsn}' LIMIT 1",
        names.join(", ")
    );
    let begun = Instant::now();
    while let Some(slot) = query_optional::<String>(
        &pair.from,
        "wait for a logical replication consumer",
        &lagging_sql,
    )
    .await?
    {
        if begun.elapsed() > CATCH_UP_TIMEOUT {
            return Err(UpgradeError::ConsumerLagging {
                slot,
                database: pair.database.name.clone(),
                timeout: CATCH_UP_TIMEOUT,
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Replaces a temporary slot with a permanent copy, under the name that its consumer uses.
async fn make_permanent(
    session: &Session,
    temporary: &str,
    slot: String,
) -> Result<ConsumerSlot, UpgradeError> {
    let origin = match slot_start_lsn(session, &slot).await? {
        Some(_) => SlotOrigin::Recreated,
        None => SlotOrigin::Created,
    };
    drop_slot(session, &slot).await?;
    let sql = format!(
        "SELECT lsn FROM pg_copy_logical_replication_slot('{temporary}', {}, false)",
        sql_literal(&slot)
    );
    let start_lsn: Lsn = query_value(
        session,
        "make a consumer's logical replication slot permanent",
        &sql,
    )
    .await?;
    drop_slot(session, temporary).await?;
    Ok(ConsumerSlot {
        start_lsn,
        slot,
        origin,
    })
}

/// Drops the slot if it exists. Fails if it is active.
pub(crate) async fn drop_slot(session: &Session, slot: &str) -> Result<(), UpgradeError> {
    let sql = format!(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = {}",
        sql_literal(slot)
    );
    execute_sql(session, "drop a consumer's logical replication slot", &sql).await
}
