//! Makes a promoted standby's logical slots safe for their consumers. Most of them are *copies* of the former primary's
//! slots, which the standby has compared with the originals periodically. A copy is *incomplete* while it begins after
//! its consumer's position.
//!
//! `list_for_promotion` describes the slots before the promotion, the caller derives a `SlotPlan` from that, and
//! `settle` executes the plan afterward.
//!
//! A consumer can receive WAL that the promoted standby never had. It then resumes from a position beyond the *fork*,
//! the timeline switch, and the server omits every commit before that position. Leaving that range of WAL unused, as a
//! *gap*, prevents this.

use super::ownership::StoredSlot;
use super::plan::Origin;
use super::sql_copy::CREATION_PREFIX;
use super::{CopyState, ownership, state_file};
use crate::configuration::conf_text::sql_literal;
use crate::{LogicalSlots, PgError};
use agent_core::cluster::{LocalSlot, LocalSlotKind, SlotPlan};
use nix::sys::signal::Signal;
use pg_client::Rows;
use pg_formats::Lsn;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

const ACTION: &str = "prepare the logical replication slots for a promotion";
const SQL_TIMEOUT: Duration = Duration::from_secs(5);

/// A copy that was last compared before this is advanced at a promotion. An ordinary failover is quicker.
const OUTDATED_AFTER: Duration = Duration::from_secs(8);
/// How long clients wait for all those copies.
const ADVANCE_LIMIT: Duration = Duration::from_secs(10);

impl LogicalSlots<'_> {
    async fn run(self, sql: &str) -> Result<Rows, PgError> {
        self.instance
            .control_queries()
            .control_rows(ACTION, sql, SQL_TIMEOUT)
            .await
    }

    /// Stops copying, and drops the incomplete copies, with which a consumer would miss changes. Call this before and
    /// after a promotion, because the server may just be starting to create one.
    ///
    /// # Errors
    /// Fails unless they are gone.
    async fn drop_incomplete_copies(self) -> Result<(), PgError> {
        self.instance.slot_copies().reset();
        // Before 18.4, a promotion waits for the slot synchronization worker, which can be waiting for a transaction of
        // the old primary.
        self.signal_sync_worker(Signal::SIGTERM);
        let listed = self
            .instance
            .run_blocking(|instance| ownership::incomplete(instance.data_dir()));
        let Some(names) = listed.await?.filter(|names| !names.is_empty()) else {
            return Ok(());
        };
        let slots = format!("pg_replication_slots WHERE {}", is_one_of(&names));
        let terminate = format!(
            "SELECT pg_terminate_backend(pid, 1000) FROM pg_stat_activity \
             WHERE starts_with(query, '{CREATION_PREFIX}') OR pid IN (SELECT active_pid FROM {slots})"
        );
        self.run(&terminate).await?;
        self.run(&format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM {slots}"
        ))
        .await?;
        let is_standby: bool = self.run("SELECT pg_is_in_recovery()").await?.value()?;
        if !is_standby {
            let clear =
                |instance: &crate::Instance| ownership::set_incomplete(instance.data_dir(), &BTreeSet::new());
            self.instance.run_blocking(clear).await?;
        }
        Ok(())
    }

    /// Stops copying, and lists this standby's logical slots. `listing_age` is the time since the previous primary last
    /// listed its own.
    ///
    /// # Errors
    /// Fails if the data directory does not respond.
    pub async fn list_for_promotion(
        self,
        listing_age: Option<Duration>,
    ) -> Result<BTreeMap<String, LocalSlot>, PgError> {
        if let Err(error) = self.drop_incomplete_copies().await {
            tracing::warn!(%error, "could not drop the incomplete copies of logical replication slots yet");
        }
        let method = self.method();
        let read = self.instance.run_blocking(move |instance| {
            let doubtful = incomplete_or_synced_slots(instance.data_dir())?;
            Ok((ownership::on_disk(instance.data_dir(), method), doubtful))
        });
        let (valid, doubtful) = read.await?;
        // A doubtful slot counts as unusable, unless the loop below finds it among the valid ones.
        let unusable = LocalSlot {
            kind: LocalSlotKind::UnusableCopy,
            ..LocalSlot::default()
        };
        let mut slots = BTreeMap::from_iter(doubtful.into_iter().map(|name| (name, unusable)));
        let state = self.state();
        for slot in valid {
            let local = describe_slot(&slot, &state, listing_age);
            slots.insert(slot.name, local);
        }
        Ok(slots)
    }

    /// Carries out `plan` on a server that was promoted at `fork`. PostgreSQL's own copies cannot be dropped earlier.
    ///
    /// # Errors
    /// Clients must not be admitted after a failure. The call can be repeated.
    pub async fn settle(self, plan: &SlotPlan, fork: Lsn) -> Result<(), PgError> {
        self.drop_incomplete_copies().await?;
        self.state().missing.clear();
        if !plan.dropped.is_empty() {
            tracing::info!(names = ?plan.dropped, "dropping logical replication slots");
            // A consumer that is still exiting makes this fail.
            let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
            self.run(&format!("{sql} WHERE {}", is_one_of(&plan.dropped)))
                .await?;
        }
        // The gap comes first, because this server's own subscriptions commit meanwhile.
        if plan.gap_bytes > 0 {
            self.leave_wal_gap(fork, plan.gap_end(fork)).await?;
        }
        let deadline = Instant::now() + ADVANCE_LIMIT;
        for (slot, confirmed) in &plan.advanced {
            if let Err(error) = self.advance_outdated(slot, fork.min(*confirmed), deadline).await {
                tracing::warn!(slot, %error, "could not advance a logical replication slot; its consumer may receive old changes again");
            }
        }
        Ok(())
    }

    async fn advance_outdated(self, slot: &str, to: Lsn, deadline: Instant) -> Result<(), PgError> {
        let slot = sql_literal(slot);
        let sql = format!(
            "SELECT database FROM pg_replication_slots WHERE slot_name = {slot} AND confirmed_flush_lsn < '{to}'"
        );
        let Some(database) = self.run(&sql).await?.optional_value::<String>()? else {
            return Ok(());
        };
        let session = self
            .instance
            .sessions()
            .session_in(&database, SQL_TIMEOUT)
            .await?;
        let left = deadline.saturating_duration_since(Instant::now());
        let sql = format!(
            "SET statement_timeout = {}; SELECT pg_replication_slot_advance({slot}, '{to}')",
            left.as_millis().max(1)
        );
        session.execute(ACTION, &sql, left + SQL_TIMEOUT).await
    }

    /// Switches WAL segments until the insert position has reached `end`.
    async fn leave_wal_gap(self, fork: Lsn, end: Lsn) -> Result<(), PgError> {
        // If the failover lost data, a slot copy can be ahead of this server. Drop it, so that its consumer gets an
        // error instead of silently missing changes.
        let sql = format!(
            "SELECT slot_name, pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
             WHERE slot_type = 'logical' AND NOT active AND (restart_lsn > '{fork}' OR confirmed_flush_lsn > '{end}')"
        );
        for row in self.run(&sql).await? {
            let slot: String = row.get("slot_name")?;
            tracing::warn!(
                slot,
                "dropped a logical replication slot that needs WAL beyond this server's"
            );
        }
        // `pg_switch_wal` does nothing in an empty segment, so write a restore point record first.
        let sql = format!(
            "SELECT pg_create_restore_point('pgctl_promotion'), pg_switch_wal() WHERE pg_current_wal_insert_lsn() < '{end}'"
        );
        // Repeat until the insert position has reached `end`, when the statement returns no row.
        while !self.run(&sql).await?.is_empty() {}
        Ok(())
    }
}

