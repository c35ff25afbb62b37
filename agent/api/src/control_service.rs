//! The control service's dependencies, and helpers for proposing changes.

use super::refusal;
use super::visits::{Told, Visits};
use agent_core::cluster::{Applied, ClusterState, Command, FailoverRisk, UPGRADE_LEVEL, failover_risk};
use agent_core::ids::NodeId;
use agent_core::time::WallTime;
use agent_ports::{Consensus, FenceDevices, Overview, ServerHere};
use proto::control as wire;
use proto::control::control_server::ControlServer;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Response, Status};

/// How long a command may take to be committed and applied.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(10);
const ANNOUNCE_DEADLINE: Duration = Duration::from_secs(2);

/// Serves `pgctl` requests on any node.
pub struct ControlService {
    pub(super) consensus: Arc<dyn Consensus>,
    pub(super) overview: Arc<dyn Overview>,
    pub(super) devices: Arc<dyn FenceDevices>,
    pub(super) server: Arc<dyn ServerHere>,
    pub(super) visits: Arc<Visits>,
}

impl ControlService {
    #[must_use]
    pub fn new(
        consensus: Arc<dyn Consensus>,
        overview: Arc<dyn Overview>,
        devices: Arc<dyn FenceDevices>,
        server: Arc<dyn ServerHere>,
        visits: Arc<Visits>,
    ) -> ControlService {
        ControlService {
            consensus,
            overview,
            devices,
            server,
            visits,
        }
    }

    /// Wraps the service for tonic's router.
    #[must_use]
    pub fn into_server(self) -> ControlServer<ControlService> {
        ControlServer::new(self)
    }

    pub(super) async fn propose(&self, command: Command) -> Result<Applied, Status> {
        self.consensus
            .propose(command, PROPOSE_DEADLINE)
            .await
            .map_err(refusal::of_propose)
    }

    pub(super) async fn change(&self, command: Command) -> Result<Response<wire::Change>, Status> {
        let told = Told::command(&command);
        let applied = self.propose(command).await?;
        self.wait_until_visible().await;
        let mut response = Response::new(wire::Change {
            changed: applied != Applied::Unchanged,
        });
        response.extensions_mut().insert(told);
        Ok(response)
    }

    pub(super) async fn wait_until_visible(&self) {
        super::visibility::wait_until_visible(self.consensus.as_ref(), self.overview.as_ref()).await;
    }

    /// Records an event for a change that was made outside the log, and waits until the reports that follow it are visible.
    pub(super) async fn announce(&self, kind: &str, text: String) {
        let event = Command::Note {
            kind: kind.to_owned(),
            text,
            at: agent_ports::wall_time::stamp(),
        };
        // The change has been made, with or without a majority.
        if self.consensus.propose(event, ANNOUNCE_DEADLINE).await.is_ok() {
            self.wait_until_visible().await;
        }
    }

    /// Converts the end time of a pause or of maintenance. Zero means no end time.
    pub(super) fn ends_at(&self, unix_ms: u64) -> Result<Option<WallTime>, Status> {
        if unix_ms > 0 {
            understood(&self.consensus.state(), "pauses with an end time")?;
        }
        Ok(Some(WallTime(unix_ms)).filter(|_| unix_ms > 0))
    }

    pub(super) fn risk_of(&self, state: &ClusterState, to: NodeId) -> FailoverRisk {
        failover_risk(
            state,
            &self.overview.view(),
            |node| self.overview.report_age(node),
            to,
        )
    }
}

/// Rejects the use of feature `what` unless the cluster has reached `UPGRADE_LEVEL`.
pub(super) fn understood(state: &ClusterState, what: &str) -> Result<(), Status> {
    if state.level >= UPGRADE_LEVEL {
        return Ok(());
    }
    Err(refusal::conflict(
        "not-understood-by-all",
        format!("not every agent supports {what}"),
        "Upgrade the agents that \"pgctl status\" lists as outdated.",
    ))
}
