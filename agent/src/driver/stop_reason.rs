//! Records in the cluster's history why this node stopped being the primary.
//!
//! Whatever ends an epoch first *notes* its reason in memory. Once the server is down, the reason is completed with the
//! server's exit status and log, and proposed in the background until the cluster has it. A failover never waits for
//! that, and a switchover records nothing, unless the machine is shutting down.
//!
//! An *epoch* is the numbered period of one primary, which lasts while a majority renews its *lease*. To *fence* the
//! server is to make sure that it has stopped. The *guard* is a separate process that kills it when the lease expires.

use super::actions::proposals::propose_until_committed;
use super::node::{ManagedServer, Node};
use agent_core::ids::Epoch;
use agent_core::view::PgObservation;
use agent_ports::wall_time::stamp as wall;
use pg_formats::ControlState;
use std::sync::Arc;

const LEASE_EXPIRED: &str =
    "the agent could not renew the lease with a majority of the voters, so the server was killed";
const AGENT_WAS_DOWN: &str =
    "PostgreSQL stopped while its agent was not running, as after a crash of the agent or the machine";
const GUARD_KILLED: &str = "the agent was not running, so its guard killed the server when the lease ended";

impl Node {
    /// Notes why this node ends `epoch`. Call it before the server is killed. Never blocks.
    pub fn note_stop(&self, epoch: Epoch, why: &str) {
        self.lock_state().primary.note_stop(epoch, why);
    }
}

/// The reason for an epoch's end, before it is recorded.
pub(super) struct StopReason {
    epoch: Epoch,
    why: String,
}

impl StopReason {
    /// Returns the reason to record for a fence that was decided because of `why`. Call it before the lease is
    /// released. Returns `None` if the fence does not end this node's epoch, or the end is already explained.
    pub(super) fn of_fence(node: &Node, epoch: Epoch, why: &str) -> Option<StopReason> {
        let (state, lease) = (node.consensus.state(), node.lease.status());
        if (state.epoch, state.holder) != (epoch, Some(node.id())) {
            return None;
        }
        // If the lease expired first, the decision has only seen the consequence.
        let has_expired = node.gate_open(epoch) && lease.epoch == epoch && !lease.valid() && !lease.suspended;
        StopReason::take(node, epoch, if has_expired { LEASE_EXPIRED } else { why })
    }

    /// Returns the noted reason, or else `why`. Returns `None` on each later call for `epoch`.
    fn take(node: &Node, epoch: Epoch, why: &str) -> Option<StopReason> {
        let primary = &mut node.lock_state().primary;
        primary.note_stop(epoch, why);
        primary
            .take_stop_reason(epoch)
            .map(|why| StopReason { epoch, why })
    }

    /// Adds what the stopped server has left behind, and starts the proposal.
    pub(super) async fn record(mut self, node: &Arc<Node>, server: &ManagedServer) {
        // The guard's kill at the end of the lease would look like a failure of the server, and other data would mislead.
        if ![LEASE_EXPIRED, GUARD_KILLED, agent_decide::node::REPLACED_DATA].contains(&self.why.as_str())
            && let Some(cause) = cause_on_server(node, server).await
        {
            self.why = format!("{}: {cause}", self.why);
        }
        let StopReason { epoch, why } = self;
        tracing::info!(%epoch, why, "this node has stopped being the primary");
        propose(node, epoch, &why);
    }
}

/// Records in the background why `epoch` ends. The first reason counts.
pub(super) fn propose(node: &Arc<Node>, epoch: Epoch, why: &str) {
    let Some(command) = node.consensus.state().stop_reason_command(epoch, why, wall()) else {
        return;
    };
    let node = node.clone();
    tokio::spawn(async move {
        if let Err(error) = propose_until_committed(&node, command).await {
            tracing::warn!(%error, "could not record why the primary stopped");
        }
    });
}

/// Returns why the server could not be started, or else why it has exited.
async fn cause_on_server(node: &Node, server: &ManagedServer) -> Option<String> {
    let start_error = {
        let state = node.lock_state();
        state.memory.job_failed_at.and(state.work.last_error.clone())
    };
    match start_error {
        Some(error) => Some(error),
        None => server.instance.lifecycle().describe_exit().await,
    }
}

/// What a completed fence has stopped.
#[derive(Clone, Copy)]
pub(super) enum FencedServer {
    ShutDownCleanly,
    /// A primary that had accepted writes was killed.
    KilledWhileServing,
    NotServing,
}

/// Records a completed fence of `epoch` that no decision has explained.
pub(super) fn record_fence(node: &Arc<Node>, epoch: Epoch, fenced: FencedServer) {
    let reason = match fenced {
        // A clean shutdown records nothing. Taking the reason keeps a later fence from recording one.
        FencedServer::ShutDownCleanly => {
            StopReason::take(node, epoch, LEASE_EXPIRED);
            return;
        }
        // Without a noted reason, only the end of its lease can have stopped such a server.
        FencedServer::KilledWhileServing => StopReason::take(node, epoch, LEASE_EXPIRED),
        FencedServer::NotServing => {
            let noted = node.lock_state().primary.take_stop_reason(epoch);
            noted.map(|why| StopReason { epoch, why })
        }
    };
    let Some(reason) = reason else { return };
    let node = node.clone();
    tokio::spawn(async move {
        if let Some(server) = &node.server {
            reason.record(&node, server).await;
        }
    });
}

/// At the agent's start: explains this node's last epoch, if its server went down as a primary in the meantime.
pub(super) async fn record_stop_without_agent(node: &Arc<Node>, server: &ManagedServer, pg: &PgObservation) {
    let Some(epoch) = unexplained_crash(node, pg) else {
        return;
    };
    let why = match agent_fencing::guard::has_killed(server.instance.state_dir(), epoch) {
        true => GUARD_KILLED,
        false => AGENT_WAS_DOWN,
    };
    if let Some(reason) = StopReason::take(node, epoch, why) {
        reason.record(node, server).await;
    }
}

/// Returns this node's last epoch, if the server has crashed as its primary and the history has no reason for that.
fn unexplained_crash(node: &Node, pg: &PgObservation) -> Option<Epoch> {
    let state = node.consensus.state();
    let control = pg.control?;
    let record = state.history.iter().rfind(|record| record.holder == node.id())?;
    let has_crashed = control.state == ControlState::InProduction && pg.postmaster_pid.is_none();
    let is_of_epoch = control.newest_timeline() == record.timeline;
    (has_crashed && is_of_epoch && record.stop_reason.is_none()).then_some(record.epoch)
}
