//! Keeps the subscribing cluster of a major upgrade from missing changes across its own crashes and failovers. Such a
//! miss is a *gap*. In each function, `from` is the publisher and `to` is the subscriber.
//!
//! A subscriber confirms changes that it can still lose, and a slot never resends them. So each database has two slots:
//!
//! * The *anchor* (`slot_name`) retains everything that is not known to be durable on the subscriber.
//! * The *stream slot* is a disposable copy of the anchor. A subscription that reads one is *anchored*. Until its
//!   tables are synchronized, a subscription reads the anchor directly.
//!
//! An anchored subscription needs a password file, which PostgreSQL deletes in any recovery. So after a crash or
//! failover it cannot connect until `maintain` has given it a new stream slot. `record_baseline` notes on the
//! subscriber that it has no gap. It commits synchronously, which makes all earlier commits durable.
//!
//! The proof is in "Anchor slot" in `docs/safety.md`.

mod baseline;
mod decide;
#[cfg(test)]
mod model;
pub(super) mod password_file;

pub(crate) use baseline::{lost_commits_since, record_baseline, record_reverse_start, reverse_start};

use super::slots::{drop_slots_where, find_slot, is_failover_slot};
use super::{
    ReplicationLink, SQL_TIMEOUT, UPGRADE_OBJECT_NAME, execute_sql, query_value, slot_name,
    subscription_column,
};
use crate::error::{Gap, UpgradeError};
use agent_postgres::{Session, UPGRADE_STREAM_SLOT_PREFIX, sql_literal};
use decide::{Action, Subscription, decide};
use pg_client::catalog::Database;
use pg_formats::Lsn;
use std::time::{Duration, Instant};

/// The feature level from which every agent can continue an anchored subscription.
pub(crate) const ANCHOR_LEVEL: u64 = 4;
const ACTION: &str = "maintain the continuity of replication";

/// Returns the condition on `pg_replication_slots` that selects a database's stream slots.
pub(super) fn stream_slots(database: &Database) -> String {
    format!(
        "starts_with(slot_name, '{UPGRADE_STREAM_SLOT_PREFIX}{}_')",
        database.oid
    )
}

pub(super) fn unused_stream_slot_name(database: &Database) -> String {
    format!(
        "{UPGRADE_STREAM_SLOT_PREFIX}{}_{:016x}",
        database.oid,
        rand::random::<u64>()
    )
}

/// Returns the options for how a subscription commits. PostgreSQL 18 defaults to parallel apply workers. They are
/// turned off, because `wal_marker` infers from the position of a single worker that replication has caught up.
pub(super) async fn commit_options(subscriber: &Session) -> Result<&'static str, UpgradeError> {
    let sql = "SELECT current_setting('server_version_num')::int >= 180000";
    Ok(match query_value::<bool>(subscriber, ACTION, sql).await? {
        true => "synchronous_commit = off, streaming = off",
        false => "synchronous_commit = off",
    })
}

async fn alter_subscription(subscriber: &Session, change: &str) -> Result<(), UpgradeError> {
    let sql = format!("ALTER SUBSCRIPTION {UPGRADE_OBJECT_NAME} {change}");
    execute_sql(subscriber, ACTION, &sql).await
}

/// pgctl 0.3.0 makes subscriptions synchronous, which cannot keep up with every load.
async fn make_commits_asynchronous(subscriber: &Session) -> Result<(), UpgradeError> {
    let mode = subscription_column::<String>(subscriber, "subsynccommit").await?;
    if mode.is_some_and(|mode| mode != "off") {
        let options = commit_options(subscriber).await?;
        alter_subscription(subscriber, &format!("SET ({options})")).await?;
    }
    Ok(())
}

/// Returns the name of the subscription's stream slot, or `None` unless the subscription is anchored.
async fn assigned_stream_slot(subscriber: &Session) -> Result<Option<String>, UpgradeError> {
    let column = format!(
        "CASE WHEN starts_with(subslotname, '{UPGRADE_STREAM_SLOT_PREFIX}') AND subconninfo ~ ' passfile=' \
         THEN subslotname END"
    );
    subscription_column(subscriber, &column).await
}

