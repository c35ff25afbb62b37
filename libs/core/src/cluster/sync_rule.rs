//! The synchronous rule: which standbys must confirm a commit.

use super::{Quorum, Replica};
use crate::ids::{DataId, Epoch, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A commit of `epoch` is acknowledged once `primary` and `k` of `members` have flushed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRule {
    /// The epoch (one term of a primary) in which the rule applies.
    pub epoch: Epoch,
    /// The primary of that epoch.
    pub primary: NodeId,
    /// How many members must have a commit. Zero in asynchronous or degraded operation.
    pub k: u32,
    /// The synchronous set.
    pub members: BTreeSet<NodeId>,
    /// The data directory of the primary and of each member. Empty if the rule identifies nodes by name only, as at
    /// [feature level](super::FEATURE_LEVEL) 0.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub data: BTreeMap<NodeId, DataId>,
}

impl SyncRule {
    /// Returns whether the rule identifies data directories, and not only nodes.
    #[must_use]
    pub fn has_data_ids(&self) -> bool {
        !self.data.is_empty()
    }

    /// Converts the rule to the form that is checked before a promotion.
    #[must_use]
    pub fn quorum(&self) -> Quorum {
        Quorum::from_rule(self)
    }

    /// Returns whether `replica` is a member.
    #[must_use]
    pub fn lists(&self, replica: Replica) -> bool {
        self.quorum().members.contains(&replica)
    }

    /// Adds the data directory IDs that `data` returns. A member without a known ID is removed, because its name alone
    /// would match any data directory on that node.
    #[must_use]
    pub fn with_data_ids(mut self, data: impl Fn(NodeId) -> Option<DataId>) -> SyncRule {
        let known = |node: &NodeId| data(*node).map(|data| (*node, data));
        self.data = self
            .members
            .iter()
            .chain([&self.primary])
            .filter_map(known)
            .collect();
        self.members.retain(|node| self.data.contains_key(node));
        self
    }

    /// Returns the value of `synchronous_standby_names` for this rule. `name` returns a member's `application_name`,
    /// which includes the epoch.
    ///
    /// The value is empty only if `k` is zero. With fewer than `k` members it is unsatisfiable.
    #[must_use]
    pub fn synchronous_standby_names(&self, name: impl Fn(NodeId) -> String) -> String {
        if self.k == 0 {
            return String::new();
        }
        if self.members.is_empty() {
            return UNSATISFIABLE.to_owned();
        }
        let names: Vec<String> = self
            .members
            .iter()
            .map(|id| format!("\"{}\"", name(*id)))
            .collect();
        format!("ANY {} ({})", self.k, names.join(", "))
    }

    /// See [`UNSATISFIABLE`].
    #[must_use]
    pub fn unsatisfiable() -> String {
        UNSATISFIABLE.to_owned()
    }
}

/// A `synchronous_standby_names` that matches no standby. Every server except the promoted one runs with it, so a
/// server that becomes writable before it has a rule acknowledges nothing.
pub const UNSATISFIABLE: &str = "ANY 1 (\"pgctl_no_such_standby\")";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_include_epoch_and_empty_set_is_unsatisfiable() {
        let rule = |k, members: &[u64]| SyncRule {
            epoch: Epoch(5),
            primary: NodeId(1),
            k,
            members: members.iter().copied().map(NodeId).collect(),
            data: BTreeMap::new(),
        };
        let name = |id: NodeId| format!("n{id}_e5");
        assert_eq!(
            rule(1, &[2, 3]).synchronous_standby_names(name),
            "ANY 1 (\"n2_e5\", \"n3_e5\")"
        );
        assert_eq!(rule(0, &[2]).synchronous_standby_names(name), "");
        assert_eq!(rule(1, &[]).synchronous_standby_names(name), UNSATISFIABLE);
    }
}
