//! The PgBouncer databases that agents have paused, and when they may be resumed.
//!
//! An agent records the databases before it pauses them, and deletes its record after it has resumed them. So a crash
//! leaves no database paused, and no agent resumes a database that an operator paused. If the primary changes first,
//! another agent resumes them and records that, so that no agent later undoes a newer pause.
//!
//! An epoch is a numbered period with at most one primary, so a pause from an earlier epoch is a former primary's.

use super::outcome::Outcome;
use super::{Applied, ClusterState, SwitchoverPhase};
use crate::ids::{Epoch, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The feature level (the protocol version that all agents understand) from which pauses are recorded.
pub const POOLER_PAUSE_LEVEL: u64 = 3;

/// Database names by the address of their pooler.
pub type PoolerDatabases = BTreeMap<String, BTreeSet<String>>;

/// The databases that one agent may have paused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolerPause {
    /// The epoch in which that agent's node was the primary.
    pub epoch: Epoch,
    pub databases: PoolerDatabases,
    /// The addresses of the poolers that another agent has resumed. On that agent's host, the same address may refer to
    /// a different pooler.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub resumed: BTreeSet<String>,
}

impl PoolerPause {
    #[must_use]
    pub fn new(epoch: Epoch, databases: PoolerDatabases) -> PoolerPause {
        PoolerPause {
            epoch,
            databases,
            resumed: BTreeSet::new(),
        }
    }

    /// Returns the databases of the pooler at `address`, unless another agent has resumed them.
    #[must_use]
    pub fn pending(&self, address: &str) -> Option<&BTreeSet<String>> {
        self.databases
            .get(address)
            .filter(|_| !self.resumed.contains(address))
    }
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

    pub(super) fn record_pooler_resume(&mut self, owner: NodeId, epoch: Epoch, address: &str) -> Outcome {
        // The owner may have become the primary again, and paused again.
        match self.pooler_pauses.get_mut(&owner) {
            Some(pause) if pause.epoch == epoch && epoch < self.epoch => {
                pause.resumed.insert(address.to_owned());
                Ok(Applied::Done)
            }
            _ => Ok(Applied::Unchanged),
        }
    }

    /// Returns whether a primary of this cluster accepts clients and is not about to stop.
    #[must_use]
    pub fn accepts_clients(&self) -> bool {
        let stopping =
            self.switchover.as_ref().map(|running| running.phase) == Some(SwitchoverPhase::Stopping);
        self.promotion.is_some()
            && self.clients.refused.is_none()
            && self.stopped_by_upgrade().is_none()
            && !stopping
    }

    /// Returns the pauses that `node` must end: its own, and those of former primaries, which may be dead.
    pub fn pooler_pauses_for(&self, node: NodeId) -> impl Iterator<Item = (NodeId, &PoolerPause)> {
        let pauses = self.pooler_pauses.iter().map(|(owner, pause)| (*owner, pause));
        pauses.filter(move |(owner, pause)| *owner == node || pause.epoch < self.epoch)
    }
}
