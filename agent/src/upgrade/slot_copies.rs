//! Waits for the target's standbys to synchronize the reverse replication slots before clients are switched.
//!
//! From PostgreSQL 17 on, standbys synchronize slots automatically, but poll rarely on an idle server. Without this
//! wait, a failover just after the cutover would make rollback impossible.

use super::link::{keeps_slots, slot_name};
use super::primary::{Primary, asked};
use super::turnover::Pair;
use crate::config::HostPort;
use agent_core::units::Span;
use agent_postgres::{Session, sql_literal};
use futures::future::join_all;
use std::time::Duration;
use tokio::time::Instant;

/// Clients keep working during this time.
const WITHIN: Duration = Duration::from_secs(20);
const LOOK_AGAIN: Duration = Duration::from_millis(250);

/// Makes every standby of `to` synchronize the new slots. Returns the standbys that timed out or failed.
pub(super) async fn bring_about(to: &Primary, pairs: &[Pair]) -> Result<Vec<HostPort>, String> {
    let Some(first) = pairs.first() else {
        return Ok(Vec::new());
    };
    if !keeps_slots(&first.to).await? {
        return Ok(Vec::new());
    }
    let begun = Instant::now();
    let until = begun + WITHIN;
    let names: Vec<String> = pairs
        .iter()
        .map(|pair| sql_literal(&slot_name(&pair.database)))
        .collect();
    let names = names.join(", ");
    let standbys = to.standbys();
    let copying = join_all(standbys.iter().map(|standby| async {
        let copied = copy_to(standby, &names, pairs.len(), until).await;
        if let Err(why) = &copied {
            tracing::warn!(server = %standby.address, why, "standby has no copy of the reverse replication slot");
        }
        copied.is_err().then(|| standby.address.clone())
    }));
    tokio::pin!(copying);
    loop {
        tokio::select! {
            without = &mut copying => {
                let without: Vec<HostPort> = without.into_iter().flatten().collect();
                let addresses: Vec<String> = without.iter().map(ToString::to_string).collect();
                tracing::info!(
                    after = %Span(begun.elapsed()),
                    without = %addresses.join(","),
                    "finished synchronizing the reverse replication slot to standbys"
                );
                return Ok(without);
            }
            () = tokio::time::sleep(LOOK_AGAIN) => move_on(&first.to, &names).await?,
        }
    }
}

/// Advances the slots on the primary. A standby's copy becomes usable only once the original has passed the WAL from
/// before the copy was created, which needs a running-transactions record.
async fn move_on(primary: &Session, names: &str) -> Result<(), String> {
    asked(primary, "SELECT pg_log_standby_snapshot()").await?;
    let sql = format!(
        "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_flush_lsn()) FROM pg_replication_slots \
         WHERE slot_name IN ({names})"
    );
    asked(primary, &sql).await.map(drop)
}

async fn copy_to(standby: &Primary, names: &str, count: usize, until: Instant) -> Result<(), String> {
    let session = standby.open("postgres").await?;
    let copied = format!(
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name IN ({names}) AND synced AND NOT temporary \
         HAVING count(*) = {count}"
    );
    while asked(&session, &copied).await?.is_empty() {
        if Instant::now() > until {
            return Err(format!("timed out after {}", Span(WITHIN)));
        }
        // A reload wakes the slot synchronization worker, which then runs immediately.
        asked(&session, "SELECT pg_reload_conf()").await?;
        tokio::time::sleep(LOOK_AGAIN).await;
    }
    Ok(())
}
