//! Predicts, while clients are still served, that `pg_upgrade` will fail on a logical slot with unconsumed changes.
//! `pg_upgrade --check` omits that test on a running server.
//!
//! A lagging LSN proves nothing, because checkpoints and other databases also write WAL. So the slot's WAL is decoded.
//! `pg_upgrade` rejects every transaction that is found here, and remains the final check.

use crate::endpoint::Endpoint;
use crate::error::UpgradeError;
use crate::query::query_without_timeout;
use crate::replication::slots::slots_where;
use agent_postgres::{Session, UPGRADE_SLOT_PREFIX, sql_literal};

/// Selects the slots that `pg_upgrade` migrates, which it does from PostgreSQL 17 on, and that have no consumer. A
/// connected consumer receives the remaining changes during the shutdown.
const INACTIVE_SLOTS: &str = "slot_type = 'logical' AND NOT temporary AND NOT active \
    AND current_setting('server_version_num')::int >= 170000";

/// Fails if an inactive logical slot is known to have unconsumed changes.
pub(crate) async fn require_consumed(old: Endpoint<'_>) -> Result<(), UpgradeError> {
    let slots = slots_where(&old.open("postgres").await?, INACTIVE_SLOTS).await?;
    for slot in slots {
        let Some(database) = slot.logical.and_then(|logical| logical.database) else {
            continue;
        };
        let session = old.open(&database).await?;
        match has_changes(&session, &slot.name).await {
            Ok(false) => {}
            Ok(true) => {
                return Err(UpgradeError::UnconsumedSlot {
                    slot: slot.name,
                    database,
                });
            }
            // The server may lack the plugin or a free slot, and `pg_upgrade` needs neither.
            Err(why) => tracing::warn!(
                slot = slot.name.as_str(),
                why = why.to_string(),
                "could not check a replication slot for unconsumed changes; pg_upgrade will check it"
            ),
        }
    }
    Ok(())
}

/// Decodes the slot's WAL up to its first transaction. A temporary copy leaves the slot free for its consumer, and
/// permits `test_decoding`, which needs no options and filters nothing. After an error, the server drops the copy.
async fn has_changes(session: &Session, slot: &str) -> Result<bool, UpgradeError> {
    let copy = format!("'{UPGRADE_SLOT_PREFIX}peek_' || pg_backend_pid()");
    let create = format!(
        "SELECT pg_copy_logical_replication_slot({}, {copy}, true, 'test_decoding')",
        sql_literal(slot)
    );
    query_without_timeout(session, &create).await?;
    let peek = format!("SELECT 1 FROM pg_logical_slot_peek_binary_changes({copy}, NULL, 1) LIMIT 1");
    let changes = query_without_timeout(session, &peek).await?;
    query_without_timeout(session, &format!("SELECT pg_drop_replication_slot({copy})")).await?;
    Ok(!changes.is_empty())
}
