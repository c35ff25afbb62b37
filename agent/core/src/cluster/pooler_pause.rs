//! The PgBouncer databases that agents have paused, and when they may be resumed.
//!
//! An agent records the databases before it pauses them, and deletes its record after it has resumed them. So a pause
//! survives no crash, and no agent resumes a database that an operator paused.

use super::apply::Outcome;
use super::{Applied, ClusterState, SwitchoverPhase};
use crate::ids::{Epoch, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The feature level from which pauses are recorded.
pub const POOLER_PAUSE_LEVEL: u64 = 3;

/// Database names by the address of their pooler.
pub type PoolerDatabases = BTreeMap<String, BTreeSet<String>>;

/// The databases that one agent may have paused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolerPause {
    /// The epoch in which that agent's node was the primary.
    pub epoch: Epoch,
    pub databases: PoolerDatabases,
}

impl ClusterState {
    pub(super) fn record_pooler_pause(&mut self, node: NodeId, pause: Option<&PoolerPause>) -> Outcome {
        match pause {
            Some(pause) => self.pooler_pauses.insert(node, pause.clone()),
            None => self.pooler_pauses.remove(&node),
        };
        self.pooler_pauses
            .retain(|node, _| self.members.contains_key(node));
        Ok(Applied::Done)
    }

    /// Whether a primary of this cluster accepts clients and is not about to stop.
    #[must_use]
    pub fn accepts_clients(&self) -> bool {
        let stopping =
            self.switchover.as_ref().map(|running| running.phase) == Some(SwitchoverPhase::Stopping);
        self.promotion.is_some()
            && self.clients.refused.is_none()
            && self.stands_still().is_none()
            && !stopping
    }

    /// The pauses that `node` must end: its own, and those of former primaries, which may be dead.
    pub fn pooler_pauses_for(&self, node: NodeId) -> impl Iterator<Item = (NodeId, &PoolerPause)> {
        let pauses = self.pooler_pauses.iter().map(|(owner, pause)| (*owner, pause));
        pauses.filter(move |(owner, pause)| *owner == node || pause.epoch < self.epoch)
    }
}
