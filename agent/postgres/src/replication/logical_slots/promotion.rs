//! Makes a promoted standby's logical slots safe for their consumers.
//!
//! A consumer can receive WAL that the promoted standby never had. It then resumes from a position beyond the timeline
//! switch, and the server omits every commit before that position. Leaving that range of WAL unused prevents this.

use super::plan::Origin;
use super::sql_copy::CREATION_PREFIX;
use super::{ownership, state_file};
use crate::configuration::conf_text::sql_literal;
use crate::{LogicalSlots, PgError};
use nix::sys::signal::Signal;
use pg_formats::Lsn;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const ACTION: &str = "prepare the logical replication slots for a promotion";
const SQL_TIMEOUT: Duration = Duration::from_secs(5);

impl LogicalSlots<'_> {
    /// The minimum distance between the timeline switch and the first commit.
    pub const MIN_GAP_BYTES: u64 = 8 << 20;

    async fn run(self, sql: &str) -> Result<Vec<Vec<Option<String>>>, PgError> {
        self.instance
            .control_queries()
            .control_rows(ACTION, sql, SQL_TIMEOUT)
            .await
    }

    /// Stops copying, and drops the incomplete copies, with which a consumer would miss changes. Call this before and after a promotion,
    /// because the server may just be starting to create one.
    ///
    /// # Errors
    /// Fails unless they are gone.
    pub async fn drop_incomplete_copies(self) -> Result<(), PgError> {
        self.instance.slot_copies().reset();
        // Before 18.4, a promotion waits for the worker, which can be waiting for a transaction of the old primary.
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
        if self.run("SELECT 1 WHERE pg_is_in_recovery()").await?.is_empty() {
            let clear =
                |instance: &crate::Instance| ownership::set_incomplete(instance.data_dir(), &BTreeSet::new());
            self.instance.run_blocking(clear).await?;
        }
        Ok(())
    }

    /// Returns the slots with which the primary's consumers can continue here, each with its `failover` option, and the
    /// copies that differ from their originals.
    ///
    /// # Errors
    /// Fails if the data directory does not respond.
    pub async fn usable_and_differing(self) -> Result<(BTreeMap<String, bool>, BTreeSet<String>), PgError> {
        let list = |instance: &crate::Instance| {
            Ok(ownership::consumer_slots(
                instance.data_dir(),
                instance.major(),
                None,
            ))
        };
        let mut usable = self.instance.run_blocking(list).await?;
        let differing: BTreeSet<String> = self.state().missing.keys().cloned().collect();
        usable.retain(|name, _| !differing.contains(name));
        Ok((usable, differing))
    }

    /// Returns the copies of slots that were dropped before the primary listed its slots `names`, `age` ago. The periodic
    /// comparison may not have noticed that yet, and on a primary they would retain WAL forever.
    ///
    /// # Errors
    /// Fails if the data directory does not respond.
    pub async fn copies_except(self, names: &[String], age: Duration) -> Result<BTreeSet<String>, PgError> {
        let stored = self.stored().await?.into_iter();
        let synced = self
            .instance
            .run_blocking(|instance| Ok(state_file::synced_slots(instance.data_dir())));
        let synced = synced.await?;
        let state = self.state();
        let is_newer = |name: &String| {
            state
                .last_seen
                .get(name)
                .is_some_and(|at| Instant::now() - *at <= age)
        };
        let copies = stored
            .filter(|slot| slot.origin == Origin::Copy)
            .map(|slot| slot.name);
        Ok(copies
            .chain(synced)
            .filter(|name| !names.contains(name) && !is_newer(name))
            .collect())
    }

    /// Drops those of the logical slots `names` that are idle. PostgreSQL's own copies cannot be dropped on a standby.
    ///
    /// # Errors
    /// Fails if the server refuses.
    pub async fn drop_slots(self, names: &BTreeSet<String>) -> Result<(), PgError> {
        if names.is_empty() {
            return Ok(());
        }
        tracing::info!(?names, "dropping obsolete copies of logical replication slots");
        let drop_idle =
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active";
        self.run(&format!("{drop_idle} AND {}", is_one_of(names)))
            .await
            .map(drop)
    }

    /// Returns whether `synchronized_standby_slots` applies to any slot of this server.
    ///
    /// # Errors
    /// Fails if the data directory does not respond.
    pub async fn has_failover_slot(self) -> Result<bool, PgError> {
        Ok(self.stored().await?.iter().any(|slot| slot.failover))
    }

    async fn stored(self) -> Result<Vec<ownership::StoredSlot>, PgError> {
        let method = self.method();
        let list = move |instance: &crate::Instance| Ok(ownership::on_disk(instance.data_dir(), method));
        self.instance.run_blocking(list).await
    }

    /// Switches WAL segments until the gap is large enough, if the server has a logical slot. Call this right after a
    /// promotion at `fork`.
    pub async fn leave_wal_gap(self, fork: Lsn) -> Result<(), PgError> {
        self.state().missing.clear();
        if self.stored().await?.is_empty() {
            return Ok(());
        }
        let end = Lsn(fork.0 + Self::MIN_GAP_BYTES);
        // If the failover lost data, a slot copy can be ahead of this server. Drop it, so that its consumer gets an
        // error instead of silently missing changes.
        let sql = format!(
            "SELECT slot_name, pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
             WHERE slot_type = 'logical' AND NOT active AND (restart_lsn > '{fork}' OR confirmed_flush_lsn > '{end}')"
        );
        for row in self.run(&sql).await? {
            let slot = row.into_iter().next().flatten();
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

fn is_one_of(names: &BTreeSet<String>) -> String {
    let literals: Vec<String> = names.iter().map(|name| sql_literal(name)).collect();
    format!("slot_type = 'logical' AND slot_name IN ({})", literals.join(", "))
}
