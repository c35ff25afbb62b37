//! Models the executor of a major upgrade, the task on the primary that drives it (`upgrade/executor.rs`, `cutover.rs`,
//! `pg_upgrade.rs` and `new_agent.rs`).
//!
//! The upgrade's `UpgradePhase` is replicated through Raft. The executor proposes the next phase, and keeps its
//! progress toward that phase in a local `Stage`. There are two methods:
//!
//! * With logical replication (`transfer` is `None`), the phases are `Building`, `Copying`, `Following`, `CuttingOver`
//!   and `Switched`. The replication itself is not modeled.
//! * With `pg_upgrade` (`transfer` is set), they are `Building`, `Ready`, `Stopping`, `Converting` and `Switched`. The
//!   modeled `pg_upgrade` copies the files.
//!
//! The only modeled property of the new cluster is whether it accepts clients. An epoch is one term of a primary.

use super::pooler::{Owner, Pause};
use crate::clock::{MS, Time};
use crate::postgres::RunState;
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::{ClusterState, Command, Upgrade, UpgradeCommand, UpgradePhase, UpgradeRequest};
use agent_core::ids::{Epoch, NodeId, RequestId};
use std::collections::BTreeSet;

/// The time limit for switching clients between the clusters.
const CUTOVER_TIMEOUT: Time = 5_000 * MS;
/// How long `pg_upgrade` takes.
const PG_UPGRADE_DURATION: Time = 500 * MS;

/// The new version's data directory on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Conversion {
    #[default]
    Missing,
    Empty,
    Partial,
    Complete,
}

/// The cluster that runs the new PostgreSQL version.
#[derive(Debug, Default)]
pub struct NewCluster {
    /// The upgrade that created this cluster.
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
    /// When this node began to stop the new cluster's agent, in a rollback after `pg_upgrade`.
    stopping_since: Option<Time>,
}

/// The cluster state on which a proposal is based: the epoch, and the number of the last change to whether clients are
/// accepted.
type ProposalBasis = (Epoch, u64);

#[derive(Debug, Clone, Copy, Default)]
enum Stage {
    #[default]
    Idle,
    /// Pauses the connection pooler before entering the phase.
    Pausing(UpgradePhase, ProposalBasis),
    /// Has proposed the phase at the given time, and waits until it is applied.
    Entering(UpgradePhase, Epoch, Time),
    /// Switches clients to the other cluster, in a cutover or rollback that began at the given time.
    MovingClients(UpgradePhase, ProposalBasis, Time),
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

