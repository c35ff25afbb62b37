//! Promotes a standby, and starts accepting writes once the first commit of its epoch is acknowledged.
//!
//! An *epoch* is a numbered period in which at most one node may be primary. A promotion requires a valid *lease*, the
//! time-limited permission to be that primary, and a *grant*: the Raft log entry that starts the epoch, names its
//! primary and reserves its timeline. The *kernel lease* is the packet filter that passes client traffic only while the
//! lease lasts.
//!
//! `PromotionProgress::next_step` orders the steps of a promotion, and each `Promoter` method performs one. The *slot
//! plan* says what happens to this node's copies of the old primary's logical replication slots.

use super::actions::background::spawn_background;
use super::actions::proposals::{propose_until_committed, record_event};
use super::consumer_slots;
use super::error::{PerformError, TaskError};
use super::node::{ManagedServer, Node, server_conf, server_of};
use super::restore;
use super::state::BackgroundTask;
use crate::integrations::HookEvent;
use agent_core::cluster::{Cause, ClusterState, Command, EventKind, SlotPlan};
use agent_core::ids::Epoch;
use agent_core::time::WallTime;
use agent_decide::node::{Conf, Grant, Outcome, PromotionProgress, PromotionStep, Recovery};
use agent_ports::trace::Traced;
use agent_ports::wall_time::stamp as wall;
use agent_postgres::PgError;
use pg_formats::Lsn;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// A promotion that replays nothing for this long has failed, and the lease is released.
const PROMOTION_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one attempt to have the epoch's first commit acknowledged.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before the passwords are set. That needs a login, which a normal promotion avoids.
const SET_PASSWORDS_AFTER: Duration = Duration::from_millis(500);

/// Runs the remaining steps of the promotion, the last of which applies `conf`. A failure that leaves the server's state
/// unknown releases the lease and kills the server. After any other, the node loop continues the sequence.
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

/// Once per epoch and agent start: completes the timeline history in the operator's WAL archive.
pub(super) fn archive_history(node: &Arc<Node>, server: &ManagedServer, state: &ClusterState) {
    let (epoch, current) = (state.epoch, state.timeline);
    if !node.gate_open(epoch) || node.lock_state().primary.history_archived == Some(epoch) {
        return;
    }
    // The earliest timeline in the recorded history of primaries. Later timeline IDs were chosen by pgctl.
    let first = state.history.iter().find_map(|record| record.position);
    let first = first.map_or(current, |position| position.timeline);
    let (instance, task_node) = (server.instance.clone(), node.clone());
    spawn_background(node, BackgroundTask::ArchiveHistory, async move {
        instance
            .wal_archiver()
            .archive_history_files(first, current)
            .await?;
        task_node.lock_state().primary.history_archived = Some(epoch);
        Ok(())
    });
}

/// Sets the roles' passwords if the first commit is slow. This server may have missed a rotation, and the standbys that
/// must confirm the commit could then never log in.
async fn set_passwords_if_slow(server: &ManagedServer) -> Infallible {
    tokio::time::sleep(SET_PASSWORDS_AFTER).await;
    if let Err(error) = server.instance.roles().ensure_roles().await {
        tracing::debug!(%error, "could not set the passwords of the agents' roles");
    }
    std::future::pending().await
}

/// Returns the time to record for the start of writes. The history subtracts the time of the grant from it, which comes
/// from another node's wall clock. So it is derived from that time and this node's monotonic clock, if possible.
fn opening_time(node: &Node, state: &ClusterState) -> WallTime {
    let seen = node
        .lock_state()
        .primary
        .epoch_seen
        .filter(|(epoch, _)| *epoch == state.epoch);
    match state.history.back().zip(seen) {
        Some((record, (_, seen_at))) => record.opening_time(
            node.clock.now().since(seen_at),
            wall(),
            state.settings.timing.promise(),
        ),
        None => wall(),
    }
}

/// Makes the first commit of `epoch` and, once the synchronous standbys have acknowledged it, starts accepting writes
/// ("opens the write gate"). It then records that in the Raft log, and sets the roles' passwords.
pub(super) async fn open_gate(node: Arc<Node>, epoch: Epoch) -> Result<(), TaskError> {
    let server = server_of(&node)?;
    let state = node.consensus.state();
    // A cluster's first epoch begins with a newly created database, or with the adoption of an existing one.
    let is_bootstrap = state
        .history
        .back()
        .is_some_and(|record| matches!(record.cause, Cause::Creation | Cause::Adoption));
    if is_bootstrap {
        // An adopted server skips the promotion, which is what normally opens the kernel lease.
        node.lease.open_kernel_lease().await?;
    }
    // `state.promotion` is set once a write of this epoch has been acknowledged, so finding it set here means that the
    // agent has restarted. The roles then exist, and a catalog lock could block this login.
    let needs_roles = is_bootstrap && state.promotion.is_none();
    if needs_roles {
        server.instance.roles().ensure_roles().await?;
    }
    let lsn = tokio::select! {
        written = server.instance.promotion().write_epoch_row(epoch, FIRST_COMMIT_TIMEOUT).step("first commit") => written?,
        never = set_passwords_if_slow(server) => match never {},
    };
    let lease = node.lease.status();
    if !(lease.epoch == epoch && lease.valid()) {
        return Err(TaskError::LeaseExpired(epoch));
    }
    node.set_write_gate(Some(epoch));
    node.lock_state().primary.promoted = Some(epoch);
    node.run_hooks(HookEvent::Promotion).await;
    node.wake_loop.notify_one();
    node.report_now.notify_one();
    tracing::info!(%epoch, %lsn, "accepting writes: the first commit of this epoch was acknowledged");
    // Record in the Raft log that this epoch accepts writes.
    let open = Command::OpenClientGate {
        epoch,
        timeline: state.timeline,
        lsn,
        at: opening_time(&node, &state),
    };
    consumer_slots::record_losses(&node, server, &state).await?;
    propose_until_committed(&node, open).await?;
    if !needs_roles && let Err(error) = server.instance.roles().ensure_roles().await {
        // The periodic check of the roles tries again.
        tracing::warn!(%error, "could not set the passwords of the agents' roles");
    }
    Ok(())
}
