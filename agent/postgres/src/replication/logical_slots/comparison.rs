//! Runs one *comparison* of a standby's logical replication slots with the primary's, the *originals*.
//!
//! `synchronize` lists the slots of both servers, has `plan` decide what must change, and records the findings.
//! `execute_plan` then drops, creates and advances the standby's copies. How a copy is created depends on the `Method`:
//! by PostgreSQL itself (`Native`), by SQL, or from files.

use super::copy_state::ComparisonStart;
use super::plan::{LogicalSlot, Method, SlotSyncPlan, Standby, plan};
use super::{ACTION, ADVANCE_TIMEOUT, Cascading, SQL_TIMEOUT};
use crate::configuration::conf_text::sql_literal;
use crate::sql::session::Session;
use crate::{LogicalSlots, PgError};
use agent_core::view::{SlotObstacle, Upstream};
use nix::sys::signal::Signal;
use pg_formats::TimelineId;
use std::collections::BTreeSet;
use std::time::Instant;

/// One comparison of a standby's slots with the primary's.
pub(super) struct Comparison {
    pub(super) postmaster: Option<i32>,
    /// The value of `CopyState::resets` when it began.
    resets: u64,
    pub(super) standby: Standby,
    pub(super) local: Vec<LogicalSlot>,
    pub(super) originals: Vec<LogicalSlot>,
    pub(super) plan: SlotSyncPlan,
    /// Whether the standby has synchronized copies although it gets no more.
    pub(super) has_obsolete_copies: bool,
}

/// The server that a standby counts as streaming from.
enum Follows {
    /// The standby has yet to follow the primary, so there is nothing to compare.
    NotYet,
    Primary,
    Standby,
}

impl LogicalSlots<'_> {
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
        let is_cascading = match self.follows(primary, cascading) {
            Follows::NotYet => return Ok(()),
            Follows::Primary => false,
            Follows::Standby => true,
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
        if !self.record_unless_reset(&comparison, timeline) {
            return Ok(());
        }
        self.execute_plan(comparison, &session, &source, primary).await
    }

    fn follows(self, primary: &Upstream, cascading: Cascading) -> Follows {
        let conf = self.instance.conf_state().last_conf();
        let Some(upstream) = conf.and_then(|conf| conf.upstream) else {
            return Follows::NotYet;
        };
        let streams_from_primary = upstream.host == primary.host && upstream.port == primary.port;
        match cascading {
            Cascading::Never | Cascading::Sometimes if streams_from_primary => Follows::Primary,
            Cascading::Never => Follows::NotYet,
            Cascading::Sometimes | Cascading::Normally => Follows::Standby,
        }
    }

    /// Stores the findings, and returns whether it did. They are void if the server has stopped following this primary
    /// meanwhile.
    fn record_unless_reset(self, comparison: &Comparison, timeline: TimelineId) -> bool {
        let mut state = self.state();
        if state.resets != comparison.resets {
            return false;
        }
        state.record(comparison, timeline);
        true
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
