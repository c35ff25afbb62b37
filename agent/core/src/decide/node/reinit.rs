//! Whether this node's data directory must be replaced.

use super::NodeView;
use crate::view::Server;

/// The reason of a `SetDataAside` that an operator asked for.
pub const REINIT_REQUESTED: &str = "reinitialization was requested";

impl NodeView<'_> {
    /// True for an operator's request, and for WAL that this agent has found damaged.
    pub(super) fn reinit_is_due(&self) -> bool {
        self.memory.copy_ordered || self.state.reinit_due(self.me, &self.pg).is_some()
    }

    /// Whether a requested reinitialization can begin. A server that never accepts connections needs it most.
    pub(super) fn can_reinitialize(&self) -> bool {
        let is_replaceable = match self.pg.server {
            Server::Standby(_) | Server::Down | Server::Starting => true,
            Server::Unresponsive { .. } => !super::standby::was_writable(self),
            Server::NoData | Server::Primary(_) | Server::Unusable { .. } | Server::Busy { .. } => false,
        };
        is_replaceable && self.reinit_is_due()
    }
}
