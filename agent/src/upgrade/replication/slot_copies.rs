//! Waits until standbys have copies of the logical slots for reverse replication.
//!
//! A major upgrade switches clients from one cluster to another. Afterward, reverse replication keeps the cluster that
//! lost the clients up to date, so that a rollback is possible. Its slots are on the primary that receives the clients.
//! If that primary failed over before its standbys had copies of the slots, rollback would be impossible.
//!
//! From PostgreSQL 17 on, standbys synchronize slots automatically, but poll rarely on an idle server. So before the
//! switch, this module prompts them and waits.

use crate::config::HostPort;
use crate::upgrade::cutover::database_pair::DatabasePair;
use crate::upgrade::error::UpgradeError;
use crate::upgrade::primary::{Primary, query_without_timeout};
use crate::upgrade::replication::{slot_name, supports_failover_slots};
use agent_core::units::HumanDuration;
use agent_postgres::{Session, sql_literal};
use futures::future::join_all;
use std::time::Duration;
use tokio::time::Instant;

/// How long the standbys may take to synchronize the slots. Clients keep working meanwhile.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Makes every standby of `to`, the primary that will receive the clients, synchronize the new slots. There is one slot
/// for each database in `pairs`. Returns the standbys that timed out or failed.
pub(in crate::upgrade) async fn synchronize_to_standbys(
    to: &Primary,
    pairs: &[DatabasePair],
) -> Result<Vec<HostPort>, UpgradeError> {
    let Some(first) = pairs.first() else {
        return Ok(Vec::new());
    };
    // `first.to` is a session on the primary `to`.
    if !supports_failover_slots(&first.to).await? {
        return Ok(Vec::new());
    }
    let begun = Instant::now();
    let deadline = begun + SYNC_TIMEOUT;
    let names: Vec<String> = pairs
        .iter()
        .map(|pair| sql_literal(&slot_name(&pair.database)))
        .collect();
    let names = names.join(", ");
    let standbys = to.standbys();
    // Wait for all standbys concurrently. Each yields its address if it failed.
    let copying = join_all(standbys.iter().map(|standby| async {
        let copied = wait_for_slot_copies(standby, &names, pairs.len(), deadline).await;
        if let Err(why) = &copied {
            tracing::warn!(server = %standby.address, why = why.to_string(), "standby has no copy of the reverse replication slot");
        }
        copied.is_err().then(|| standby.address.clone())
    }));
    tokio::pin!(copying);
    // Keep advancing the slots on the primary until all of those waits have ended.
    loop {
        tokio::select! {
            unsynchronized = &mut copying => {
                let unsynchronized: Vec<HostPort> = unsynchronized.into_iter().flatten().collect();
                let addresses: Vec<String> = unsynchronized.iter().map(ToString::to_string).collect();
                tracing::info!(
                    after = %HumanDuration(begun.elapsed()),
                    without = %addresses.join(","),
                    "finished synchronizing the reverse replication slot to standbys"
                );
                return Ok(unsynchronized);
            }
            () = tokio::time::sleep(POLL_INTERVAL) => advance_slots(&first.to, &names).await?,
        }
    }
}

/// Advances the slots on the primary. A standby's copy becomes usable only once the original has passed the WAL from
/// before the copy was created, which needs a running-transactions record.
async fn advance_slots(primary: &Session, names: &str) -> Result<(), UpgradeError> {
    query_without_timeout(primary, "SELECT pg_log_standby_snapshot()").await?;
    let sql = format!(
        "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_flush_lsn()) FROM pg_replication_slots \
         WHERE slot_name IN ({names})"
    );
    query_without_timeout(primary, &sql).await.map(drop)
}

/// Waits until `standby` has a permanent copy of all `count` slots. `names` lists them as SQL literals. The type
/// `Primary` serves here only to connect to the standby.
async fn wait_for_slot_copies(
    standby: &Primary,
    names: &str,
    count: usize,
    deadline: Instant,
) -> Result<(), UpgradeError> {
    let session = standby.open("postgres").await?;
    let copied_sql = format!(
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name IN ({names}) AND synced AND NOT temporary \
         HAVING count(*) = {count}"
    );
    while query_without_timeout(&session, &copied_sql).await?.is_empty() {
        if Instant::now() > deadline {
            return Err(UpgradeError::SlotSyncTimeout(SYNC_TIMEOUT));
        }
        // A reload wakes the slot synchronization worker, which then runs immediately.
        query_without_timeout(&session, "SELECT pg_reload_conf()").await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
