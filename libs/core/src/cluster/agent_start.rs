//! The Raft log entry that an agent commits after each start.
//!
//! Entries are applied in order. So once the agent has applied this one, its state includes every epoch (a numbered
//! period with at most one primary) that was granted to its node before the start.

use super::outcome::Outcome;
use super::{Applied, ClusterState};
use crate::ids::NodeId;

impl ClusterState {
    /// Records a start of the node's agent. `start` is the agent's incarnation, a counter of its starts.
    pub(super) fn record_agent_start(&mut self, node: NodeId, start: u64) -> Outcome {
        if !self.members.contains_key(&node) || self.agent_starts.get(&node) == Some(&start) {
            return Ok(Applied::Unchanged);
        }
        self.agent_starts.insert(node, start);
        Ok(Applied::Done)
    }
}
