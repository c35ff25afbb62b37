//! Promotes a standby. It accepts writes only later, once `first_commit` has completed.
//!
//! An *epoch* is a numbered period in which at most one node may be primary. A promotion requires a valid *lease*, the
//! time-limited permission to be that primary, and a *grant*: the Raft log entry that starts the epoch, names its
//! primary and reserves its timeline. The *kernel lease* is the packet filter that passes client traffic only while the
//! lease lasts.
//!
//! `PromotionProgress::next_step` orders the steps of a promotion, and each `Promoter` method performs one. The *slot
//! plan* says what happens to this node's copies of the old primary's logical replication slots.

use super::actions::proposals::record_event;
use super::consumer_slots;
use super::error::PerformError;
use super::node::{ManagedServer, Node, server_conf};
use super::restore;
use crate::integrations::HookEvent;
use agent_core::cluster::{ClusterState, EventKind, SlotPlan};
use agent_decide::node::{Conf, Grant, Outcome, PromotionProgress, PromotionStep, Recovery};
use agent_ports::trace::Traced;
use agent_postgres::PgError;
use pg_formats::Lsn;
use std::sync::Arc;
use std::time::Duration;

/// A promotion that replays nothing for this long has failed, and the lease is released.
const PROMOTION_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the remaining steps of the promotion, the last of which applies `conf`. A failure that leaves the server's
/// state unknown releases the lease and kills the server. After any other, the node loop continues the sequence.
pub(super) async fn promote(
    node: &Arc<Node>,
    server: &ManagedServer,
    grant: Grant,
    conf: Conf,
) -> Result<(), PerformError> {
    let mut applied = server.operation_lock.lock().await;
    let lease = node.lease.status();
    let state = node.consensus.state();
    let holds_lease = lease.valid() && lease.epoch == grant.epoch();
    if !holds_lease || state.epoch != grant.epoch() {
        return Err(PerformError::LeaseExpired(grant.epoch()));
    }
    // An earlier attempt may have stored its slot plan, and may have asked the server to end recovery.
    let (slots, has_begun) = server
        .instance
        .promotion()
        .stored_progress(grant.timeline())
        .await?;
    let mut promoter = Promoter {
        node,
        server,
        state: &state,
        grant,
        progress: PromotionProgress {
            applied: applied.conf.take(),
            slots,
            recovery: if has_begun {
                Recovery::Ending
            } else {
                Recovery::Running
            },
        },
    };
    while let Some(step) = promoter.progress.next_step(&conf) {
        let is_fatal = matches!(step, PromotionStep::Prepare | PromotionStep::EndRecovery(_));
        if let Err(error) = promoter.run(step).await {
            if is_fatal {
                node.note_stop(grant.epoch(), &format!("the promotion failed: {error}"));
                node.lease.stop_renewing(grant.epoch());
                server.fencer.kill_server(grant.epoch()).await;
            }
            return Err(error);
        }
    }
    applied.conf = Some(conf);
    agent_ports::failpoint::reach("promotion-completed");
    // A primary must not be reinitialized, so withdraw any pending request for that.
    node.record(Outcome::ReinitRequested(false));
    // The data now defines this epoch's timeline history.
    node.mark_following(grant.epoch()).await?;
    // A promotion completes an in-place restore. If this fails, the node loop retries it.
    if let Err(error) = restore::keep_restored_data(node).await {
        tracing::warn!(%error, "could not remove the restore marker");
    }
    Ok(())
}

/// Executes the steps of one promotion, and records their results in `progress`.
struct Promoter<'a> {
    node: &'a Arc<Node>,
    server: &'a ManagedServer,
    state: &'a ClusterState,
    grant: Grant,
    progress: PromotionProgress,
}

