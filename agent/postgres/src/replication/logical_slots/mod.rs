//! Keeps copies of the primary's logical slots on standbys, so that consumers keep their position after a failover.
//!
//! A standby periodically runs a *comparison*: it lists its own slots and the primary's (the *originals*), plans the
//! changes in `plan`, and executes them. How a copy is made depends on the version: see [`Method`]. `settings` derives
//! the server settings that the copies need.
//!
//! A standby has a slot only when PostgreSQL there can decode from the consumer's position, with the same attributes.
//! The argument is in "Logical consumers" in `docs/safety.md`.

mod catalog_horizon;
mod failover_option;
mod file_copy;
mod listing;
mod native;
mod ownership;
mod plan;
mod promotion;
mod settings;
mod sql_copy;
mod state_file;

pub(crate) use ownership::{consumer_slots, is_copy, mark_as_copy};
pub(crate) use settings::SlotSettings;
pub(crate) use state_file::{is_unusable_table_slot, remove_damaged_own_slots, restart_lsn, slot_names};

use crate::configuration::conf_text::sql_literal;
use crate::sql::session::Session;
use crate::{LogicalSlots, PgError, ServerConf};
use agent_core::view::{MissingSlots, SlotObstacle, Upstream};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use pg_formats::{Position, TimelineId};
use plan::{LogicalSlot, Method, Origin, SlotSyncPlan, Standby, plan};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const ACTION: &str = "synchronize the logical replication slots";
const SQL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the slots are compared with the primary's. It is half of this while there are any.
const SYNC_INTERVAL: Duration = Duration::from_secs(4);
/// The interval while something has just changed.
const SHORT_INTERVAL: Duration = Duration::from_millis(500);
/// Advancing a copy can be slow, because the server reads all WAL in between.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(300);

/// The standby's in-memory record of its copies.
#[derive(Default)]
pub(crate) struct LogicalSlotCopies(Mutex<CopyState>);

#[derive(Default)]
struct CopyState {
    /// Counts the calls of `reset`, after which a comparison that is still running must start nothing.
    resets: u64,
    last_comparison: Option<ComparisonStart>,
    /// Whether that comparison found a change, or a standby that did not follow the primary yet.
    is_changing: bool,
    /// The postmaster whose slots were last compared with the primary's.
    compared_postmaster: Option<i32>,
    /// The primary's slots that have no usable copy, each with the reason.
    missing: BTreeMap<String, SlotObstacle>,
    /// When a primary was last seen to have each slot.
    last_seen: BTreeMap<String, Instant>,
    /// The position that each original's consumer had confirmed then.
    confirmed: BTreeMap<String, Position>,
    /// The copies that could not be advanced that far, because replay was behind.
    awaiting_replay: BTreeSet<String>,
    /// Whether copies are being made.
    is_copying: bool,
    /// Whether the last comparison found that this standby gets no copies.
    is_excluded: bool,
    /// The postmaster that has synchronized copies although it gets no more.
    with_obsolete_copies: Option<i32>,
    /// The settings that were last written to the configuration.
    written: Option<SlotSettings>,
    /// The state of [`Method::Native`].
    horizon: Option<native::Horizon>,
    /// The state of [`Method::Sql`]: the tasks that are creating copies.
    creations: tokio::task::JoinSet<Result<(), PgError>>,
    /// The state of [`Method::Files`].
    files: file_copy::FileCopies,
}

/// When a comparison began, and for which postmaster.
#[derive(Clone, Copy)]
struct ComparisonStart {
    postmaster: Option<i32>,
    at: Instant,
}

/// One comparison of a standby's slots with the primary's.
struct Comparison {
    postmaster: Option<i32>,
    /// The value of `CopyState::resets` when it began.
    resets: u64,
    standby: Standby,
    local: Vec<LogicalSlot>,
    originals: Vec<LogicalSlot>,
    plan: SlotSyncPlan,
    /// Whether the standby has synchronized copies although it gets no more.
    has_obsolete_copies: bool,
}

impl CopyState {
    /// Stores the results of `comparison` with a primary on `timeline`.
    fn record(&mut self, comparison: &Comparison, timeline: TimelineId) {
        let Comparison {
            standby,
            local,
            originals,
            plan,
            ..
        } = comparison;
        self.last_seen = originals
            .iter()
            .map(|slot| (slot.name.clone(), Instant::now()))
            .collect();
        let confirmed = |slot: &LogicalSlot| {
            let lsn = slot.confirmed_lsn?;
            Some((slot.name.clone(), Position { timeline, lsn }))
        };
        self.confirmed = originals.iter().filter_map(confirmed).collect();
        self.awaiting_replay = plan.advance.iter().map(|slot| slot.name.clone()).collect();
        let missing = self.files.explain(plan.missing.clone());
        self.is_changing = self.missing != missing;
        self.missing = missing;
        // Copies of files are made at a server start, not while it runs.
        let creates_copies = !plan.create.is_empty() && standby.method != Method::Files;
        let is_in_progress =
            |slot: &LogicalSlot| slot.origin == Origin::Incomplete || (slot.synced && standby.can_decode);
        self.is_copying = creates_copies || local.iter().any(is_in_progress);
        self.is_excluded = standby.exclusion.is_some();
        self.with_obsolete_copies = comparison.postmaster.filter(|_| comparison.has_obsolete_copies);
    }
}

