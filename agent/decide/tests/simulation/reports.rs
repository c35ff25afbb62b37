//! Simulates the status reports that nodes exchange.
//!
//! The `holder` is the node that holds the lease, the time-limited permission to be primary in an epoch (one term of a
//! primary). A `pledge` is a node's durable commitment never to support an earlier epoch. A `Mutant` is a deliberate
//! bug that the simulator must detect.

use crate::event::Msg;
use crate::mutants::Mutant;
use crate::raft::id;
use crate::world::{REPORT_INTERVAL, World};
use agent_core::cluster::{CHANGE_LEVEL, FEATURE_LEVEL};
use agent_core::shared::Shared;
use agent_core::time::MonoTime;
use agent_core::view::{HolderReport, NodeReport, RestartReport};
use agent_decide::cluster::STRANDED_AFTER;
use std::time::Duration;

impl World {
    /// Sends this node's report to the Raft leader, or to every node if none has answered for some time.
    pub fn report(&mut self, node: usize) {
        let mut report = self.build_report(node);
        self.measure_primary(node, &mut report);
        let report = Shared::from(report);
        let (now, leads) = (
            self.now,
            self.believes_is_leader(node) && self.reaches_majority(node),
        );
        let agent = self.agent(node);
        if leads {
            agent.leader_answered = now;
        }
        let without_leader = Duration::from_micros(now - agent.leader_answered);
        if without_leader > Duration::from_micros(2 * REPORT_INTERVAL) {
            agent.stranded.clear();
        }
        let is_stranded = without_leader >= STRANDED_AFTER && !self.nodes[node].runs_old_version;
        for to in 0..self.nodes.len() {
            if to == node || is_stranded || self.raft.leader == Some(to) {
                self.send(node, to, Msg::Report(report.clone()));
            }
        }
    }

    /// Handles a report from `from`. Only the Raft leader takes those of other nodes.
    pub fn on_report(&mut self, node: usize, from: usize, report: Shared<NodeReport>) {
        let now = self.nodes[node].clock.mono(self.now);
        if from != node && !self.believes_is_leader(node) {
            return self.agent(node).stranded.record(id(from), now);
        }
        self.store_reports(node, vec![(0, report)]);
        if from != node {
            let reports = self.agent(node).reports.reports.values();
            let others = reports.filter(|(_, report)| report.node != id(from));
            let aged = others
                .map(|(at, report)| (now.0.saturating_sub(at.0), report.clone()))
                .collect();
            self.send(node, from, Msg::Reports(aged));
        }
    }

    pub fn on_reports(&mut self, node: usize, reports: Vec<(u64, Shared<NodeReport>)>) {
        self.agent(node).leader_answered = self.now;
        self.store_reports(node, reports);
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
            first_commit_is_late: agent.memory.first_commit_is_late(sim_node.clock.mono(self.now)),
            fenced: agent.receipt.filter(|receipt| receipt.epoch == state.epoch),
        });
        let is_data_node = sim_node.kind == agent_core::cluster::MemberKind::Data;
        NodeReport {
            node: id(node),
            incarnation: sim_node.incarnation,
            pg: is_data_node.then(|| agent.memory.reportable(self.observe(node))),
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
            } else if self.plan.holds_level_back && !self.healed {
                CHANGE_LEVEL - 1
            } else {
                FEATURE_LEVEL
            },
            open_port: None,
            silences_ms: Vec::new(),
            readiness: self.readiness(node),
            profile: None,
            config: None,
            progress: self.rotation_progress(node),
            work: Vec::new(),
            service: None,
            stranded: agent.stranded.list(sim_node.clock.mono(self.now)),
        }
    }

    /// Stores reports, each with its age. A primary's report may include its fence receipt, which confirms that its
    /// server has stopped.
    fn store_reports(&mut self, node: usize, reports: Vec<(u64, Shared<NodeReport>)>) {
        let (now, holder) = (self.nodes[node].clock.mono(self.now), self.state(node).holder);
        for (age_ms, mut report) in reports {
            let at = MonoTime(now.0.saturating_sub(age_ms));
            let known = self.agent(node).reports.reports.get(&report.node);
            if known.is_some_and(|(known_at, _)| *known_at > at) {
                continue;
            }
            if self.mutant == Some(Mutant::LevelRaisedWithoutSupport) {
                report.level = FEATURE_LEVEL;
            }
            self.hide_doubts(node, &mut report);
            let receipt = report.holder.and_then(|holder| holder.fenced);
            if let Some(receipt) = receipt.filter(|it| self.agent(node).coordinator.receipt != Some(*it)) {
                self.on_receipt(node, receipt);
            }
            if holder == Some(report.node) {
                self.wake_node_loop(node);
            }
            self.agent(node).reports.reports.insert(report.node, (at, report));
        }
        self.update_coordinator_memory(node);
        self.coordinate_soon(node);
    }
}
