//! Operates the devices that power off another node's machine (STONITH): for failovers, for requests from other agents,
//! and for an operator's tests.
//!
//! The coordinator is the part of the Raft leader that runs failovers. An epoch is a numbered period with at most one
//! primary. The device's confirmation that the primary's machine is off is committed to the Raft log as a "proof".

use super::coordinator::Coordinator;
use super::node::Node;
use super::peers::{PeerError, Peers, call_with_timeout, envelope};
use agent_core::cluster::{ClusterState, Command, StonithMode, StonithProof};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use agent_decide::cluster::StonithProgress;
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
        {
            // Mark an attempt as running (`ended` is `None`), and return if one already is.
            let memory = &mut self.lock_inner().memory;
            let progress = memory.stonith.take().filter(|progress| progress.epoch == epoch);
            // An epoch's first call gets a fresh record, which is marked as ended so that it does not count as running.
            let progress = progress.unwrap_or(StonithProgress {
                epoch,
                ended: Some(self.node.clock.now()),
                ..StonithProgress::default()
            });
            let in_progress = progress.ended.is_none();
            memory.stonith = Some(StonithProgress {
                ended: None,
                ..progress
            });
            if in_progress {
                return;
            }
        }
        let (coordinator, name) = (self.clone(), state.name_of(target));
        let settings = state.settings.clone();
        tokio::spawn(async move {
            // Best effort makes all its attempts in this task. If STONITH is required, the coordinator calls again.
            let tries = match settings.stonith {
                StonithMode::BestEffort => settings.stonith_tries,
                StonithMode::None | StonithMode::Required => 1,
            };
            let deadline = Duration::from_millis(settings.stonith_deadline_ms);
            let pause = Duration::from_millis(settings.stonith_pause_ms);
            for attempt in 1..=tries {
                // Pause before a retry, and give up if the node has reported again.
                if attempt > 1 {
                    tokio::time::sleep(pause).await;
                    if coordinator
                        .node
                        .reports
                        .age(target)
                        .is_some_and(|age| age < ALIVE_WINDOW)
                    {
                        break;
                    }
                }
                tracing::warn!(%epoch, name, attempt, "powering off the old primary's machine");
                if coordinator
                    .attempt(target, &name, epoch, deadline, tries == attempt)
                    .await
                {
                    break;
                }
            }
        });
    }

    /// Makes one attempt. Returns whether the machine is off and the proof is committed.
    async fn attempt(
        &self,
        target: NodeId,
        name: &str,
        epoch: Epoch,
        deadline: Duration,
        is_last_attempt: bool,
    ) -> bool {
        let started = wall_now();
        let outcome = self.node.stonith.power_off(name, deadline).await;
        let failure = match outcome {
            // The device has confirmed the power-off. The attempt can still fail to commit that.
            Ok(confirmation) => {
                tracing::warn!(%epoch, name, device = confirmation.device, "the old primary's machine is powered off");
                commit_proof(
                    &self.node,
                    stonith_proof(&self.node, target, epoch, started, confirmation),
                )
                .await
                .err()
                .map(|error| error.to_string())
            }
            Err(error) => {
                tracing::error!(%epoch, name, %error, "could not power off the old primary's machine");
                Some(error.to_string())
            }
        };
        let is_proven_off = failure.is_none();
        let is_first_failure = self.record_attempt(epoch, failure.as_ref(), is_proven_off || is_last_attempt);
        // Only the first failure becomes a cluster event.
        if let Some(failure) = failure.filter(|_| is_first_failure) {
            let text = format!("{name}, the primary of epoch {epoch}: {failure}");
            let note = Command::Note {
                kind: "turn-off-failed".to_owned(),
                text,
                at: wall_now(),
            };
            if let Err(error) = self.node.consensus.propose(note, PROPOSAL_TIMEOUT).await {
                tracing::debug!(%error, "could not record the STONITH failure");
            }
        }
        self.node.reports.notify_watchers();
        is_proven_off
    }
    /// Records an attempt's result. `ended` is whether the background task makes no further attempt. Returns whether
    /// this is the first failure in this epoch.
    fn record_attempt(&self, epoch: Epoch, failure: Option<&String>, ended: bool) -> bool {
        let now = self.node.clock.now();
        let mut inner = self.lock_inner();
        let progress = inner.memory.stonith.as_mut();
        let Some(progress) = progress.filter(|progress| progress.epoch == epoch) else {
            return false;
        };
        let is_first_failure = progress.failure.is_none() && failure.is_some();
        progress.tries += 1;
        progress.failure = failure.cloned();
        progress.ended = ended.then_some(now);
        is_first_failure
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

/// Uses this node's devices to query the power state of `target` or, with `off`, to power it off.
pub(super) async fn run_device_request(node: &Node, target: NodeId, off: bool) -> FenceReply {
    // The monotonic time measures the duration, and the wall-clock time goes into the proof.
    let started = (Instant::now(), wall_now());
    let state = node.consensus.state();
    let name = state.name_of(target);
    let outcome = if off {
        let deadline = Duration::from_millis(state.settings.stonith_deadline_ms);
        let result = node.stonith.power_off(&name, deadline).await;
        result.map(|off| (Power::Off, off))
    } else {
        node.stonith.status(&name, STATUS_TIMEOUT).await
    };
    let elapsed_ms = u64::try_from(started.0.elapsed().as_millis()).unwrap_or(u64::MAX);
    match outcome {
        Ok((power, device_result)) => {
            let mut error = String::new();
            let state = node.consensus.state();
            // If the machine was the primary's, commit the proof, which a failover may need.
            if off && state.holder == Some(target) {
                let stonith_proof =
                    stonith_proof(node, target, state.epoch, started.1, device_result.clone());
                if let Err(failure) = commit_proof(node, stonith_proof).await {
                    error = failure.to_string();
                }
            }
            FenceReply {
                power: power_name(power).to_owned(),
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

fn power_name(power: Power) -> &'static str {
    match power {
        Power::On => "on",
        Power::Off => "off",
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

    /// Has the agent of node `by` query the power state of `target` or, with `off`, power it off.
    async fn request_from(&self, by: NodeId, target: NodeId, off: bool) -> DeviceTest {
        let state = self.node.consensus.state();
        let reply = if by == self.node.id() {
            Ok(run_device_request(&self.node, target, off).await)
        } else {
            let device_timeout = match off {
                true => Duration::from_millis(state.settings.stonith_deadline_ms),
                false => STATUS_TIMEOUT,
            };
            match self.peers.client(&state, by) {
                None => Err(PeerError::UnknownAddress),
                Some(mut client) => {
                    let request = FenceRequest {
                        envelope: Some(envelope(&state, self.node.id(), by)),
                        node: target.0,
                        off,
                    };
                    call_with_timeout(device_timeout + NETWORK_MARGIN, client.fence(request)).await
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
            .map(move |by| self.request_from(by, target, false));
        Box::pin(futures::future::join_all(requests))
    }

    fn turn_off(&self, target: NodeId, by: NodeId) -> BoxFuture<'_, DeviceTest> {
        Box::pin(self.request_from(by, target, true))
    }
}
