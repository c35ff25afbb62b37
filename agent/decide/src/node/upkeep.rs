//! Decides on the background work that accompanies the node's actions: the checkpoint after a promotion, the state of
//! the packet filter, and the physical replication slots.
//!
//! The packet filter, or *kernel lease*, blocks a primary's clients when its lease (the time-limited permission to be
//! primary) expires. `state.holder` is the node that was chosen as primary.

use super::NodeView;
use agent_core::ids::NodeId;
use agent_core::view::{PgObservation, Server};
use pg_formats::Lsn;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the checkpoint after a promotion yields to the first commit. It must not wait for that commit, which may
/// need a standby that can be rewound only after the checkpoint.
const CHECKPOINT_DELAY: Duration = Duration::from_millis(500);

/// The background work that is due while no action is in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Upkeep {
    /// Run a checkpoint, because `pg_rewind` compares control files, and the primary's still has the old timeline.
    pub checkpoint: bool,
    /// Open the packet filter, which an earlier agent may have left closed. A standby that should be readable needs no
    /// lease: it was not promoted, and any epoch that its node still holds has ended.
    pub disarm_kernel_lease: bool,
    /// Refuse all connections while no lease applies, because the server has not been admitted.
    pub close_port: bool,
    /// Record that rewound or restored data is consistent, which its server proves by accepting sessions.
    pub mark_consistent: bool,
}

impl NodeView<'_> {
    #[must_use]
    pub fn upkeep(&self) -> Upkeep {
        let is_standby = matches!(self.pg.server, Server::Standby(_));
        let is_primary = matches!(self.pg.server, Server::Primary(_));
        Upkeep {
            checkpoint: self.promotion_checkpoint_is_due(),
            disarm_kernel_lease: is_standby && self.must_be_readable(),
            close_port: self.closes_port(),
            mark_consistent: self.memory.needs_wal && (is_standby || is_primary),
        }
    }

    /// Returns whether this primary's control file has the old timeline, and its first commit has had time to complete.
    fn promotion_checkpoint_is_due(&self) -> bool {
        let has_committed = self.memory.client_gate_epoch == Some(self.state.epoch);
        let has_waited = self
            .memory
            .primary_since
            .is_some_and(|since| self.now.since(since) >= CHECKPOINT_DELAY);
        self.pg.lacks_checkpoint_of_promotion() && self.has_lease() && (has_committed || has_waited)
    }

    /// Returns whether a standby on this node is meant to serve queries, and not to be promoted.
    fn must_be_readable(&self) -> bool {
        let has_restored_data = self.state.restores.running.is_some() && self.memory.restored.is_some();
        let has_other_primary = self.state.holder.is_some_and(|holder| holder != self.me);
        has_restored_data || has_other_primary || self.state.is_standby_cluster()
    }

    /// Returns the physical slots that the server should have, each with the LSN to which it may be advanced. There is
    /// one for each other data node, so that every node's WAL is retained whichever becomes primary.
    #[must_use]
    pub fn wanted_slots(&self) -> BTreeMap<String, Option<Lsn>> {
        let others = self.state.data_members().filter(|(node, _)| *node != self.me);
        others
            .map(|(node, _)| (self.state.slot_name(node), self.slot_position(node)))
            .collect()
    }

    /// Returns the LSN to which the slot for `node` may be advanced, or `None` if it must stay where it is.
    fn slot_position(&self, node: NodeId) -> Option<Lsn> {
        let report = self.peers.iter().find(|report| report.node == node)?;
        let pg = report.pg.as_ref()?;
        // The primary retains WAL for any node that may have diverged. A node that streams on the current timeline,
        // even through another standby, has not.
        let is_primary = self.state.holder == Some(self.me);
        if is_primary && !self.streams_on_current_timeline(pg) {
            return None;
        }
        Some(pg.position()?.lsn)
    }

    fn streams_on_current_timeline(&self, pg: &PgObservation) -> bool {
        let Server::Standby(standby) = &pg.server else {
            return false;
        };
        let is_streaming = standby
            .receiver
            .as_ref()
            .is_some_and(|receiver| receiver.streaming);
        is_streaming && standby.position.timeline == self.state.timeline
    }
}
