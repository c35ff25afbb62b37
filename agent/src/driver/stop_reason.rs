//! Records in the cluster's history why this node stopped being the primary. That takes three steps:
//!
//! 1. Whatever stops the primary *notes* its reason in memory (`Node::note_stop`). The first reason counts.
//! 2. Once the server is down, the reason is *taken* as a `StopReason`. That succeeds only once per epoch.
//! 3. `StopReason::record` adds the server's exit status and log, and proposes the text to Raft in the background.
//!
//! A failover never waits for that, and a switchover records nothing, unless the machine is shutting down.
//!
//! An *epoch* is the numbered period of one primary (the `holder`), which lasts while a majority renews its *lease*. To
//! *fence* the server is to make sure that it has stopped. The *guard* is a separate process that kills it when the
//! lease expires.

use super::actions::proposals::propose_until_committed;
use super::node::{ManagedServer, Node};
use agent_core::ids::Epoch;
use agent_core::view::PgObservation;
use agent_decide::node::REPLACED_DATA;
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
        let is_current_primary = state.epoch == epoch && state.holder == Some(node.id());
        if !is_current_primary {
            return None;
        }
        let was_accepting_writes = node.gate_open(epoch);
        // A suspended lease is past its deadline, but the server is only frozen and can still resume.
        let has_lease_expired = lease.epoch == epoch && !lease.valid() && !lease.suspended;
        // If the lease expired first, the decision has only seen the consequence.
        let why = if was_accepting_writes && has_lease_expired {
            LEASE_EXPIRED
        } else {
            why
        };
        StopReason::take_noted_or(node, epoch, why)
    }

    /// Takes the reason that was noted for `epoch`, if there is one and it has not been taken yet.
    fn take_noted(node: &Node, epoch: Epoch) -> Option<StopReason> {
        let why = node.lock_state().primary.take_stop_reason(epoch)?;
        Some(StopReason { epoch, why })
    }

    /// Like `take_noted`, but uses `default` if no reason was ever noted.
    fn take_noted_or(node: &Node, epoch: Epoch, default: &str) -> Option<StopReason> {
        let why = node.lock_state().primary.take_stop_reason_or(epoch, default)?;
        Some(StopReason { epoch, why })
    }

    /// Returns whether the server's exit status and log would give a wrong impression. Decisions supply their reasons
    /// as text, so the text is all that identifies one.
    fn is_server_evidence_misleading(&self) -> bool {
        // A kill at the end of the lease would look like a failure of the server.
        let was_killed_for_lease = self.why == LEASE_EXPIRED || self.why == GUARD_KILLED;
        // A replaced data directory says nothing about the server that has stopped.
        was_killed_for_lease || self.why == REPLACED_DATA
    }

    /// Appends why the server has failed, if that is known, and starts the proposal.
    pub(super) async fn record(mut self, node: &Arc<Node>, server: &ManagedServer) {
        if !self.is_server_evidence_misleading()
            && let Some(failure) = server_failure(node, server).await
        {
            self.why = format!("{}: {failure}", self.why);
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
async fn server_failure(node: &Node, server: &ManagedServer) -> Option<String> {
    let start_error = {
        let state = node.lock_state();
        let has_failed = state.memory.job_failed_at.is_some();
        state.work.last_error.clone().filter(|_| has_failed)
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
        // A clean shutdown records nothing, and neither may a later fence of the same epoch.
        FencedServer::ShutDownCleanly => {
            node.lock_state().primary.suppress_stop_reason(epoch);
            return;
        }
        // Without a noted reason, only the end of its lease can have stopped such a server.
        FencedServer::KilledWhileServing => StopReason::take_noted_or(node, epoch, LEASE_EXPIRED),
        FencedServer::NotServing => StopReason::take_noted(node, epoch),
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
    if let Some(reason) = StopReason::take_noted_or(node, epoch, why) {
        reason.record(node, server).await;
    }
}

/// Returns this node's last epoch, if the server has crashed as its primary and the history has no reason for that.
fn unexplained_crash(node: &Node, pg: &PgObservation) -> Option<Epoch> {
    let state = node.consensus.state();
    let control = pg.control?;
    let record = state.history.iter().rfind(|record| record.holder == node.id())?;
    // A clean shutdown would have changed the state in the control file.
    let has_crashed = control.state == ControlState::InProduction && pg.postmaster_pid.is_none();
    let is_of_epoch = control.newest_timeline() == record.timeline;
    (has_crashed && is_of_epoch && record.stop_reason.is_none()).then_some(record.epoch)
}
