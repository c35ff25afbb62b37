//! Models the executor of a major upgrade, the task on the primary that drives it (`upgrade/executor.rs`, `cutover.rs`,
//! `pg_upgrade.rs` and `new_agent.rs`).
//!
//! The only modeled property of the new cluster is whether it accepts clients. Logical replication is not modeled, and
//! `pg_upgrade` copies the files. An upgrade with `transfer` set uses `pg_upgrade`, and any other uses logical
//! replication. An epoch is one term of a primary.

use super::pooler::{Owner, Pause};
use crate::clock::{MS, Time};
use crate::postgres::RunState;
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::{ClusterState, Command, Upgrade, UpgradeCommand, UpgradePhase, UpgradeRequest};
use agent_core::ids::{Epoch, NodeId, RequestId};
use std::collections::BTreeSet;

/// The time limit for switching clients between the clusters.
const CUTOVER_WITHIN: Time = 5_000 * MS;
/// How long `pg_upgrade` takes.
const PG_UPGRADE: Time = 500 * MS;

/// The new version's data directory on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Conversion {
    #[default]
    Missing,
    Empty,
    Partial,
    Complete,
}

#[derive(Debug, Default)]
pub struct NewCluster {
    upgrade: RequestId,
    /// The number of the last accepted change of client access.
    sequence: u64,
    /// Whether the new cluster is set to accept clients.
    serves: bool,
    /// The nodes on which the new cluster's agent has stopped.
    stopped: BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
pub struct Executor {
    stage: Stage,
    stopping_since: Option<Time>,
}

/// The epoch and the number of the last change of client access that a step has seen.
type Basis = (Epoch, u64);

#[derive(Debug, Clone, Copy, Default)]
enum Stage {
    #[default]
    Idle,
    /// Pauses the connection pooler before entering the phase.
    Pausing(UpgradePhase, Basis),
    /// Has proposed the phase at the given time, and waits until it is applied.
    Entering(UpgradePhase, Epoch, Time),
    /// Switches clients to the other cluster, in a cutover or rollback that began at the given time.
    MovingClients(UpgradePhase, Basis, Time),
    /// Runs `pg_upgrade` until the given time.
    Converting(Time),
}

impl World {
    fn propose_upgrade(&mut self, node: usize, upgrade_command: UpgradeCommand) {
        let command = Command::Upgrade {
            request: None,
            action: Box::new(upgrade_command),
            at: self.wall(),
        };
        self.propose(node, command);
    }

    fn propose_phase(
        &mut self,
        node: usize,
        upgrade: &Upgrade,
        (epoch, sequence): Basis,
        phase: UpgradePhase,
    ) {
        let id = upgrade.id.clone();
        self.propose_upgrade(
            node,
            UpgradeCommand::Reach {
                id,
                epoch,
                sequence,
                phase,
            },
        );
    }

    fn drop_upgrade_request(&mut self, node: usize, upgrade: &Upgrade, why: &str) {
        let upgrade_command = UpgradeCommand::Note {
            id: upgrade.id.clone(),
            text: why.to_owned(),
            request_dropped: true,
            pause_ms: None,
        };
        self.propose_upgrade(node, upgrade_command);
    }

    pub(super) fn run_upgrade(&mut self, node: usize, state: &ClusterState) {
        let Some(upgrade) = &state.upgrade else {
            self.tasks(node).upgrade = Executor::default();
            self.nodes[node].disk.conversion = Conversion::Missing;
            return self.release_pooler(node, Owner::Upgrade);
        };
        if upgrade.transfer.is_some() && upgrade.phase == UpgradePhase::RollingBack {
            self.stop_new_agent(node, state, upgrade);
        }
        let stage = self.tasks(node).upgrade.stage;
        let stage = self.next_upgrade_stage(node, state, upgrade, stage);
        self.tasks(node).upgrade.stage = stage;
        if !matches!(stage, Stage::Idle) {
            self.poll_soon(node);
        }
    }

    /// Advances the executor's current stage. An arm that does not return ends the step, and releases the pooler.
    fn next_upgrade_stage(
        &mut self,
        node: usize,
        state: &ClusterState,
        upgrade: &Upgrade,
        stage: Stage,
    ) -> Stage {
        let now = self.now;
        match stage {
            Stage::Idle => return self.begin_upgrade_step(node, state, upgrade),
            Stage::Pausing(phase, basis) => match self.pause_pooler(node, Owner::Upgrade, state) {
                Pause::Pending => return stage,
                Pause::Held => {
                    self.propose_phase(node, upgrade, basis, phase);
                    return Stage::Entering(phase, basis.0, now);
                }
                Pause::Failed => {
                    self.drop_upgrade_request(node, upgrade, "could not pause a connection pooler")
                }
            },
            Stage::Entering(phase, epoch, since) if upgrade.phase == phase && upgrade.transfer.is_none() => {
                self.release_pooler(node, Owner::Upgrade);
                return Stage::MovingClients(phase, (epoch, state.clients.sequence), since);
            }
            Stage::Entering(phase, _, since) if upgrade.phase != phase && now - since < CUTOVER_WITHIN => {
                return stage;
            }
            Stage::MovingClients(phase, basis, since)
                if upgrade.phase == phase && now - since < CUTOVER_WITHIN =>
            {
                let server = &self.nodes[node].server;
                if phase == UpgradePhase::RollingBack {
                    self.control_new_cluster(upgrade);
                    self.propose_phase(node, upgrade, basis, UpgradePhase::Following);
                } else if server.run == RunState::Primary && server.options.refuses_clients {
                    self.propose_phase(node, upgrade, basis, UpgradePhase::Switched);
                }
                return stage;
            }
            Stage::Converting(until) if now < until => return stage,
            Stage::Converting(_) => {
                self.check_has_every_commit(node, "pg_upgrade");
                self.nodes[node].disk.conversion = Conversion::Complete;
            }
            Stage::Entering(..) | Stage::MovingClients(..) => {}
        }
        self.release_pooler(node, Owner::Upgrade);
        Stage::Idle
    }

