//! Operates the STONITH devices: for the coordinator's failovers, for requests from other agents, and for an operator's
//! tests.

use super::coordinator::Coordinator;
use super::node::Node;
use super::peers::{Peers, envelope, within};
use agent_core::cluster::{ClusterState, Command, StonithMode, StonithProof};
use agent_core::decide::cluster::StonithProgress;
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use agent_fencing::stonith::{Off, Power};
use agent_ports::wall_time::stamp as wall;
use agent_ports::{DeviceTest, FenceDevices, ProposeError};
use futures::future::BoxFuture;
use proto::supervision::{FenceReply, FenceRequest};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a device may take to report the power state for an operator.
const STATUS: Duration = Duration::from_secs(5);
/// Added to the device's timeout when waiting for another agent.
const ON_THE_WAY: Duration = Duration::from_secs(1);
/// The timeout of one Raft proposal.
const PROPOSAL: Duration = Duration::from_secs(5);
/// A node that has reported within this time is alive again, so the power-off is not retried.
const ALIVE: Duration = Duration::from_secs(3);

impl Coordinator {
    /// Powers off the machine of `target` in the background. At most one attempt per epoch runs at a time.
    pub(super) fn turn_off(self: &Arc<Self>, state: &ClusterState, target: NodeId, epoch: Epoch) {
        {
            let memory = &mut self.desk().memory;
            let progress = memory.stonith.take().filter(|progress| progress.epoch == epoch);
            let progress = progress.unwrap_or(StonithProgress {
                epoch,
                ended: Some(self.node.clock.now()),
                ..StonithProgress::default()
            });
            let under_way = progress.ended.is_none();
            memory.stonith = Some(StonithProgress {
                ended: None,
                ..progress
            });
            if under_way {
                return;
            }
        }
        let (coordinator, name) = (self.clone(), state.name_of(target));
        let settings = state.settings.clone();
        tokio::spawn(async move {
            let tries = match settings.stonith {
                StonithMode::BestEffort => settings.stonith_tries,
                StonithMode::None | StonithMode::Required => 1,
            };
            let deadline = Duration::from_millis(settings.stonith_deadline_ms);
            let pause = Duration::from_millis(settings.stonith_pause_ms);
            for attempt in 1..=tries {
                if attempt > 1 {
                    tokio::time::sleep(pause).await;
                    if coordinator
                        .node
                        .reports
                        .age(target)
                        .is_some_and(|age| age < ALIVE)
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
        last: bool,
    ) -> bool {
        let begun = wall();
        let outcome = self.node.stonith.turn_off(name, deadline).await;
        let failure = match outcome {
            Ok(off) => {
                tracing::warn!(%epoch, name, device = off.device, "the old primary's machine is powered off");
                record(&self.node, proof(&self.node, target, epoch, begun, off))
                    .await
                    .err()
            }
            Err(error) => {
                tracing::error!(%epoch, name, %error, "could not power off the old primary's machine");
                Some(error.to_string())
            }
        };
        let off = failure.is_none();
        let first = self.note_attempt(epoch, failure.as_ref(), off || last);
        if let Some(failure) = failure.filter(|_| first) {
            let text = format!("{name}, the primary of epoch {epoch}: {failure}");
            let note = Command::Note {
                kind: "turn-off-failed".to_owned(),
                text,
                at: wall(),
            };
            if let Err(error) = self.node.consensus.propose(note, PROPOSAL).await {
                tracing::debug!(%error, "could not record the STONITH failure");
            }
        }
        self.node.reports.announce();
        off
    }
    /// Records an attempt's result. Returns whether it is the first failure in this epoch.
    fn note_attempt(&self, epoch: Epoch, failure: Option<&String>, ended: bool) -> bool {
        let now = self.node.clock.now();
        let mut desk = self.desk();
        let progress = desk.memory.stonith.as_mut();
        let Some(progress) = progress.filter(|progress| progress.epoch == epoch) else {
            return false;
        };
        let first = progress.failure.is_none() && failure.is_some();
        progress.tries += 1;
        progress.failure = failure.cloned();
        progress.ended = ended.then_some(now);
        first
    }
}

fn proof(node: &Node, target: NodeId, epoch: Epoch, began: WallTime, off: Off) -> StonithProof {
    StonithProof {
        epoch,
        node: target,
        by: node.consensus.state().name_of(node.id()),
        device: off.device,
        exit_code: off.exit_code,
        output: off.output,
        began,
        at: wall(),
    }
}

/// Proposes the proof repeatedly until it is committed or rejected, or Raft stops.
async fn record(node: &Node, proof: StonithProof) -> Result<(), String> {
    let command = Command::RecordStonith {
        request: None,
        proof: Box::new(proof),
    };
    loop {
        match node.consensus.propose(command.clone(), PROPOSAL).await {
            Ok(_) => return Ok(()),
            Err(error @ (ProposeError::Rejected(_) | ProposeError::Stopped { .. })) => {
                return Err(error.to_string());
            }
            Err(error) => tracing::warn!(%error, "could not commit the power-off confirmation yet"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Uses this node's devices to query the power state of `target` or, with `off`, to power it off.
pub(super) async fn use_devices(node: &Node, target: NodeId, off: bool) -> FenceReply {
    let begun = (Instant::now(), wall());
    let state = node.consensus.state();
    let name = state.name_of(target);
    let outcome = if off {
        let deadline = Duration::from_millis(state.settings.stonith_deadline_ms);
        let turned = node.stonith.turn_off(&name, deadline).await;
        turned.map(|off| (Power::Off, off))
    } else {
        node.stonith.status(&name, STATUS).await
    };
    let elapsed_ms = u64::try_from(begun.0.elapsed().as_millis()).unwrap_or(u64::MAX);
    match outcome {
        Ok((power, said)) => {
            let mut error = String::new();
            let state = node.consensus.state();
            if off && state.holder == Some(target) {
                let proof = proof(node, target, state.epoch, begun.1, said.clone());
                error = record(node, proof).await.err().unwrap_or_default();
            }
            FenceReply {
                power: power_name(power).to_owned(),
                device: said.device,
                output: said.output,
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

    async fn ask(&self, by: NodeId, target: NodeId, off: bool) -> DeviceTest {
        let state = self.node.consensus.state();
        let reply = if by == self.node.id() {
            Ok(use_devices(&self.node, target, off).await)
        } else {
            let device = match off {
                true => Duration::from_millis(state.settings.stonith_deadline_ms),
                false => STATUS,
            };
            match self.peers.client(&state, by) {
                None => Err("the node's address is unknown".to_owned()),
                Some(mut client) => {
                    let request = FenceRequest {
                        envelope: Some(envelope(&state, self.node.id(), by)),
                        node: target.0,
                        off,
                    };
                    within(device + ON_THE_WAY, client.fence(request)).await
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
    fn test(&self, target: NodeId) -> BoxFuture<'_, Vec<DeviceTest>> {
        let state = self.node.consensus.state();
        let others: Vec<NodeId> = state.members.keys().copied().filter(|by| *by != target).collect();
        let asked = others.into_iter().map(move |by| self.ask(by, target, false));
        Box::pin(futures::future::join_all(asked))
    }

    fn turn_off(&self, target: NodeId, by: NodeId) -> BoxFuture<'_, DeviceTest> {
        Box::pin(self.ask(by, target, true))
    }
}
