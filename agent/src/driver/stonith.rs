//! Operates the devices that power off another node's machine (STONITH): for failovers, for requests from other agents,
//! and for an operator's tests.
//!
//! The coordinator is the part of the Raft leader that runs failovers. An epoch is a numbered period with at most one
//! primary. The device's confirmation that the primary's machine is off is committed to the Raft log as a "proof".

use super::coordinator::Coordinator;
use super::node::Node;
use super::peers::{PeerError, Peers, call_with_timeout, envelope};
use agent_core::cluster::{ClusterState, Command, EventKind, Settings, StonithMode, StonithProof};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use agent_decide::cluster::PowerOffAttempt;
use agent_fencing::stonith::{Power, PowerOffProof};
use agent_ports::wall_time::stamp as wall_now;
use agent_ports::{DeviceTest, FenceDevices, ProposeError};
use futures::future::BoxFuture;
use proto::supervision::{FenceReply, FenceRequest};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a device may take to report the power state for an operator.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Added to the device's timeout when waiting for another agent.
const NETWORK_MARGIN: Duration = Duration::from_secs(1);
/// The timeout of one Raft proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that has reported within this time is alive again, so the power-off is not retried.
const ALIVE_WINDOW: Duration = Duration::from_secs(3);

impl Coordinator {
    /// Powers off the machine of `target` in the background, unless that is already in progress for this epoch.
    pub(super) fn power_off(self: &Arc<Self>, state: &ClusterState, target: NodeId, epoch: Epoch) {
        if !self.lock_inner().memory.begin_power_off(epoch) {
            return;
        }
        let power_off = PowerOff {
            coordinator: self.clone(),
            target,
            name: state.name_of(target),
            epoch,
            settings: state.settings.clone(),
        };
        tokio::spawn(power_off.run());
    }
}

/// The background task that powers off the machine of `target`, the primary of `epoch`.
struct PowerOff {
    coordinator: Arc<Coordinator>,
    target: NodeId,
    name: String,
    epoch: Epoch,
    settings: Settings,
}

impl PowerOff {
    async fn run(self) {
        let (name, epoch) = (self.name.as_str(), self.epoch);
        // Best effort makes all its attempts in this task. If STONITH is required, the coordinator starts another.
        let tries = match self.settings.stonith {
            StonithMode::BestEffort => self.settings.stonith_tries,
            StonithMode::None | StonithMode::Required => 1,
        };
        for attempt in 1..=tries {
            tracing::warn!(%epoch, name, attempt, "powering off the old primary's machine");
            let result = match self.attempt().await {
                Ok(()) => PowerOffAttempt::Succeeded,
                Err(error) if attempt < tries => PowerOffAttempt::Retrying(error),
                Err(error) => PowerOffAttempt::Failed(error),
            };
            self.record(&result).await;
            if !matches!(result, PowerOffAttempt::Retrying(_)) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(self.settings.stonith_pause_ms)).await;
            let report_age = self.coordinator.node.reports.age(self.target);
            if report_age.is_some_and(|age| age < ALIVE_WINDOW) {
                let now = self.coordinator.node.clock.now();
                self.coordinator.lock_inner().memory.abandon_power_off(epoch, now);
                return;
            }
        }
    }

    /// Operates the device once, and commits its confirmation.
    async fn attempt(&self) -> Result<(), String> {
        let (node, name, epoch) = (&self.coordinator.node, self.name.as_str(), self.epoch);
        let began = wall_now();
        let deadline = DeviceRequest::PowerOff.timeout(&self.settings);
        let confirmation = match node.stonith.power_off(name, deadline).await {
            Ok(confirmation) => confirmation,
            Err(error) => {
                tracing::error!(%epoch, name, %error, "could not power off the old primary's machine");
                return Err(error.to_string());
            }
        };
        tracing::warn!(%epoch, name, device = confirmation.device, "the old primary's machine is powered off");
        let proof = stonith_proof(node, self.target, epoch, began, confirmation);
        commit_proof(node, proof).await.map_err(|error| error.to_string())
    }

    /// Reports an attempt to the coordinator. Only the first failure becomes a cluster event.
    async fn record(&self, attempt: &PowerOffAttempt) {
        let (node, name, epoch) = (&self.coordinator.node, &self.name, self.epoch);
        let now = node.clock.now();
        let is_first_failure = self
            .coordinator
            .lock_inner()
            .memory
            .record_power_off(epoch, attempt, now);
        if is_first_failure && let Some(failure) = attempt.error() {
            let text = format!("{name}, the primary of epoch {epoch}: {failure}");
            let note = Command::note(EventKind::PowerOffFailed, text, wall_now());
            if let Err(error) = node.consensus.propose(note, PROPOSAL_TIMEOUT).await {
                tracing::debug!(%error, "could not record the STONITH failure");
            }
        }
        node.reports.notify_watchers();
    }
}

