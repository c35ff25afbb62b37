//! Promotes a standby, and starts accepting writes once the first commit of its epoch is acknowledged.
//!
//! An *epoch* is a numbered period in which at most one node may be primary. A promotion requires a valid *lease*, the
//! time-limited permission to be that primary, and a *grant*: the Raft log entry that starts the epoch, names its
//! primary and reserves its timeline. The *kernel lease* is the packet filter that passes client traffic only while the
//! lease lasts.

use super::actions::background::spawn_background;
use super::actions::proposals::{propose_until_committed, record_event};
use super::consumer_slots;
use super::error::{PerformError, TaskError};
use super::node::{ManagedServer, Node, server_conf, server_of};
use super::restore;
use super::state::BackgroundTask;
use crate::integrations::HookEvent;
use agent_core::cluster::{Cause, ClusterState, Command, SyncRule};
use agent_core::ids::Epoch;
use agent_core::time::WallTime;
use agent_decide::node::{Conf, Grant, Outcome};
use agent_ports::wall_time::stamp as wall;
use agent_postgres::{PgError, ServerConf};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// A promotion that replays nothing for this long has failed, and the lease is released.
const PROMOTION_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one attempt to have the epoch's first commit acknowledged.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before the passwords are set. That needs a login, which a normal promotion avoids.
const SET_PASSWORDS_AFTER: Duration = Duration::from_millis(500);

/// Promotes the local standby and applies `conf`. If the promotion fails, the lease is released and the server is
/// killed.
pub(super) async fn promote(
    node: &Arc<Node>,
    server: &ManagedServer,
    grant: Grant,
    conf: Conf,
) -> Result<(), PerformError> {
    let mut applied = server.operation_lock.lock().await;
    let lease = node.lease.status();
    let state = node.consensus.state();
    if !(lease.valid() && lease.epoch == grant.epoch() && state.epoch == grant.epoch()) {
        return Err(PerformError::LeaseExpired(grant.epoch()));
    }
    node.run_hooks(HookEvent::BeforePromotion).await;
    if let Err(error) = node.lease.open_kernel_lease().await {
        // This node could hold the epoch but serve no clients, so let another node have the next one.
        node.note_stop(grant.epoch(), &format!("the promotion failed: {error}"));
        node.lease.stop_renewing(grant.epoch());
        server.fencer.kill_server(grant.epoch()).await;
        return Err(error.into());
    }
    // The server's configuration counts as unknown until the new one has been applied.
    applied.conf = None;
    let primary_conf = server_conf(&conf);
    let promoting = async {
        // First replay all the WAL that this node reported when it was chosen.
        if let Some(reported_wal_end) = state.granted_at {
            server
                .instance
                .standby()
                .replay_to(reported_wal_end, PROMOTION_STALL_TIMEOUT)
                .await?;
        }
        let wal_files = server.instance.wal_files();
        if let Some(parent) = grant.parent() {
            wal_files.check_parent_to_be(parent, grant.timeline()).await?;
        }
        let slots = consumer_slots::before_promotion(node, server, &state).await?;
        // Consumers connect as soon as recovery ends, so `synchronized_standby_slots` must be in effect by then.
        let standby_conf = ServerConf {
            synchronous_standby_names: SyncRule::unsatisfiable(),
            ..primary_conf.clone()
        };
        if server.instance.logical_slots().has_failover_slot().await? {
            server.instance.reloader().reconfigure(&standby_conf).await?;
        }
        // A consumer that may be ahead of this server would skip a commit that precedes the gap in the WAL.
        let first_conf = ServerConf {
            refuse_clients: primary_conf.refuse_clients || slots.are_exposed,
            ..primary_conf.clone()
        };
        if slots.are_exposed
            && let Err(error) = server.instance.reloader().reconfigure(&first_conf).await
        {
            tracing::warn!(%error, "could not reject clients during the promotion");
        }
        server
            .instance
            .promotion()
            .begin_promotion(grant.timeline(), grant.mark())
            .await?;
        // Apply the primary's configuration during the promotion. The outer `Ok` keeps its failure from canceling the
        // promotion.
        let configuring = async { Ok(server.instance.reloader().reconfigure(&first_conf).await) };
        let (position, mut configured) = tokio::try_join!(
            server
                .instance
                .promotion()
                .promote(grant.timeline(), grant.mark(), PROMOTION_STALL_TIMEOUT),
            configuring
        )?;
        if let Some(parent) = grant.parent() {
            wal_files.check_parent(parent, grant.timeline()).await?;
        }
        consumer_slots::after_promotion(server, &slots, position.lsn).await?;
        if first_conf != primary_conf {
            configured = server.instance.reloader().reconfigure(&primary_conf).await;
        }
        Ok::<_, PgError>((position, configured))
    };
    match promoting.await {
        Ok((position, configured)) => {
            tracing::info!(epoch = %grant.epoch(), %position, "promoted");
            agent_ports::failpoint::reach("promotion-completed");
            node.record(Outcome::ReinitRequested(false));
            match configured {
                Ok(_) => applied.conf = Some(conf),
                // The node loop applies the configuration in its next iteration.
                Err(error) => tracing::warn!(%error, "could not apply the new primary's configuration yet"),
            }
            // The data now defines this epoch's timeline history. Record that, and that it is not broken (`false`).
            node.set_data_state(Some(grant.epoch()), false).await?;
            // A promotion completes an in-place restore. If this fails, the node loop retries it.
            if let Err(error) = restore::keep_restored_data(node).await {
                tracing::warn!(%error, "could not remove the restore marker");
            }
            Ok(())
        }
        Err(error) => {
            if matches!(error, PgError::DamagedWal { .. }) {
                record_event(node, "wal-damaged", error.to_string());
                // Request a reinitialization, because PostgreSQL can keep rereading the damaged record instead of
                // streaming it again.
                node.record(Outcome::ReinitRequested(true));
            }
            // The server's state is unknown, so it must not keep running.
            node.note_stop(grant.epoch(), &format!("the promotion failed: {error}"));
            node.lease.stop_renewing(grant.epoch());
            server.fencer.kill_server(grant.epoch()).await;
            Err(error.into())
        }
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
        written = server.instance.promotion().write_epoch_row(epoch, FIRST_COMMIT_TIMEOUT) => written?,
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
    propose_until_committed(&node, open).await?;
    if !needs_roles && let Err(error) = server.instance.roles().ensure_roles().await {
        // The periodic check of the roles tries again.
        tracing::warn!(%error, "could not set the passwords of the agents' roles");
    }
    Ok(())
}
