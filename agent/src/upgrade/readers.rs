//! Whoever reads changes of rows, such as Debezium, goes on at the other side: with a slot of the same name, that has everything that he may
//! not have read yet.
//!
//! The two sides number their WAL each in its own way. A reader that keeps a position itself has to be given the new one.
//!
//! *Invariant:* a slot of a reader's name on the side without clients has everything that he has not confirmed, whoever dies when. So a new
//! one is temporary until he has confirmed what was committed before it.

use super::link::text;
use super::primary::asked;
use super::turnover::{CATCH_UP, Pair};
use agent_postgres::{Session, UPGRADE_SLOTS, sql_literal};
use std::time::Duration;
use tokio::time::Instant;

const POLL: Duration = Duration::from_millis(100);

/// A slot that somebody reads from, as it is on the other side.
pub(super) struct Reader {
    pub slot: String,
    /// Where its changes begin there.
    pub begins: String,
    pub since: Since,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Since {
    /// It was made for this change of sides.
    Now,
    /// There was one, and it begins now.
    Renewed,
    /// There was one, and it has all that was committed since clients left that side.
    Before,
}

struct Slot {
    name: String,
    plugin: String,
    /// Somebody is connected to it.
    read: bool,
}

/// Makes the slots, and waits until each reader has read everything that was committed before.
///
/// Nobody can tell a reader who is away for a moment, or who asks now and then, from one who will never come back. So each slot counts.
pub(super) async fn lead_over(pair: &mut Pair) -> Result<(), String> {
    let mut new = Vec::new();
    for slot in slots(&pair.from).await? {
        match begins(&pair.to, &slot.name).await? {
            // Who has not come to this side since clients did goes on where he was.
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
    // What is committed after this arrives on the other side when the slots are there.
    pair.pass_a_mark(CATCH_UP).await?;
    have_read(pair, &new).await?;
    for (temporary, slot) in new {
        let reader = keep(&pair.to, &temporary, slot.name).await?;
        pair.readers.push(reader);
    }
    Ok(())
}

/// Those that changes can be read from, but for the upgrade's own.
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

/// Where a slot begins; `None` if it is not there, or has lost its WAL.
async fn begins(session: &Session, slot: &str) -> Result<Option<String>, String> {
    let sql = format!(
        "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = {} AND wal_status <> 'lost'",
        sql_literal(slot)
    );
    text(session, "check a consumer's logical replication slot", &sql).await
}

/// Makes a slot that ends with its session; gives its name.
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

/// Waits until all of them have confirmed everything up to now.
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

/// Has a temporary slot stay, under the name that its reader knows.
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

/// If it is there. One that somebody else reads from stays, and is an error.
pub(super) async fn drop_slot(session: &Session, slot: &str) -> Result<(), String> {
    let sql = format!(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = {}",
        sql_literal(slot)
    );
    text(session, "drop a consumer's logical replication slot", &sql)
        .await
        .map(drop)
}
