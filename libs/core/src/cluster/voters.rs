//! The voter sets of the lease, which follow the Raft membership.
//!
//! The primary (the *lease holder*) may write only while a majority of the voters keeps renewing its lease. Another
//! node may be promoted only after a majority has *released* that lease. See "Voter changes" in `docs/safety.md`.

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The voter sets whose majorities support a lease.
///
/// During a membership change there are several, and a renewal or a release needs a majority of *each*. An old set is
/// dropped only when the lease holder reports that the newest one supports its lease ([`LeaseVoters::drop_old_sets`]).
/// Otherwise, a holder that is two changes behind could renew with a majority that does not intersect the one that
/// released its epoch.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseVoters {
    /// The Raft log index of the newest membership.
    pub version: u64,
    /// Oldest first; the last one or two are the current membership.
    pub sets: Vec<BTreeSet<NodeId>>,
    /// How many sets at the end of `sets` make up the current membership: two during a Raft joint configuration.
    pub current: usize,
}

impl LeaseVoters {
    /// Adopts the membership that Raft committed at `version`. With `keep_old`, earlier sets still need a majority too.
    pub fn install(&mut self, version: u64, membership: &[BTreeSet<NodeId>], keep_old: bool) {
        if !keep_old {
            self.sets.clear();
        }
        self.sets.retain(|set| !membership.contains(set));
        self.sets.extend(membership.iter().cloned());
        self.current = membership.len();
        self.version = version;
    }

    /// Drops the sets that are no longer part of the membership. Returns `false`, and changes nothing, unless `version`
    /// is the latest.
    pub fn drop_old_sets(&mut self, version: u64) -> bool {
        if version != self.version {
            return false;
        }
        self.sets.drain(..self.sets.len().saturating_sub(self.current));
        true
    }

    /// Returns whether sets of an older membership still need a majority.
    #[must_use]
    pub fn has_old_sets(&self) -> bool {
        self.sets.len() > self.current
    }

    /// Returns whether `nodes` include a majority of every set. Returns `false` if there are no sets.
    #[must_use]
    pub fn is_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        !self.sets.is_empty()
            && self
                .sets
                .iter()
                .all(|set| set.intersection(nodes).count() * 2 > set.len())
    }

    /// Whether `node` is a voter of the current membership.
    #[must_use]
    pub fn votes(&self, node: NodeId) -> bool {
        self.sets
            .iter()
            .rev()
            .take(self.current)
            .any(|set| set.contains(&node))
    }

    /// Returns every node that is a voter in some set.
    #[must_use]
    pub fn all(&self) -> BTreeSet<NodeId> {
        self.sets.iter().flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn needs_majority_of_old_set_until_it_is_dropped() {
        let mut voters = LeaseVoters::default();
        voters.install(1, &[set(&[1, 2, 3])], true);
        // The membership changes from {1, 2, 3} to {3, 4, 5} through a joint configuration.
        voters.install(2, &[set(&[1, 2, 3]), set(&[3, 4, 5])], true);
        voters.install(3, &[set(&[3, 4, 5])], true);
        assert!(
            !voters.is_majority(&set(&[3, 4, 5])),
            "the old voter set still needs a majority"
        );
        assert!(voters.is_majority(&set(&[2, 3, 4])));
        assert!(
            !voters.drop_old_sets(2),
            "a confirmation for an older membership drops nothing"
        );
        assert!(voters.drop_old_sets(3));
        assert!(voters.is_majority(&set(&[4, 5])));
        assert!(!voters.has_old_sets());
    }

    #[test]
    fn no_voters_are_no_majority() {
        assert!(!LeaseVoters::default().is_majority(&set(&[1, 2, 3])));
    }

    #[test]
    fn half_is_not_a_majority() {
        let mut voters = LeaseVoters::default();
        voters.install(1, &[set(&[1, 2, 3, 4])], true);
        assert!(!voters.is_majority(&set(&[1, 2])));
    }
}
