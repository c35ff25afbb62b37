//! The log entry that an agent commits after each start. Once the agent has applied it, it has applied all earlier
//! entries, so its state includes every grant made to this node before the start.

use super::apply::Outcome;
use super::{Applied, ClusterState};
use crate::ids::NodeId;

impl ClusterState {
    /// Records a start of the node's agent. `start` is its incarnation.
    pub(super) fn record_agent_start(&mut self, node: NodeId, start: u64) -> Outcome {
        if !self.members.contains_key(&node) || self.present.get(&node) == Some(&start) {
            return Ok(Applied::Unchanged);
        }
        self.present.insert(node, start);
        Ok(Applied::Done)
    }
}
