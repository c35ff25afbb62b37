//! Supports PostgreSQL's own synchronization of slots, from version 17 on.
//!
//! PostgreSQL persists a copy once the standby has the WAL, the catalog rows and a consistent snapshot. Of the first two,
//! it knows only what a local slot retains. It would therefore wait for the consumer even if the slot is a second old.
//! But the original has retained its rows on the primary, and thus on every standby. So until the copy exists, the agent
//! holds a temporary slot with the original's `catalog_xmin` and, if the standby has that WAL, its `restart_lsn`.

use super::plan::LogicalSlot;
use super::{ACTION, ADVANCE_TIMEOUT, SQL_TIMEOUT, catalog_horizon};
use crate::configuration::conf_text::sql_literal;
use crate::configuration::owned_settings::SLOT_SYNC_DATABASE;
use crate::replication::walsender::Walsender;
use crate::sql::session::Session;
use crate::{LogicalSlots, PgError};
use agent_core::view::Upstream;
use nix::sys::signal::Signal;
use pg_formats::Lsn;

/// The name prefix of a [`Horizon`].
pub(super) const HORIZON_PREFIX: &str = "pgctl_horizon_";

/// A temporary slot that retains what the primary's `slots` need. It ends with the connection.
pub(super) struct Horizon {
    name: String,
    slots: Vec<String>,
    /// Its `catalog_xmin` and `restart_lsn`.
    position: Option<(u64, Option<Lsn>)>,
    connection: Walsender,
}

impl LogicalSlots<'_> {
    /// Keeps a [`Horizon`] for those of the primary's slots `originals` that are `waiting` for a copy.
    pub(super) async fn provide_horizon(
        self,
        session: &Session,
        primary: &Session,
        originals: &[LogicalSlot],
        waiting: &[LogicalSlot],
    ) -> Result<(), PgError> {
        let (current, resets) = {
            let mut state = self.state();
            (state.horizon.take(), state.resets)
        };
        // Every slot can use the horizon, directly or through the copy of another.
        let oldest = originals
            .iter()
            .filter(|slot| !slot.lost)
            .map(|slot| slot.restart_lsn)
            .min();
        let Some(oldest) = oldest.filter(|_| !waiting.is_empty()) else {
            return Ok(());
        };
        if catalog_horizon::was_rewritten_since(primary, oldest).await? {
            return Ok(());
        }
        let slots: Vec<String> = waiting.iter().map(|slot| slot.name.clone()).collect();
        let Some(catalog_xmin) = catalog_horizon::oldest(primary, &slots, Vec::new()).await? else {
            return Ok(());
        };
        let starts: Vec<Lsn> = waiting.iter().map(|slot| slot.restart_lsn).collect();
        let restart_lsn = self.instance.run_blocking(move |instance| {
            let redo = instance.data_directory().existing_control()?.file.redo;
            let has_wal = |start: &Lsn| instance.logical_slots().has_wal(*start, redo).unwrap_or(false);
            Ok(starts
                .into_iter()
                .filter(|start| *start < redo)
                .filter(has_wal)
                .min())
        });
        let position = (catalog_xmin, restart_lsn.await?);
        let current = current.filter(|it| slots.iter().all(|name| it.slots.contains(name)));
        let is_new = current.is_none();
        let update = async {
            let mut horizon = match current {
                Some(current) => current,
                None => {
                    let name = format!("{HORIZON_PREFIX}{:08x}", rand::random::<u32>());
                    let mut connection = self.instance.slots().local_walsender().await?;
                    connection
                        .row(&format!("CREATE_REPLICATION_SLOT {name} TEMPORARY PHYSICAL"))
                        .await?;
                    Horizon {
                        name,
                        slots,
                        position: None,
                        connection,
                    }
                }
            };
            if horizon.position.replace(position) != Some(position) {
                horizon
                    .connection
                    .retain(&horizon.name, position.0, position.1)
                    .await?;
            }
            Ok(horizon)
        };
        let horizon = update
            .await
            .map_err(|error| catalog_horizon::failure(HORIZON_PREFIX, &error))?;
        // The server ignores a transaction ID that it has not replayed yet. Temporary copies from before have a later
        // horizon, and end only with the worker, which the server restarts.
        let sql = format!(
            "SELECT (SELECT count(pg_terminate_backend(active_pid)) FROM pg_replication_slots \
             WHERE {is_new} AND synced AND temporary) \
             FROM pg_replication_slots WHERE slot_name = '{}' AND catalog_xmin IS NOT NULL",
            horizon.name
        );
        let is_set = !session.rows(ACTION, &sql, SQL_TIMEOUT).await?.is_empty();
        let mut state = self.state();
        state.horizon = Some(horizon).filter(|_| is_set && state.resets == resets);
        Ok(())
    }

    /// Advances an idle slot of `primary` to its `copy`, whose position the consumer confirmed to an earlier primary.
    /// PostgreSQL synchronizes no slot while a copy is ahead.
    pub(super) async fn advance_original(
        self,
        primary: &Upstream,
        copy: &LogicalSlot,
    ) -> Result<(), PgError> {
        let credentials = self.instance.credentials();
        let target = self
            .instance
            .remote_servers()
            .upstream_target(primary, &credentials.replication_user)
            .await?;
        let target = target
            .with("password", credentials.replication_password.expose())
            .with("dbname", SLOT_SYNC_DATABASE);
        let session =
            Session::open(&target, format!("{}:{}", primary.host, primary.port), SQL_TIMEOUT).await?;
        let sql = format!(
            "SELECT pg_catalog.pg_replication_slot_advance(slot_name, '{0}') FROM pg_catalog.pg_replication_slots \
             WHERE slot_name = {1} AND NOT active AND confirmed_flush_lsn < '{0}'",
            copy.confirmed_lsn.unwrap_or_default(),
            sql_literal(&copy.name)
        );
        session.execute(ACTION, &sql, ADVANCE_TIMEOUT).await
    }

    /// Signals the synchronization worker, if there is one.
    pub(super) fn signal_sync_worker(self, signal: Signal) {
        for child in self.instance.process().children() {
            if child.is_one_of(&["slotsync worker"]) {
                child.signal(signal);
            }
        }
    }
}
