//! Faults of the product that are not fixed yet, and the operator's way around them. Delete each one with its fix.

use crate::raft::index;
use crate::world::World;
use agent_core::cluster::{Command, RestartAct};

impl World {
    /// A restart never ends in two cases:
    ///
    /// - It is in place, it is the primary's turn, no switchover is in progress, and the primary's agent does not remember
    ///   a restart. That happens if the agent crashes after the restart.
    /// - Its switchover was rejected once. The state then answers every repetition of that request in the same way.
    pub fn cancel_stuck_restart(&mut self) {
        let state = self.raft.newest();
        let Some((order, holder)) = state.restart.as_ref().zip(state.holder) else {
            return;
        };
        let waits = order.in_place && order.turn == Some(holder) && state.switchover.is_none();
        let forgotten = self.nodes[index(holder)].agent.as_ref().is_some_and(|agent| {
            agent.memory.gate == Some(state.epoch)
                && agent.memory.restarted_for.as_ref() != Some(&order.request)
        });
        let mut requests = state.requests.iter();
        let rejected = requests.any(|(request, outcome)| *request == order.switchover() && outcome.is_err());
        if ((waits && forgotten) || rejected) && self.mutant.is_none() {
            self.tally
                .count("known fault: an operator canceled a stuck restart");
            let command = Command::Restart {
                request: Some(self.request()),
                act: RestartAct::End {
                    why: "canceled".to_owned(),
                },
                at: self.wall(),
            };
            self.operator(command);
        }
    }
}