    /// Chooses the next step from the upgrade's phase and the operator's pending request. Only the primary's node acts.
    fn begin_upgrade_step(&mut self, node: usize, state: &ClusterState, upgrade: &Upgrade) -> Stage {
        use UpgradePhase::{
            Aborting, Building, Converting, Copying, CuttingOver, Following, Ready, RollingBack, Stopping,
            Switched,
        };
        let converts = state.stopped_by_upgrade().is_some() && state.holder == Some(id(node));
        if !converts && self.writable_epoch(node) != Some(state.epoch) {
            return Stage::Idle;
        }
        let basis = (state.epoch, state.clients.sequence);
        let (uses_pg_upgrade, conversion) = (upgrade.transfer.is_some(), self.nodes[node].disk.conversion);
        let rollout = state.rollouts.current.as_ref();
        let next = match (upgrade.phase, upgrade.pending_request) {
            (Building | Copying | Following, Some(UpgradeRequest::Abort)) => Aborting,
            (Building, _) if uses_pg_upgrade => {
                self.nodes[node].disk.conversion = Conversion::Empty;
                Ready
            }
            (Building, _) => Copying,
            // An idle executor that finds `CuttingOver` has lost that cutover, so it returns to `Following`.
            (Copying | CuttingOver, _) => Following,
            (Ready, _) if conversion != Conversion::Empty => Building,
            (Ready | Following, Some(UpgradeRequest::Cutover)) => {
                if rollout.is_none_or(|rollout| rollout.phase.has_ended()) {
                    return Stage::Pausing(if uses_pg_upgrade { Stopping } else { CuttingOver }, basis);
                }
                self.drop_upgrade_request(node, upgrade, "a rollout has not finished");
                return Stage::Idle;
            }
            (Converting, _) => match conversion {
                Conversion::Empty => {
                    self.nodes[node].disk.conversion = Conversion::Partial;
                    return Stage::Converting(self.now + PG_UPGRADE);
                }
                Conversion::Complete => Switched,
                Conversion::Missing | Conversion::Partial => Building,
            },
            (Switched, action) => {
                self.control_new_cluster(upgrade);
                self.tasks(node).pooler.new_cluster_serves = Some(upgrade.new_cluster_sequence);
                return match action {
                    Some(UpgradeRequest::Rollback) => Stage::Pausing(RollingBack, basis),
                    _ => Stage::Idle,
                };
            }
            (RollingBack, _) if !uses_pg_upgrade => Switched,
            (Aborting, _) => {
                let (id, epoch) = (upgrade.id.clone(), state.epoch);
                self.propose_upgrade(node, UpgradeCommand::CleanedUp { id, epoch });
                return Stage::Idle;
            }
            _ => return Stage::Idle,
        };
        self.propose_phase(node, upgrade, basis, next);
        Stage::Idle
    }

    fn new_cluster(&mut self, upgrade: &Upgrade) -> &mut NewCluster {
        let cluster = &mut self.effects.new_cluster;
        if cluster.upgrade != upgrade.id {
            *cluster = NewCluster {
                upgrade: upgrade.id.clone(),
                ..NewCluster::default()
            };
        }
        cluster
    }

    /// Sets whether the new cluster accepts clients. An outdated request is ignored.
    fn control_new_cluster(&mut self, upgrade: &Upgrade) {
        let (wanted, cluster) = (upgrade.new_cluster_admission(), self.new_cluster(upgrade));
        if wanted.sequence > cluster.sequence {
            cluster.sequence = wanted.sequence;
            cluster.serves = wanted.refused.is_none();
            self.coverage.count("an upgrade moved clients");
        }
    }

    /// Stops this node's agent of the new cluster, and reports the stop once any lease that the agent supported has
    /// expired.
    fn stop_new_agent(&mut self, node: usize, state: &ClusterState, upgrade: &Upgrade) {
        let now = self.now;
        let since = *self.tasks(node).upgrade.stopping_since.get_or_insert(now);
        if now - since >= state.settings.timing.promise_ms * MS && !upgrade.ended.contains(&id(node)) {
            self.new_cluster(upgrade).stopped.insert(id(node));
            let (id, node_id) = (upgrade.id.clone(), id(node));
            self.propose_upgrade(node, UpgradeCommand::Ended { id, node: node_id });
        }
    }

    pub fn new_cluster_serves(&self) -> bool {
        let cluster = &self.effects.new_cluster;
        cluster.serves && !self.raft.newest().voters.is_majority(&cluster.stopped)
    }
}
