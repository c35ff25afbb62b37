//! Lets a promoted server accept writes, once the synchronous standbys have acknowledged its first commit.
//!
//! An *epoch* is the numbered period of one primary, which must hold the time-limited *lease*. The *kernel lease* is
//! the packet filter that passes client traffic only while the lease lasts. While the *write gate* is open, the node
//! reports that it is ready for clients that write.

use super::actions::proposals::propose_until_committed;
use super::consumer_slots;
use super::error::TaskError;
use super::node::{ManagedServer, Node, server_of};
use crate::integrations::HookEvent;
use agent_core::cluster::{Cause, ClusterState, Command};
use agent_core::ids::Epoch;
use agent_core::time::WallTime;
use agent_ports::trace::Traced;
use agent_ports::wall_time::stamp as wall;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of one attempt to have the epoch's first commit acknowledged.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before the passwords are set. That needs a login, which a normal promotion avoids.
const SET_PASSWORDS_AFTER: Duration = Duration::from_millis(500);

/// Makes the first commit of `epoch` and, once the synchronous standbys have acknowledged it, starts accepting writes
/// ("opens the write gate"). It then records that in the Raft log, and sets the roles' passwords.
pub(super) async fn open_gate(node: Arc<Node>, epoch: Epoch) -> Result<(), TaskError> {
    let server = server_of(&node)?;
    let state = node.consensus.state();
    let is_bootstrap = is_first_epoch(&state);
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

/// Returns whether the current epoch began with a newly created database, or with the adoption of an existing one.
fn is_first_epoch(state: &ClusterState) -> bool {
    state
        .history
        .back()
        .is_some_and(|record| matches!(record.cause, Cause::Creation | Cause::Adoption))
}

/// Sets the roles' passwords if the first commit is slow. This server may have missed a rotation, and the standbys that
/// must confirm the commit could then never log in.
async fn set_passwords_if_slow(server: &ManagedServer) -> ! {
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
