//! Looks up replication slots during a major upgrade.

use super::query_rows;
use crate::error::UpgradeError;
use agent_postgres::{Session, sql_literal};
use pg_client::catalog::{SLOTS, Slot};

/// Lists the slots that meet `condition`, by name. The server filters them, because the session's encoding may be unable
/// to represent the names of other databases.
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
