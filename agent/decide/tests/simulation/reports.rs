//! Simulates the status reports that nodes exchange.
//!
//! The `holder` is the node that holds the lease, the time-limited permission to be primary in an epoch (one term of a
//! primary). A `pledge` is a node's durable commitment never to support an earlier epoch. A `Mutant` is a deliberate
//! bug that the simulator must detect.

use crate::event::Msg;
use crate::mutants::Mutant;
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::FEATURE_LEVEL;
use agent_core::shared::Shared;
use agent_core::view::{HolderReport, NodeReport, RestartReport};
use std::time::Duration;

impl World {
    /// Broadcasts this node's report.
    pub fn report(&mut self, node: usize) {
        let report = self.build_report(node);
        self.broadcast(node, &Msg::Report(report.into()));
    }

    fn build_report(&self, node: usize) -> NodeReport {
        let sim_node = &self.nodes[node];
        let agent = sim_node.agent.as_ref().expect("only a running agent reports");
        let state = self.state(node);
        let reading = self.reading(node);
        let is_holder = state.holder == Some(id(node));
        let holder = is_holder.then(|| HolderReport {
            epoch: state.epoch,
            left: agent
                .holder
                .as_ref()
                .filter(|holder| holder.epoch() == state.epoch && holder.is_valid(reading))
                .and_then(|holder| holder.deadline())
                .map_or(Duration::ZERO, |deadline| reading.until_any(deadline)),
            client_gate_open: agent.memory.client_gate_epoch == Some(state.epoch),
            fenced: agent.receipt.filter(|receipt| receipt.epoch == state.epoch),
        });
        let is_data_node = sim_node.kind == agent_core::cluster::MemberKind::Data;
        NodeReport {
            node: id(node),
            incarnation: sim_node.incarnation,
            pg: is_data_node.then(|| self.observe(node)),
            voter: agent.voter.report(state.epoch.next(), reading),
            holder,
            pledge: if self.mutant == Some(Mutant::ReleaseNotDurable) {
                agent.voter.pledge()
            } else {
                sim_node.disk.pledge
            },
            applied: agent.applied as u64,
            prepared_for: agent.memory.checkpoint_for.clone(),
            preparation: self.preparation(node),
            restarted: agent.memory.restarted_for.clone().map(|pending| RestartReport {
                request: pending,
                held: None,
                killed: false,
                failure: None,
            }),
            explain: Vec::new(),
            agent_version: String::new(),
            uptime_s: None,
            observation_age_ms: None,
            watchdog: None,
            fencing: None,
            archive: self.archive_report(node).filter(|_| is_data_node),
            level: if sim_node.runs_old_version {
                0
            } else {
                FEATURE_LEVEL
            },
            open_port: None,
            silences_ms: Vec::new(),
            readiness: None,
            profile: None,
            config: None,
            progress: self.rotation_progress(node),
            work: Vec::new(),
        }
    }

    /// Stores a received report. A primary's report may include its fence receipt, which confirms that its server has
    /// stopped.
    pub fn on_report(&mut self, node: usize, mut report: Shared<NodeReport>) {
        if self.mutant == Some(Mutant::LevelRaisedWithoutSupport) {
            report.level = FEATURE_LEVEL;
        }
        let now = self.nodes[node].clock.mono(self.now);
        if let Some(receipt) = report.holder.and_then(|holder| holder.fenced) {
            let is_recorded = self.agent(node).coordinator.receipt == Some(receipt);
            if !is_recorded {
                self.on_receipt(node, receipt);
            }
        }
        let state = self.state(node);
        let from_holder = state.holder == Some(report.node);
        self.agent(node)
            .reports
            .reports
            .insert(report.node, (now, report));
        self.update_coordinator_memory(node);
        if from_holder {
            self.wake_node_loop(node);
        } else {
            self.coordinate_soon(node);
        }
    }
}
