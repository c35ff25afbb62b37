//! Simulates servers that neither serve nor simply crash, and primaries that serve but reject their agent.
//!
//! A lease holder with such a server must release its lease, unless the server still serves. As the final check of a
//! run, the fault persists until another node is primary.

use crate::clock::{MS, Time};
use crate::mutants::Mutant;
use crate::plan::Fault;
use crate::postgres::RunState;
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::Command;
use agent_core::view::{Server, ServerPhase};
use agent_decide::Decision;
use agent_decide::node::NodeAction;

/// Longer than the agent waits for a startup that makes no progress.
const STARTUP_STALL: Time = 22_000 * MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stuck {
    /// The server has crashed, and its data directory is unusable until the faults end.
    Unusable,
    /// The server never finishes its shutdown. Only a kill ends that.
    Stopping,
    /// The server was restarted, and does not finish its startup until the faults end.
    Starting,
    /// The primary serves clients, but rejects its agent until the faults end.
    Refusing,
}

const KINDS: [Stuck; 4] = [Stuck::Unusable, Stuck::Stopping, Stuck::Starting, Stuck::Refusing];

impl World {
    /// Returns how the node's server is stuck. The condition ends with the server's processes.
    pub fn stuck(&self, node: usize) -> Option<Stuck> {
        let server = &self.nodes[node].server;
        let (kind, generation) = server.stuck?;
        let has_stopped_serving = kind == Stuck::Refusing && server.run != RunState::Primary;
        (generation == server.generation && !has_stopped_serving).then_some(kind)
    }

    /// Injects a random kind of fault into a running server, and returns it.
    pub fn get_stuck(&mut self, node: usize) -> Option<Stuck> {
        let kind = *self.rng.pick(&KINDS);
        let run = self.nodes[node].server.run;
        if run != RunState::Primary && (run != RunState::Standby || kind == Stuck::Refusing) {
            return None;
        }
        self.trace(|| format!("n{} server is stuck: {kind:?}", node + 1));
        self.coverage.count(match kind {
            Stuck::Unusable => "a data directory became unusable",
            Stuck::Stopping => "a server hung in its shutdown",
            Stuck::Starting => "a server hung in its startup",
            Stuck::Refusing => "a primary rejected its agent",
        });
        if kind != Stuck::Refusing {
            self.kill_server(node);
        }
        let server = &mut self.nodes[node].server;
        server.stuck = Some((kind, server.generation));
        match kind {
            Stuck::Stopping => server.run = RunState::Stopping,
            Stuck::Starting => server.run = RunState::Starting,
            Stuck::Unusable | Stuck::Refusing => {}
        }
        Some(kind)
    }

    /// Removes the cause of the fault. A hung shutdown is left to the agent.
    pub fn get_unstuck(&mut self, node: usize) {
        match self.stuck(node) {
            Some(Stuck::Starting) => self.kill_server(node),
            Some(Stuck::Unusable | Stuck::Refusing) => self.nodes[node].server.stuck = None,
            Some(Stuck::Stopping) | None => {}
        }
    }

    /// Returns what the agent observes of a stuck server.
    pub fn observe_stuck(&self, node: usize) -> Option<Server> {
        let phase = match self.stuck(node)? {
            Stuck::Unusable => {
                let why = "the control file is damaged".to_owned();
                return Some(Server::Unusable { why });
            }
            Stuck::Stopping => ServerPhase::Stopping,
            Stuck::Starting => ServerPhase::Startup,
            Stuck::Refusing if self.mutant == Some(Mutant::RefusalCountsAsStartup) => ServerPhase::Startup,
            Stuck::Refusing => ServerPhase::RefusingAgent,
        };
        Some(Server::Starting { phase })
    }

    /// Begins the final check with a stuck primary, in the runs that have this fault. Returns the additional time that
    /// the failover may take.
    pub fn fail_by_getting_stuck(&mut self, primary: usize) -> Option<Time> {
        if !self.plan.faults.contains(&Fault::StuckServer) {
            return None;
        }
        let settings = self.raft.newest().settings.clone();
        let delay = match self.get_stuck(primary)? {
            Stuck::Unusable => 0,
            Stuck::Stopping => settings.hang_after_ms * MS,
            Stuck::Starting => STARTUP_STALL,
            // The primary must be left alone, until an operator requests a failover.
            Stuck::Refusing => {
                let request = crate::faults::FaultEvent::FailOverFrom { primary };
                self.after(STARTUP_STALL, crate::event::Event::Fault(request));
                STARTUP_STALL + settings.switchover_deadline_ms * MS
            }
        };
        self.convergence_deadline += delay;
        Some(delay)
    }

    pub fn request_failover_from(&mut self, primary: usize) {
        let standbys = (0..self.plan.data_nodes()).filter(|node| *node != primary);
        let position = |node: &usize| Some(self.wal.position(self.nodes[*node].server.position()?));
        let Some(to) = standbys.max_by_key(position) else {
            return;
        };
        let request = self.next_request_id();
        self.submit_as_operator(Command::RequestFailover {
            request,
            to: id(to),
            accept_data_loss: false,
            at: self.wall(),
        });
    }

    /// Checks a decision about a stuck server, and adapts it to the mutants and to the simulated server.
    pub fn review_if_stuck(&mut self, node: usize, decision: &mut Decision<NodeAction>) {
        let Some(kind) = self.stuck(node) else { return };
        let rule = decision.rule.as_str();
        if kind == Stuck::Refusing && rule == "holder-stalls" {
            self.violation(&format!(
                "n{} stops a serving primary that it cannot observe",
                node + 1
            ));
        }
        let is_ignored = match self.mutant {
            Some(Mutant::UnusableDataKeepsLease) => rule == "holder-data-unusable",
            Some(Mutant::HungShutdownKeepsLease) => rule == "holder-stalls" && kind == Stuck::Stopping,
            Some(Mutant::HungStartupKeepsLease) => rule == "holder-stalls" && kind == Stuck::Starting,
            Some(Mutant::HungStandbyShutdownIgnored) => rule == "shutdown-stalls",
            Some(Mutant::FailoverNeedsSession) => rule == "ordered-to-yield",
            _ => false,
        };
        if is_ignored {
            decision.actions.clear();
            decision.wake_at = Some((self.nodes[node].clock.mono(self.now), String::new()));
        }
        // A hung server does not complete a requested shutdown, so the agent kills it.
        for action in &mut decision.actions {
            if let NodeAction::Shutdown { epoch } | NodeAction::RestartInPlace { epoch, .. } = *action
                && kind != Stuck::Refusing
            {
                let why = "the shutdown stalled".to_owned();
                *action = NodeAction::Fence { epoch, why };
            }
        }
    }
}