/// Combines a slot on disk with the results of the last comparison in `state`.
fn describe_slot(slot: &StoredSlot, state: &CopyState, listing_age: Option<Duration>) -> LocalSlot {
    // The time since this standby last saw the original on the primary.
    let seen_age = state.last_seen.get(&slot.name).map(Instant::elapsed);
    let kind = match slot.origin {
        Origin::Own => LocalSlotKind::Own,
        Origin::Copy if !state.missing.contains_key(&slot.name) => LocalSlotKind::Copy,
        Origin::Copy | Origin::Incomplete => LocalSlotKind::UnusableCopy,
    };
    LocalSlot {
        kind,
        failover: slot.failover,
        is_newer_than_listing: seen_age
            .zip(listing_age)
            .is_some_and(|(seen, listed)| seen <= listed),
        is_outdated: seen_age.is_none_or(|age| age > OUTDATED_AFTER)
            || state.awaiting_replay.contains(&slot.name),
    }
}

/// Returns the existing slots that are incomplete copies, or that PostgreSQL has synchronized.
fn incomplete_or_synced_slots(data_dir: &Path) -> Result<Vec<String>, PgError> {
    let mut names = Vec::from_iter(ownership::incomplete(data_dir)?.unwrap_or_default());
    names.extend(state_file::synced_slots(data_dir));
    names.retain(|name| state_file::slots_dir(data_dir).join(name).exists());
    Ok(names)
}

/// Returns an SQL condition on `pg_replication_slots` for the logical slots `names`.
fn is_one_of(names: &BTreeSet<String>) -> String {
    let literals: Vec<String> = names.iter().map(|name| sql_literal(name)).collect();
    format!("slot_type = 'logical' AND slot_name IN ({})", literals.join(", "))
}
