//! An operator's reinitialization of a standby (`driver/own_server.rs`, `driver/reinit.rs`).

use crate::raft::id;
use crate::world::World;
use agent_core::cluster::Procedure;

impl World {
    /// The request is a flag in the agent's memory. The agent ignores it here if its API would reject it.
    pub fn request_reinit(&mut self, node: usize) {
        let state = self.state(node);
        let has_source = state.holder.is_some() || state.follows_another_site();
        let allowed =
            has_source && state.holder != Some(id(node)) && state.may_start(Procedure::Reinit).is_ok();
        if allowed && self.nodes[node].agent.is_some() && self.busy_with_data(node).is_none() {
            self.agent(node).memory.copy_ordered = true;
            self.look_soon(node);
        }
    }

    /// Stops the server and sets its data directory aside, unless a failover may depend on it.
    pub fn reinitialize(&mut self, node: usize) {
        self.agent(node).memory.copy_ordered = false;
        if self.has_pledged_to_stay_cut(node) {
            self.propose_note(node, "reinit-failed");
            return;
        }
        self.empty_disk(node);
        self.forget_lineage(node);
        self.propose_note(node, "data-set-aside");
    }

    pub(super) fn forget_lineage(&mut self, node: usize) {
        self.whole_again(node);
        self.agent(node).memory.lineage = None;
        self.nodes[node].disk.lineage = None;
    }

    pub(super) fn reinit_is_requested(&self) -> bool {
        let mut agents = self.nodes.iter().filter_map(|node| node.agent.as_ref());
        agents.any(|agent| agent.memory.copy_ordered)
    }
}
