//! Moves logical replication consumers, such as Debezium, to the other cluster. Each gets a slot of the same name,
//! which has every change that the consumer may not have read.
//!
//! The two clusters' LSNs are unrelated, so a consumer that stores its own position must be given the new one.
//!
//! Invariant: on the cluster without clients, a slot with a consumer's name has every change that the consumer has not
//! confirmed, whatever crashes occur. So a new slot stays temporary until the consumer has confirmed all earlier
//! commits.

use super::link::text;
use super::primary::asked;
use super::turnover::{CATCH_UP, Pair};
use agent_postgres::{Session, UPGRADE_SLOTS, sql_literal};
use std::time::Duration;
use tokio::time::Instant;

const POLL: Duration = Duration::from_millis(100);

/// A consumer's slot on the target cluster.
pub(super) struct Reader {
    pub slot: String,
    /// The LSN at which the slot's changes begin.
    pub begins: String,
    pub since: Since,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Since {
    /// The slot was created for this cutover or rollback.
    Now,
    /// An existing slot was replaced by one that starts now.
    Renewed,
    /// An existing slot was kept. It has all changes since clients left that cluster.
    Before,
}

struct Slot {
    name: String,
    plugin: String,
    /// Whether a consumer is connected.
    read: bool,
}

/// Recreates the logical slots on the target, and waits for their consumers to confirm all earlier commits.
///
/// Inactive slots count too, because a consumer that is briefly away, or that polls, looks the same as one that is gone
/// for good.
pub(super) async fn lead_over(pair: &mut Pair) -> Result<(), String> {
    let mut new = Vec::new();
    for slot in slots(&pair.from).await? {
        match begins(&pair.to, &slot.name).await? {
            // The consumer has not followed the clients to this cluster, so it continues with its existing slot.
            Some(begins) if !slot.read => pair.readers.push(Reader {
                slot: slot.name,
                begins,
                since: Since::Before,
            }),
            _ => new.push((temporary(&pair.to, new.len(), &slot).await?, slot)),
        }
    }
    if new.is_empty() {
        return Ok(());
    }
    // Commits after this marker reach the target when the new slots already exist.
    pair.pass_a_mark(CATCH_UP).await?;
    have_read(pair, &new).await?;
    for (temporary, slot) in new {
        let reader = keep(&pair.to, &temporary, slot.name).await?;
        pair.readers.push(reader);
    }
    Ok(())
}

/// Lists the database's usable logical slots, except those of the upgrade and of table synchronization.
async fn slots(session: &Session) -> Result<Vec<Slot>, String> {
    let sql = format!(
        "SELECT slot_name, plugin, active::text FROM pg_replication_slots \
         WHERE slot_type = 'logical' AND NOT temporary AND wal_status <> 'lost' AND database = current_database() \
         AND slot_name NOT LIKE '{UPGRADE_SLOTS}%' AND slot_name !~ '^pg_[0-9]+_sync_' ORDER BY slot_name"
    );
    let rows = asked(session, &sql).await?;
    let slots = rows.iter().map(|row| match row.as_slice() {
        [Some(name), Some(plugin), Some(active)] => Ok(Slot {
            name: name.clone(),
            plugin: plugin.clone(),
            read: active == "true",
        }),
        _ => Err("could not list the logical replication slots".to_owned()),
    });
    slots.collect()
}

/// Returns the slot's confirmed LSN, or `None` if the slot is missing or has lost its WAL.
async fn begins(session: &Session, slot: &str) -> Result<Option<String>, String> {
    let sql = format!(
        "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = {} AND wal_status <> 'lost'",
        sql_literal(slot)
    );
    text(session, "check a consumer's logical replication slot", &sql).await
}

/// Creates a temporary slot with the plugin of `like`, and returns its name.
async fn temporary(session: &Session, number: usize, like: &Slot) -> Result<String, String> {
    let sql = format!(
        "SELECT slot_name FROM pg_create_logical_replication_slot('{UPGRADE_SLOTS}reader_{number}_' || pg_backend_pid(), {}, true)",
        sql_literal(&like.plugin)
    );
    let made = text(session, "create a logical replication slot for a consumer", &sql).await?;
    made.ok_or_else(|| {
        format!(
            "could not create the replacement for replication slot \"{}\": the server returned no name",
            like.name
        )
    })
}

/// Waits until every consumer has confirmed the current WAL position.
async fn have_read(pair: &Pair, readers: &[(String, Slot)]) -> Result<(), String> {
    let now = text(
        &pair.from,
        "read the current WAL position",
        "SELECT pg_current_wal_lsn()",
    )
    .await?;
    let now = now.ok_or("could not read the current WAL position")?;
    let names: Vec<String> = readers.iter().map(|(_, slot)| sql_literal(&slot.name)).collect();
    let behind = format!(
        "SELECT slot_name FROM pg_replication_slots WHERE slot_name IN ({}) AND confirmed_flush_lsn < '{now}' LIMIT 1",
        names.join(", ")
    );
    let begun = Instant::now();
    while let Some(slot) = text(&pair.from, "wait for a logical replication consumer", &behind).await? {
        if begun.elapsed() > CATCH_UP {
            return Err(format!(
                "the consumer of replication slot \"{slot}\" in database \"{}\" did not catch up within {} s and would miss \
                 changes on the other cluster; retry when it has caught up, or drop the slot if it is unused: SELECT \
                 pg_drop_replication_slot({})",
                pair.database.name,
                CATCH_UP.as_secs(),
                sql_literal(&slot)
            ));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Replaces a temporary slot with a permanent copy, under the name that its consumer uses.
async fn keep(session: &Session, temporary: &str, slot: String) -> Result<Reader, String> {
    let since = match begins(session, &slot).await? {
        Some(_) => Since::Renewed,
        None => Since::Now,
    };
    drop_slot(session, &slot).await?;
    let sql = format!(
        "SELECT lsn FROM pg_copy_logical_replication_slot('{temporary}', {}, false)",
        sql_literal(&slot)
    );
    let begins = text(
        session,
        "make a consumer's logical replication slot permanent",
        &sql,
    )
    .await?;
    drop_slot(session, temporary).await?;
    Ok(Reader {
        begins: begins
            .ok_or_else(|| format!("replication slot \"{slot}\" has no position on the other cluster"))?,
        slot,
        since,
    })
}

/// Drops the slot if it exists. Fails if it is active.
pub(super) async fn drop_slot(session: &Session, slot: &str) -> Result<(), String> {
    let sql = format!(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = {}",
        sql_literal(slot)
    );
    text(session, "drop a consumer's logical replication slot", &sql)
        .await
        .map(drop)
}