fn stonith_proof(
    node: &Node,
    target: NodeId,
    epoch: Epoch,
    began: WallTime,
    off: PowerOffProof,
) -> StonithProof {
    StonithProof {
        epoch,
        node: target,
        by: node.consensus.state().name_of(node.id()),
        device: off.device,
        exit_code: off.exit_code,
        output: off.output,
        began,
        at: wall_now(),
    }
}

/// Proposes the proof repeatedly until it is committed or rejected, or Raft stops.
async fn commit_proof(node: &Node, stonith_proof: StonithProof) -> Result<(), ProposeError> {
    let command = Command::RecordStonith {
        request: None,
        proof: Box::new(stonith_proof),
    };
    loop {
        match node.consensus.propose(command.clone(), PROPOSAL_TIMEOUT).await {
            Ok(_) => return Ok(()),
            Err(error @ (ProposeError::Rejected(_) | ProposeError::Stopped { .. })) => return Err(error),
            Err(error @ (ProposeError::NoLeader { .. } | ProposeError::Unknown { .. })) => {
                tracing::warn!(%error, "could not commit the power-off confirmation yet");
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// What an operator asks of a fence device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeviceRequest {
    /// Query the power state.
    Status,
    PowerOff,
}

impl DeviceRequest {
    fn timeout(self, settings: &Settings) -> Duration {
        match self {
            DeviceRequest::Status => STATUS_TIMEOUT,
            DeviceRequest::PowerOff => Duration::from_millis(settings.stonith_deadline_ms),
        }
    }
}

/// Executes `request` for the machine of `target`, with this node's devices.
pub(super) async fn run_device_request(node: &Node, target: NodeId, request: DeviceRequest) -> FenceReply {
    // The monotonic time measures the duration, and the wall-clock time goes into the proof.
    let (started, began) = (Instant::now(), wall_now());
    let state = node.consensus.state();
    let (name, timeout) = (state.name_of(target), request.timeout(&state.settings));
    let outcome = match request {
        DeviceRequest::Status => node.stonith.status(&name, timeout).await,
        DeviceRequest::PowerOff => {
            let result = node.stonith.power_off(&name, timeout).await;
            result.map(|off| (Power::Off, off))
        }
    };
    let elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    match outcome {
        Ok((power, device_result)) => {
            let mut error = String::new();
            let state = node.consensus.state();
            // If the machine was the primary's, commit the proof, which a failover may need.
            if request == DeviceRequest::PowerOff && state.holder == Some(target) {
                let stonith_proof = stonith_proof(node, target, state.epoch, began, device_result.clone());
                if let Err(failure) = commit_proof(node, stonith_proof).await {
                    error = failure.to_string();
                }
            }
            FenceReply {
                power: power.name().to_owned(),
                device: device_result.device,
                output: device_result.output,
                error,
                elapsed_ms,
            }
        }
        Err(error) => FenceReply {
            error: error.to_string(),
            elapsed_ms,
            ..FenceReply::default()
        },
    }
}

/// Gives the API access to the fence devices of all agents.
pub struct DriverDevices {
    node: Arc<Node>,
    peers: Peers,
}

impl DriverDevices {
    #[must_use]
    pub fn new(node: Arc<Node>) -> DriverDevices {
        DriverDevices {
            peers: Peers::new(&node.connector),
            node,
        }
    }

    /// Has the agent of node `by` execute `request` for the machine of `target`.
    async fn request_from(&self, by: NodeId, target: NodeId, request: DeviceRequest) -> DeviceTest {
        let state = self.node.consensus.state();
        let reply = if by == self.node.id() {
            Ok(run_device_request(&self.node, target, request).await)
        } else {
            let timeout = request.timeout(&state.settings) + NETWORK_MARGIN;
            match self.peers.client(&state, by) {
                None => Err(PeerError::UnknownAddress),
                Some(mut client) => {
                    let message = FenceRequest {
                        envelope: Some(envelope(&state, self.node.id(), by)),
                        node: target.0,
                        off: request == DeviceRequest::PowerOff,
                    };
                    call_with_timeout(timeout, client.fence(message)).await
                }
            }
        };
        let reply = reply.unwrap_or_else(|error| FenceReply {
            error: format!("the node's agent did not respond: {error}"),
            ..FenceReply::default()
        });
        DeviceTest {
            by,
            power: reply.power,
            device: reply.device,
            output: reply.output,
            error: reply.error,
            elapsed: Duration::from_millis(reply.elapsed_ms),
        }
    }
}

impl FenceDevices for DriverDevices {
    /// Has every other member query the power state of `target`, without powering it off.
    fn test(&self, target: NodeId) -> BoxFuture<'_, Vec<DeviceTest>> {
        let state = self.node.consensus.state();
        let others: Vec<NodeId> = state.members.keys().copied().filter(|by| *by != target).collect();
        let requests = others
            .into_iter()
            .map(move |by| self.request_from(by, target, DeviceRequest::Status));
        Box::pin(futures::future::join_all(requests))
    }

    fn turn_off(&self, target: NodeId, by: NodeId) -> BoxFuture<'_, DeviceTest> {
        Box::pin(self.request_from(by, target, DeviceRequest::PowerOff))
    }
}
