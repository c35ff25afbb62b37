//! Whether this node's data directory must be replaced.

use super::NodeView;

/// The reason of a `SetDataAside` that an operator asked for.
pub const REINIT_REQUESTED: &str = "reinitialization was requested";

impl NodeView<'_> {
    /// True for an operator's request, and for WAL that this agent has found damaged.
    pub(super) fn reinit_is_due(&self) -> bool {
        self.memory.copy_ordered || self.state.reinit_due(self.me, &self.pg).is_some()
    }
}
