//! Models an operator's reinitialization of a standby (`driver/local_server.rs`, `driver/reinit.rs`).

use crate::raft::id;
use crate::world::World;
use agent_core::cluster::{Command, ProcedureCommand, ReinitPhase};

impl World {
    /// Returns the command with which an operator requests the reinitialization of `node`.
    pub fn reinit_request(&mut self, node: usize) -> Command {
        let command = ProcedureCommand::RequestReinit {
            node: id(node),
            delete_old_data: false,
        };
        Command::Procedure {
            request: Some(self.next_request_id()),
            action: Box::new(command),
            at: self.wall(),
        }
    }

    pub fn reinit_is_due(&self, node: usize) -> bool {
        self.state(node)
            .reinit_due(id(node), &self.observe(node))
            .is_some()
    }

    /// Performs the next step of a reinitialization that is due. The first step records the start. The second stops the
    /// server and sets its data directory aside, unless a failover may depend on it.
    pub fn reinitialize(&mut self, node: usize) {
        let (state, pg) = (self.state(node), self.observe(node));
        let reinit = state
            .reinit_due(id(node), &pg)
            .expect("a reinitialization is due");
        let command = match reinit.phase {
            ReinitPhase::Requested => ProcedureCommand::BeginReinit {
                node: id(node),
                request: reinit.request.clone(),
                old: pg.data,
            },
            // The node has promised to stop following the old primary, so a failover is in progress and may need its
            // data.
            ReinitPhase::Replacing { .. } if self.pledge_forbids_upstream(node) => ProcedureCommand::End {
                key: reinit.key(),
                failure: Some("the primary is changing".to_owned()),
            },
            ReinitPhase::Replacing { .. } => {
                self.coverage.count("a node was reinitialized on request");
                self.empty_disk(node);
                self.forget_lineage(node);
                return self.propose_note(node, "data-set-aside");
            }
        };
        self.propose(
            node,
            Command::Procedure {
                request: None,
                action: Box::new(command),
                at: self.wall(),
            },
        );
    }
}
