//! Simulates servers that survive a kill, because the signal does not reach all of their processes or these are in
//! uninterruptible sleep.
//!
//! Such a server stops responding no later than the expiration of its lease (its time-limited permission to be
//! primary), as the lease timing assumes. While any process remains, the agent does not confirm the stop to the other
//! nodes, and no other server starts on the same data.

use crate::clock::MS;
use crate::postgres::{RunState, Step};
use crate::world::World;

impl World {
    /// Kills the server's processes. Returns whether all of them have exited.
    pub fn try_kill_server(&mut self, node: usize) -> bool {
        let server = &self.nodes[node].server;
        // Only a writable server, or one that is already exiting, survives a kill, and only until `unkillable_until`.
        let can_survive = server.writable() || server.run == RunState::Exiting;
        if !can_survive || self.nodes[node].unkillable_until <= self.now {
            self.kill_server(node);
            return true;
        }
        // The server has survived an earlier kill, and its exit is still pending.
        if server.serves_until.is_some() || server.run == RunState::Exiting {
            return false;
        }
        // This is the first kill that it survives. It serves until its lease expires, and exits at `unkillable_until`.
        self.coverage.count("a server did not exit when it was killed");
        let until = self.lease_deadline(node);
        self.trace(|| format!("n{} server does not exit", node + 1));
        self.nodes[node].server.serves_until = Some(until);
        let exit_delay = self.nodes[node].unkillable_until - self.now;
        self.server_after(node, exit_delay, Step::LastProcessExits);
        self.stop_responding_at_deadline(node);
        false
    }

    /// Returns the latest lease deadline known to this node's agent, or to its guard (the process that enforces it).
    fn lease_deadline(&self, node: usize) -> agent_core::time::ClockReading {
        let reading = self.reading(node);
        let sim_node = &self.nodes[node];
        let agent = sim_node.agent.as_ref();
        let agent_deadline = agent.and_then(|agent| agent.holder.as_ref()?.deadline().or(agent.old_deadline));
        let guard_deadline = sim_node
            .guard
            .and_then(|guard| guard.armed().map(|(_epoch, deadline)| deadline));
        agent_deadline.or(guard_deadline).unwrap_or(reading)
    }

    /// Makes a server that has survived a kill stop responding if its lease has expired. Otherwise checks again in 5
    /// ms.
    pub fn stop_responding_at_deadline(&mut self, node: usize) {
        let reading = self.reading(node);
        let server = &mut self.nodes[node].server;
        let Some(until) = server.serves_until else { return };
        if !reading.any_reached(until) {
            self.server_after(node, 5 * MS, Step::StopsResponding);
            return;
        }
        server.run = RunState::Exiting;
        server.manually_promoted_at = None;
        server.orphaned_until = None;
        server.senders.clear();
        server.waiting.clear();
        self.nodes[node].unguarded = false;
        self.trace(|| format!("n{} server stops responding but has not exited", node + 1));
    }
}
