//! Waits until standbys have copies of the logical slots that an upgrade cannot replace: those that continue a file
//! copy, and those for reverse replication.
//!
//! A major upgrade switches clients from one cluster to another. Afterward, reverse replication keeps the cluster that
//! lost the clients up to date, so that a rollback is possible. Its slots are on the primary that receives the clients.
//! If that primary failed over before its standbys had copies of the slots, rollback would be impossible.
//!
//! From PostgreSQL 17 on, standbys synchronize slots automatically, but poll rarely on an idle server. So before the
//! switch, this module prompts them and waits.
//!
//! A *file copy* builds the new cluster from a base backup (`--copy-files`). A database's *anchor* is the slot that
//! retains the changes that the new cluster still needs, so losing it in a failover would mean repeating the copy. The
//! subscription itself reads a disposable copy of the anchor, the *stream slot*.

use crate::cluster_server::ClusterServer;
use crate::cutover::database_pair::DatabasePair;
use crate::error::UpgradeError;
use crate::executor::UpgradeExecutor;
use crate::primary::Primary;
use crate::query::query_without_timeout;
use crate::replication::slots::{is_failover_slot, slots_where};
use crate::replication::{ReplicationLink, execute_sql, is_subscribed, slot_name, supports_failover_slots};
use agent_config::HostPort;
use agent_core::cluster::{Candidates, Replication};
use agent_ports::wall_time::stamp;
use agent_postgres::{Session, UPGRADE_SLOT_PREFIX, sql_literal};
use futures::future::join_all;
use std::time::Duration;
use tokio::time::Instant;
use units::HumanDuration;

/// How long the standbys may take to synchronize the slots. Clients keep working meanwhile.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a file copy waits for the standbys to copy the slots.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);

impl ReplicationLink<'_> {
    /// Makes the anchor of a file copy a failover slot, which the standbys then copy.
    ///
    /// The anchor must have reached the end of the file copy, because an older copy of it would repeat rows. The
    /// subscription must not exist yet, because its stream slot would not wait for the synchronous standbys.
    pub(super) async fn enable_anchor_failover(&self) -> Result<(), UpgradeError> {
        let name = &self.database.name;
        if !self.from.supports_anchors {
            return Ok(());
        }
        if is_subscribed(&self.to.open(name).await?).await? {
            return Ok(());
        }
        if !supports_failover_slots(&self.from.open(name).await?).await? {
            return Ok(());
        }
        let sql = format!(
            "ALTER_REPLICATION_SLOT {} (FAILOVER true)",
            slot_name(self.database)
        );
        execute_sql(
            &self.from.server.open_replication(name).await?,
            "enable failover for the anchor slot",
            &sql,
        )
        .await
    }
}

impl UpgradeExecutor<'_> {
    /// Returns whether a standby that could be promoted has yet to copy the anchors of a file copy.
    /// This ends after [`COPY_TIMEOUT`], so that a standby that is down does not block the upgrade.
    pub(crate) async fn awaits_anchor_copies(&self, old: &Primary) -> Result<bool, UpgradeError> {
        let waited = Duration::from_millis(stamp().0.abs_diff(self.upgrade.phase_since.0));
        if waited > COPY_TIMEOUT || self.promotable_standbys_have_anchors() {
            return Ok(false);
        }
        // Standbys copy only failover slots, so without one there is nothing to wait for.
        let session = old.open("postgres").await?;
        let slots = slots_where(
            &session,
            &format!("starts_with(slot_name, '{UPGRADE_SLOT_PREFIX}')"),
        )
        .await?;
        Ok(slots.iter().any(is_failover_slot))
    }

    /// Whether the agents' reports show that each standby that could be promoted is streaming, and has all anchors.
    fn promotable_standbys_have_anchors(&self) -> bool {
        let (state, reports) = (self.state, (self.upgrades.reports)());
        // Use every node's report, however old it is.
        let candidates = Candidates::in_view(state, &reports, |_| true);
        let is_ready = |node| {
            candidates
                .missing_upgrade_slots(node)
                .is_some_and(|missing| missing.is_empty())
                && candidates.assess(node).replication == Replication::Streaming
        };
        let mut standbys = state.data_members().map(|(node, _)| node).filter(|node| {
            let is_primary = state.holder == Some(*node);
            !is_primary && state.may_be_synchronous(*node) && state.no_failover_reason(*node).is_none()
        });
        standbys.all(is_ready)
    }
}

/// Makes every standby of `to`, the primary that will receive the clients, synchronize the new slots. There is one slot
/// for each database in `pairs`. Returns the standbys that timed out or failed.
pub(crate) async fn synchronize_to_standbys(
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

/// Waits until `standby` has a permanent copy of all `count` slots. `names` lists them as SQL literals.
async fn wait_for_slot_copies(
    standby: &ClusterServer,
    names: &str,
    count: usize,
    deadline: Instant,
) -> Result<(), UpgradeError> {
    let mut session = standby.open("postgres").await?;
    let copied_sql = format!(
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name IN ({names}) AND synced AND NOT temporary \
         HAVING count(*) = {count}"
    );
    loop {
        // A failed query is retried like a missing copy.
        let copied = query_without_timeout(&session, &copied_sql).await;
        if copied.is_ok_and(|rows| !rows.is_empty()) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(UpgradeError::SlotSyncTimeout(SYNC_TIMEOUT));
        }
        // A reload wakes the slot synchronization worker, which then runs immediately.
        if query_without_timeout(&session, "SELECT pg_reload_conf()")
            .await
            .is_err()
        {
            // Reconnect. If that fails too, the next round tries again.
            session = standby.open("postgres").await.unwrap_or(session);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