/// Returns the confirmed position of `slot`, or `None` if it is missing or invalidated.
async fn confirmed_lsn(publisher: &Session, slot: &str) -> Result<Option<Lsn>, UpgradeError> {
    let usable = find_slot(publisher, slot).await?.filter(|slot| !slot.is_lost());
    Ok(usable.and_then(|slot| slot.logical?.confirmed_flush_lsn))
}

impl ReplicationLink<'_> {
    /// Advances the anchor, or resumes replication from it. Returns a gap if the subscriber can no longer be shown to
    /// receive every change. The publisher retains all WAL since the last call.
    pub async fn maintain(&self) -> Result<Option<Gap>, UpgradeError> {
        let name = &self.database.name;
        let from = self.from.open(name).await?;
        if confirmed_lsn(&from, &slot_name(self.database)).await?.is_none() {
            return Ok(Some(Gap::SlotLost(name.clone())));
        }
        let to = self.to.open(name).await?;
        match self.next_action(&from, &to).await? {
            Action::ReportGap => return Ok(Some(Gap::SubscriberFailedOver(name.clone()))),
            Action::Continue => record_baseline(&to).await?,
            Action::RestartFromAnchor => self.restart_from_anchor(&from, &to).await?,
            Action::AdvanceAnchor => self.advance_anchor(&from, &to).await?,
        }
        make_commits_asynchronous(&to).await?;
        Ok(None)
    }

    /// Fails if the subscriber may have a gap. Otherwise, once the session `to` sees a replicated commit, it
    /// also sees every earlier one.
    pub async fn require_no_gap(&self, from: &Session, to: &Session) -> Result<(), UpgradeError> {
        match self.next_action(from, to).await? {
            Action::ReportGap => Err(Gap::SubscriberFailedOver(self.database.name.clone()).into()),
            Action::Continue | Action::RestartFromAnchor | Action::AdvanceAnchor => Ok(()),
        }
    }

    /// Makes the subscription, if there is one, stream from the addresses of `self.from`.
    pub async fn route(&self) -> Result<(), UpgradeError> {
        let to = self.to.open(&self.database.name).await?;
        let Some(current) = subscription_column::<String>(&to, "subconninfo").await? else {
            return Ok(());
        };
        if let Some(gap) = self.maintain().await? {
            return Err(gap.into());
        }
        let wanted = match assigned_stream_slot(&to).await? {
            Some(_) => self.anchored_conninfo(&to).await?,
            None => self.from.subscription_conninfo(&self.database.name),
        };
        if current != wanted {
            alter_subscription(&to, &format!("CONNECTION {}", sql_literal(&wanted))).await?;
        }
        Ok(())
    }

    /// Decides from the subscription's state, and from the subscriber's promotions since its baseline.
    async fn next_action(&self, from: &Session, to: &Session) -> Result<Action, UpgradeError> {
        let all_tables_ready = "NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srsubid = pg_subscription.oid AND srsubstate <> 'r')";
        let subscription = match assigned_stream_slot(to).await? {
            Some(slot) => Subscription::Anchored {
                has_password: password_file::exists(to).await?,
                has_stream_slot: confirmed_lsn(from, &slot).await?.is_some(),
            },
            None => match subscription_column::<bool>(to, all_tables_ready).await? {
                Some(synchronized) => Subscription::Direct {
                    can_anchor: synchronized && self.from.supports_anchors,
                },
                None => Subscription::Absent,
            },
        };
        Ok(decide(baseline::kept(self.to, to).await?, subscription))
    }

    /// Moves the anchor to the stream slot's confirmed position. The order matters: that position is read first, then
    /// `record_baseline` makes everything before it durable on the subscriber, and only then may the anchor pass it.
    async fn advance_anchor(&self, from: &Session, to: &Session) -> Result<(), UpgradeError> {
        let slot = assigned_stream_slot(to).await?.ok_or(UpgradeError::NoValue)?;
        let confirmed = confirmed_lsn(from, &slot).await?;
        let confirmed = confirmed.ok_or(UpgradeError::SlotMissingOrAhead { slot })?;
        record_baseline(to).await?;
        // The anchor is active while the server continues an advance that has timed out here.
        let sql = format!(
            "SELECT pg_replication_slot_advance(slot_name, '{confirmed}') FROM pg_replication_slots \
             WHERE slot_name = '{}' AND confirmed_flush_lsn <= '{confirmed}' AND NOT active",
            slot_name(self.database)
        );
        execute_sql(from, "advance the anchor slot", &sql).await
    }

    /// Gives the subscription a new stream slot. The password file is written only after the slot is assigned, so that
    /// no worker can connect to the previous slot.
    ///
    /// If this is interrupted, the subscription may stay disabled until the next `subscribe`.
    async fn restart_from_anchor(&self, from: &Session, to: &Session) -> Result<(), UpgradeError> {
        let slot = self.replace_stream_slot(from).await?;
        let was_enabled = subscription_column::<bool>(to, "subenabled").await? == Some(true);
        self.stop_worker(to).await?;
        execute_sql(to, ACTION, &self.assign_slot_sql(to, &slot).await?).await?;
        password_file::write(to, self.from).await?;
        if was_enabled {
            alter_subscription(to, "ENABLE").await?;
        }
        tracing::info!(
            database = self.database.name,
            slot,
            "replication starts from the anchor slot"
        );
        Ok(())
    }

    /// Replaces the database's stream slots with a copy of the anchor, and returns its name.
    async fn replace_stream_slot(&self, from: &Session) -> Result<String, UpgradeError> {
        let action = "copy the anchor slot";
        let (anchor, slot) = (slot_name(self.database), unused_stream_slot_name(self.database));
        drop_slots_where(from, self.database, &stream_slots(self.database)).await?;
        let copy = format!("SELECT pg_copy_logical_replication_slot('{anchor}', '{slot}')");
        execute_sql(from, action, &copy).await?;
        // A copy does not inherit `failover`.
        if find_slot(from, &anchor)
            .await?
            .as_ref()
            .is_some_and(is_failover_slot)
        {
            let sender = self.from.server.open_replication(&self.database.name).await?;
            execute_sql(
                &sender,
                action,
                &format!("ALTER_REPLICATION_SLOT {slot} (FAILOVER true)"),
            )
            .await?;
        }
        Ok(slot)
    }

    /// Disables the subscription, and terminates its workers until none is left.
    async fn stop_worker(&self, to: &Session) -> Result<(), UpgradeError> {
        alter_subscription(to, "DISABLE").await?;
        let terminate = "(SELECT count(pg_terminate_backend(pid)) FROM pg_stat_subscription WHERE subid = pg_subscription.oid)";
        let begun = Instant::now();
        while subscription_column::<u64>(to, terminate).await? != Some(0) {
            if begun.elapsed() > SQL_TIMEOUT {
                return Err(UpgradeError::SlotActive {
                    slot: slot_name(self.database),
                });
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Returns the statements that anchor a stopped subscription. They must run in one transaction.
    pub(super) async fn assign_slot_sql(&self, to: &Session, slot: &str) -> Result<String, UpgradeError> {
        Ok(format!(
            "ALTER SUBSCRIPTION {UPGRADE_OBJECT_NAME} CONNECTION {}; \
             ALTER SUBSCRIPTION {UPGRADE_OBJECT_NAME} SET (slot_name = '{slot}', {})",
            sql_literal(&self.anchored_conninfo(to).await?),
            commit_options(to).await?
        ))
    }

    async fn anchored_conninfo(&self, to: &Session) -> Result<String, UpgradeError> {
        let path = password_file::path(to).await?;
        Ok(self.from.conninfo_with(&self.database.name, ("passfile", &path)))
    }
}
