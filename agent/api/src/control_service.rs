//! The control service's dependencies, and helpers for proposing changes.

use super::errors;
use super::request_state::{AuditDetail, RequestState};
use agent_core::cluster::{
    Applied, ClusterState, Command, EventKind, FailoverRisk, UPGRADE_LEVEL, failover_risk,
};
use agent_core::ids::NodeId;
use agent_core::time::WallTime;
use agent_ports::{Consensus, FenceDevices, LocalServerControl, Overview};
use proto::control as wire;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Response, Status};

/// How long a command may take to be committed and applied.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(10);
/// How long `announce` waits for its event to be committed.
const ANNOUNCE_DEADLINE: Duration = Duration::from_secs(2);

/// Serves `pgctl` requests on any node.
pub struct ControlService {
    pub(super) consensus: Arc<dyn Consensus>,
    /// The latest status report of each node.
    pub(super) overview: Arc<dyn Overview>,
    /// The devices that can power off a node's machine.
    pub(super) devices: Arc<dyn FenceDevices>,
    pub(super) server: Arc<dyn LocalServerControl>,
    pub(super) request_state: Arc<RequestState>,
}

impl ControlService {
    #[must_use]
    pub fn new(
        consensus: Arc<dyn Consensus>,
        overview: Arc<dyn Overview>,
        devices: Arc<dyn FenceDevices>,
        server: Arc<dyn LocalServerControl>,
        request_state: Arc<RequestState>,
    ) -> ControlService {
        ControlService {
            consensus,
            overview,
            devices,
            server,
            request_state,
        }
    }

    pub(super) async fn propose(&self, command: Command) -> Result<Applied, Status> {
        self.consensus
            .propose(command, PROPOSE_DEADLINE)
            .await
            .map_err(errors::from_propose_error)
    }

    /// Commits `command`, waits until it is visible, and builds the response with the detail for the audit record.
    pub(super) async fn change(&self, command: Command) -> Result<Response<wire::Change>, Status> {
        let audit_detail = AuditDetail::command(&command);
        let applied = self.propose(command).await?;
        self.wait_until_visible().await;
        let mut response = Response::new(wire::Change {
            changed: applied != Applied::Unchanged,
        });
        response.extensions_mut().insert(audit_detail);
        Ok(response)
    }

    pub(super) async fn wait_until_visible(&self) {
        super::visibility::wait_until_visible(self.consensus.as_ref(), self.overview.as_ref()).await;
    }

    pub(super) async fn wait_until_left_sync_set(&self, node: NodeId) {
        super::visibility::wait_until_left_sync_set(self.consensus.as_ref(), self.overview.as_ref(), node)
            .await;
    }

    /// Records an event for a change that was made outside the Raft log, and waits until the node reports that follow
    /// it are visible.
    pub(super) async fn announce(&self, kind: EventKind, text: String) {
        let event = Command::note(kind, text, agent_ports::wall_time::stamp());
        // The change has already been made, so a failure to record the event is ignored.
        if self.consensus.propose(event, ANNOUNCE_DEADLINE).await.is_ok() {
            self.wait_until_visible().await;
        }
    }

    /// Converts the end time of a pause or of maintenance. Zero means no end time.
    pub(super) fn parse_end_time(&self, unix_ms: u64) -> Result<Option<WallTime>, Status> {
        if unix_ms > 0 {
            require_upgrade_level(&self.consensus.state(), "pauses with an end time")?;
        }
        Ok((unix_ms > 0).then_some(WallTime(unix_ms)))
    }

    pub(super) fn assess_failover(&self, state: &ClusterState, to: NodeId) -> FailoverRisk {
        failover_risk(
            state,
            &self.overview.view(),
            |node| self.overview.report_age(node),
            to,
        )
    }
}

/// Rejects the use of `feature` unless the cluster's feature level (the protocol version that all agents understand)
/// has reached `UPGRADE_LEVEL`.
pub(super) fn require_upgrade_level(state: &ClusterState, feature: &str) -> Result<(), Status> {
    if state.level >= UPGRADE_LEVEL {
        return Ok(());
    }
    Err(errors::conflict(
        "not-understood-by-all",
        format!("not every agent supports {feature}"),
        "Upgrade the agents that \"pgctl status\" lists as outdated.",
    ))
}