/// Whether a standby is meant to stream from another standby. A cascading standby can be excluded from getting copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cascading {
    Never,
    /// It gets copies while it streams from the primary.
    Sometimes,
    /// It counts as cascading while its source is down too, because removing the copies again would cost a restart.
    Normally,
}

impl LogicalSlotCopies {
    /// Stops making copies, and discards what was learned from the primary, once the server no longer follows it. A copy
    /// with the wrong attributes stays unusable.
    pub(crate) fn reset(&self) {
        let mut state = self.0.lock();
        let mut old = std::mem::take(&mut *state);
        old.missing.retain(|_, why| *why == SlotObstacle::Differs);
        *state = CopyState {
            resets: old.resets + 1,
            missing: old.missing,
            last_seen: old.last_seen,
            confirmed: old.confirmed,
            awaiting_replay: old.awaiting_replay,
            is_excluded: old.is_excluded,
            written: old.written,
            files: old.files.without_staged(),
            ..CopyState::default()
        };
    }

    /// Reports which slots the standby with the process ID `postmaster` lacks.
    pub(crate) fn missing(&self, postmaster: Option<i32>) -> MissingSlots {
        let state = self.0.lock();
        MissingSlots {
            names: state.missing.keys().cloned().collect(),
            at_start: state.files.has_staged(),
            has_obsolete_copies: postmaster.is_some() && state.with_obsolete_copies == postmaster,
            unchecked: state.compared_postmaster != postmaster,
            obstacles: state.missing.clone(),
            confirmed: state.confirmed.clone(),
        }
    }
}