impl Promoter<'_> {
    async fn run(&mut self, step: PromotionStep) -> Result<(), PerformError> {
        match step {
            PromotionStep::Configure(conf) => {
                self.configure(&conf).detail("configure").await?;
                self.progress.applied = Some(conf);
            }
            PromotionStep::Prepare => {
                self.progress.slots = Some(self.prepare().detail("replay and plan the slots").await?);
                agent_ports::failpoint::reach("promotion-prepared");
            }
            PromotionStep::EndRecovery(conf) => {
                self.end_recovery(conf).detail("end recovery").await?;
                agent_ports::failpoint::reach("promotion-recovery-ended");
            }
            PromotionStep::SettleSlots { plan, fork } => {
                self.settle_slots(&plan, fork).detail("settle the slots").await?;
                self.progress.slots = None;
                agent_ports::failpoint::reach("promotion-slots-settled");
            }
        }
        Ok(())
    }

    /// Applies `conf` to the running server.
    async fn configure(&self, conf: &Conf) -> Result<(), PgError> {
        match self
            .server
            .instance
            .reloader()
            .reconfigure(&server_conf(conf))
            .await
        {
            // A terminated session that still exists exits before its next statement.
            Err(error @ PgError::SessionsRemain { .. }) if self.progress.slots.is_some() => {
                tracing::warn!(%error, "continuing the promotion");
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Replays the WAL that the grant counts on, checks its timeline, and stores the slot plan.
    async fn prepare(&self) -> Result<SlotPlan, PgError> {
        let (instance, timeline) = (&self.server.instance, self.grant.timeline());
        self.node.run_hooks(HookEvent::BeforePromotion).await;
        if let Some(reported_wal_end) = self.state.granted_at {
            let replayed = instance
                .standby()
                .replay_to(reported_wal_end, PROMOTION_STALL_TIMEOUT)
                .await;
            if let Err(error @ PgError::DamagedWal { .. }) = &replayed {
                record_event(self.node, EventKind::WalDamaged, error.to_string());
                // PostgreSQL can keep rereading the damaged record instead of streaming it again.
                self.node.record(Outcome::ReinitRequested(true));
            }
            replayed?;
        }
        if let Some(parent) = self.grant.parent() {
            instance.wal_files().check_parent_to_be(parent, timeline).await?;
        }
        let plan = consumer_slots::plan(self.node, self.server, self.state).await?;
        instance
            .promotion()
            .store_slot_plan(timeline, plan.clone())
            .await?;
        Ok(plan)
    }

    /// Promotes the server to the granted timeline, and applies `conf` concurrently.
    async fn end_recovery(&mut self, conf: Conf) -> Result<(), PerformError> {
        // `mark` is written to the new timeline's history file, and ties that timeline to this grant.
        let (instance, timeline, mark) = (&self.server.instance, self.grant.timeline(), self.grant.mark());
        self.node
            .lease
            .open_kernel_lease()
            .detail("open the kernel lease")
            .await?;
        instance
            .promotion()
            .begin_promotion(timeline, mark)
            .detail("request the promotion")
            .await?;
        // A later step repeats the configuration if it fails.
        let configuring = async { Ok(self.configure(&conf).await) };
        let promoting = instance
            .promotion()
            .promote(timeline, mark, PROMOTION_STALL_TIMEOUT);
        let (position, configured) = tokio::try_join!(promoting, configuring)?;
        if let Some(parent) = self.grant.parent() {
            instance.wal_files().check_parent(parent, timeline).await?;
        }
        tracing::info!(epoch = %self.grant.epoch(), %position, "promoted");
        self.progress.applied = configured.is_ok().then_some(conf);
        self.progress.recovery = Recovery::Ended(position.lsn);
        Ok(())
    }

    /// Reports and executes the slot plan on the server, which was promoted at `fork`. A failure is an error only if
    /// clients must not be admitted until the plan has been executed.
    async fn settle_slots(&self, plan: &SlotPlan, fork: Lsn) -> Result<(), PgError> {
        let instance = &self.server.instance;
        let (_, settled) = tokio::join!(
            consumer_slots::report(self.node, plan),
            instance.logical_slots().settle(plan, fork)
        );
        match settled {
            Err(error) if !plan.excludes_clients() => tracing::warn!(%error, "could not leave a WAL gap"),
            settled => settled?,
        }
        instance.promotion().remove_stored_progress().await
    }
}