    /// Proposes that the upgrade enter `phase`. The basis lets the log reject a delayed proposal of an earlier attempt.
    fn propose_phase(
        &mut self,
        node: usize,
        upgrade: &Upgrade,
        (epoch, sequence): ProposalBasis,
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

    /// Gives up the operator's pending request for a cutover or rollback.
    fn drop_upgrade_request(&mut self, node: usize, upgrade: &Upgrade, why: &str) {
        let upgrade_command = UpgradeCommand::Note {
            id: upgrade.id.clone(),
            text: why.to_owned(),
            request_dropped: true,
            pause_ms: None,
        };
        self.propose_upgrade(node, upgrade_command);
    }

    /// Runs the node's executor once, or resets it if there is no upgrade.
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

    /// Advances the executor's current stage. An arm that does not return ends the step, and releases the pooler: it
    /// gives up the upgrade's pause of client connections. `Pause::Held` means that this pause is in effect.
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
            // The phase was applied. With logical replication, this executor now moves the clients.
            Stage::Entering(phase, epoch, since) if upgrade.phase == phase && upgrade.transfer.is_none() => {
                self.release_pooler(node, Owner::Upgrade);
                return Stage::MovingClients(phase, (epoch, state.clients.sequence), since);
            }
            // The phase has not been applied yet.
            Stage::Entering(phase, _, since) if upgrade.phase != phase && now - since < CUTOVER_TIMEOUT => {
                return stage;
            }
            // A rollback closes the new cluster to clients. A cutover waits until the old primary refuses them.
            Stage::MovingClients(phase, basis, since)
                if upgrade.phase == phase && now - since < CUTOVER_TIMEOUT =>
            {
                let server = &self.nodes[node].server;
                if phase == UpgradePhase::RollingBack {
                    self.update_new_cluster_admission(upgrade);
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
            // The step is complete or has timed out, or the phase has changed.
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
        // While the upgrade has stopped the cluster, nothing is writable, so the last primary (`holder`) acts.
        let is_stopped_primary = state.stopped_by_upgrade().is_some() && state.holder == Some(id(node));
        if !is_stopped_primary && self.writable_epoch(node) != Some(state.epoch) {
            return Stage::Idle;
        }
        let basis = (state.epoch, state.clients.sequence);
        let (uses_pg_upgrade, conversion) = (upgrade.transfer.is_some(), self.nodes[node].disk.conversion);
        let rollout = state.rollouts.current.as_ref();
        let next_phase = match (upgrade.phase, upgrade.pending_request) {
            (Building | Copying | Following, Some(UpgradeRequest::Abort)) => Aborting,
            (Building, _) if uses_pg_upgrade => {
                self.nodes[node].disk.conversion = Conversion::Empty;
                Ready
            }
            (Building, _) => Copying,
            // An idle executor that finds `CuttingOver` has lost that cutover, so it returns to `Following`.
            (Copying | CuttingOver, _) => Following,
            // This node has no empty data directory for `pg_upgrade`, so one must be built again.
            (Ready, _) if conversion != Conversion::Empty => Building,
            (Ready | Following, Some(UpgradeRequest::Cutover)) => {
                // A schema change (rollout) in progress prevents the cutover.
                if rollout.is_none_or(|rollout| rollout.phase.has_ended()) {
                    return Stage::Pausing(if uses_pg_upgrade { Stopping } else { CuttingOver }, basis);
                }
                self.drop_upgrade_request(node, upgrade, "a rollout has not finished");
                return Stage::Idle;
            }
            (Converting, _) => match conversion {
                Conversion::Empty => {
                    self.nodes[node].disk.conversion = Conversion::Partial;
                    return Stage::Converting(self.now + PG_UPGRADE_DURATION);
                }
                Conversion::Complete => Switched,
                Conversion::Missing | Conversion::Partial => Building,
            },
            (Switched, action) => {
                self.update_new_cluster_admission(upgrade);
                // Tell the pooler's task that the new cluster has accepted clients under this change of client access.
                self.tasks(node).pooler.new_cluster_serves = Some(upgrade.new_cluster_sequence);
                return match action {
                    Some(UpgradeRequest::Rollback) => Stage::Pausing(RollingBack, basis),
                    _ => Stage::Idle,
                };
            }
            // Likewise, an idle executor that finds `RollingBack` has lost that rollback.
            (RollingBack, _) if !uses_pg_upgrade => Switched,
            (Aborting, _) => {
                let (id, epoch) = (upgrade.id.clone(), state.epoch);
                self.propose_upgrade(node, UpgradeCommand::CleanedUp { id, epoch });
                return Stage::Idle;
            }
            // The upgrade waits for the operator, for the servers to stop, or for the new cluster's agents to stop.
            _ => return Stage::Idle,
        };
        self.propose_phase(node, upgrade, basis, next_phase);
        Stage::Idle
    }

    /// Returns the new cluster of `upgrade`, discarding that of an earlier upgrade.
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
    fn update_new_cluster_admission(&mut self, upgrade: &Upgrade) {
        let (wanted, cluster) = (upgrade.new_cluster_admission(), self.new_cluster(upgrade));
        // Changes of client access are numbered. `refused` holds the reason if clients are to be rejected.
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
        // `promise_ms` is how long a vote for a lease lasts. `ended` lists the nodes that have already reported their
        // stop.
        if now - since >= state.settings.timing.promise_ms * MS && !upgrade.ended.contains(&id(node)) {
            self.new_cluster(upgrade).stopped.insert(id(node));
            let (id, node_id) = (upgrade.id.clone(), id(node));
            self.propose_upgrade(node, UpgradeCommand::Ended { id, node: node_id });
        }
    }

    /// Returns whether the new cluster accepts clients. It cannot once a majority of its agents has stopped.
    pub fn new_cluster_serves(&self) -> bool {
        let cluster = &self.effects.new_cluster;
        cluster.serves && !self.raft.newest().voters.is_majority(&cluster.stopped)
    }
}