impl LogicalSlots<'_> {
    fn method(self) -> Method {
        Method::of(self.instance.major())
    }

    fn state(&self) -> parking_lot::MutexGuard<'_, CopyState> {
        self.instance.slot_copies().0.lock()
    }

    /// Returns whether [`Self::synchronize`] should run again.
    #[must_use]
    pub fn is_comparison_due(self) -> bool {
        let (postmaster, state) = (self.instance.process().pid(), self.state());
        let interval = if state.is_changing {
            SHORT_INTERVAL
        } else if state.last_seen.is_empty() {
            SYNC_INTERVAL
        } else {
            SYNC_INTERVAL / 2
        };
        state
            .last_comparison
            .is_none_or(|last| last.postmaster != postmaster || last.at.elapsed() >= interval)
    }

    /// On a standby of `primary`, which is on `timeline`, makes, advances and drops the copies of its logical slots.
    /// `recorded` names the slots that the cluster state lists. Their copies are kept even if the primary lacks them.
    ///
    /// # Errors
    /// Returns the first failure. The next comparison tries again.
    pub async fn synchronize(
        self,
        primary: &Upstream,
        timeline: TimelineId,
        cascading: Cascading,
        recorded: &BTreeSet<String>,
    ) -> Result<(), PgError> {
        let (postmaster, resets) = (self.instance.process().pid(), self.state().resets);
        self.state().last_comparison = Some(ComparisonStart {
            postmaster,
            at: Instant::now(),
        });
        // While this standby has yet to follow the primary, the comparison is repeated at the short interval.
        self.state().is_changing = true;
        let Some(is_cascading) = self.counts_as_cascading(primary, cascading) else {
            return Ok(());
        };
        self.state().is_changing = false;
        let session = self
            .instance
            .sessions()
            .slot_session(postmaster, SQL_TIMEOUT)
            .await?;
        // A primary, or a server that cannot have logical slots, has nothing to compare.
        let Some(standby) = self.describe_standby(&session, is_cascading).await? else {
            self.state().compared_postmaster = postmaster;
            return Ok(());
        };
        let source = self.instance.remote_servers().open_source(primary).await?;
        let local = self.list(&session).await?;
        let originals = self.list(&source).await?;
        let local = self.with_origins(local, originals.clone()).await?;
        let has_obsolete_copies = has_obsolete_copies(&session, &standby, &local).await?;
        let comparison = Comparison {
            plan: plan(&standby, &local, &originals, recorded),
            postmaster,
            resets,
            standby,
            local,
            originals,
            has_obsolete_copies,
        };
        {
            let mut state = self.state();
            // The server has stopped following this primary meanwhile.
            if state.resets != resets {
                return Ok(());
            }
            state.record(&comparison, timeline);
        }
        self.execute_plan(comparison, &session, &source, primary).await
    }

    /// Returns whether this standby counts as streaming from another standby. `None` if it has yet to follow `primary`.
    fn counts_as_cascading(self, primary: &Upstream, cascading: Cascading) -> Option<bool> {
        let upstream = self.instance.conf_state().last_conf()?.upstream?;
        let streams_from_primary = upstream.host == primary.host && upstream.port == primary.port;
        match cascading {
            Cascading::Never if !streams_from_primary => None,
            Cascading::Never => Some(false),
            Cascading::Sometimes => Some(!streams_from_primary),
            Cascading::Normally => Some(true),
        }
    }

    /// Changes the copies as `comparison` has planned. `session` is local, and `source` is connected to `primary`.
    ///
    /// Only a failure to drop a copy ends this early. After any other, the remaining steps run, and the first error is
    /// returned.
    async fn execute_plan(
        self,
        comparison: Comparison,
        session: &Session,
        source: &Session,
        primary: &Upstream,
    ) -> Result<(), PgError> {
        let Comparison {
            postmaster,
            resets,
            standby,
            originals,
            plan,
            ..
        } = comparison;
        let mut result = Ok(());
        if standby.method == Method::Native {
            // This precedes the drops, so that the catalog rows are retained throughout.
            result = self
                .assist_native_sync(&plan, &originals, session, source, primary)
                .await;
        }
        drop_copies(session, &plan).await?;
        result = result.and(match standby.method {
            Method::Native => {
                if plan.wakes_worker {
                    // PostgreSQL's slot synchronization worker sleeps for up to 30 s if the slots were idle.
                    self.signal_sync_worker(Signal::SIGUSR1);
                }
                Ok(())
            }
            Method::Sql => self.create_copies(plan.create, plan.complete, resets).await,
            Method::Files => self.stage_due_slots(source, plan.create).await,
        });
        for slot in &plan.advance {
            result = result.and(self.advance(slot).await);
        }
        // A copy of files may have missed a vacuum of the catalog while the server was down, so it counts only once
        // advanced.
        let has_unverified_copies = standby.method == Method::Files && result.is_err();
        if !has_unverified_copies {
            self.state().compared_postmaster = postmaster;
        }
        result
    }

    /// Removes the obstacles to PostgreSQL's own synchronization. A temporary slot, the *horizon*, retains the catalog
    /// rows and WAL that the missing copies need, and originals that are behind their copies are advanced. Returns the
    /// first error, after trying all of that.
    async fn assist_native_sync(
        self,
        plan: &SlotSyncPlan,
        originals: &[LogicalSlot],
        session: &Session,
        source: &Session,
        primary: &Upstream,
    ) -> Result<(), PgError> {
        // The horizon needs a slot of its own.
        let waiting = if plan.has_spare_slot {
            &plan.create[..]
        } else {
            &[]
        };
        let mut result = self.provide_horizon(session, source, originals, waiting).await;
        for copy in &plan.ahead {
            result = result.and(self.advance_original(primary, copy).await);
        }
        result
    }

    /// Advances a copy to the position that the consumer has confirmed on the primary.
    async fn advance(self, slot: &LogicalSlot) -> Result<(), PgError> {
        // Up to version 15, this works only from the slot's own database.
        let session = self
            .instance
            .sessions()
            .session_in(&slot.database, SQL_TIMEOUT)
            .await?;
        let sql = format!(
            "SELECT '{0}' <= pg_last_wal_replay_lsn() AS is_replayed, \
             pg_replication_slot_advance(slot_name, least('{0}', pg_last_wal_replay_lsn())) AS advanced \
             FROM pg_replication_slots WHERE slot_name = {1} AND confirmed_flush_lsn < pg_last_wal_replay_lsn()",
            slot.confirmed_lsn.unwrap_or_default(),
            sql_literal(&slot.name)
        );
        if let Some(row) = session.rows(ACTION, &sql, ADVANCE_TIMEOUT).await?.optional()?
            && row.get::<bool>("is_replayed")?
        {
            self.state().awaiting_replay.remove(&slot.name);
        }
        Ok(())
    }
}

async fn drop_copies(session: &Session, plan: &SlotSyncPlan) -> Result<(), PgError> {
    for (name, why) in &plan.remove {
        tracing::info!(
            slot = name,
            why,
            "dropping the copy of a logical replication slot"
        );
        let drop = format!("SELECT pg_drop_replication_slot({})", sql_literal(name));
        session.execute(ACTION, &drop, SQL_TIMEOUT).await?;
    }
    Ok(())
}

/// Returns whether a cascading `standby` has synchronized copies that a restart would remove for good.
///
/// Where the operator has turned the synchronization on, the copies would return after each restart. A delayed standby
/// would receive no WAL after one, for as long as its delay.
async fn has_obsolete_copies(
    session: &Session,
    standby: &Standby,
    local: &[LogicalSlot],
) -> Result<bool, PgError> {
    let has_copies = local.iter().any(|slot| slot.synced && !slot.temporary);
    if standby.exclusion != Some(SlotObstacle::Cascading) || !has_copies {
        return Ok(false);
    }
    let is_synchronizing: bool = session
        .value(ACTION, "SHOW sync_replication_slots", SQL_TIMEOUT)
        .await?;
    Ok(!is_synchronizing)
}

/// Returns whether this is a delayed standby. The agent sets a delay of 1 ms only to override the operator's
/// `recovery_min_apply_delay`, so that value does not count.
fn is_delayed(conf: &ServerConf) -> bool {
    conf.apply_delay_ms > 1
}
