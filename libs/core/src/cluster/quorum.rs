//! Decides whether a set of pledged data directories must contain every acknowledged commit. A node has *pledged* once
//! it has durably stopped accepting WAL from the old primary.
//!
//! Let `R` be the pledged data directories. `R` contains every commit acknowledged under the synchronous rule `ANY k
//! (S)` if it includes the primary's data directory, or if it intersects every group of `k` members: `|R ∩ S| >= |S| -
//! k + 1`. The same condition leaves fewer than `k` members that could still acknowledge a commit.
//!
//! See section 3 of `docs/safety.md`.

use super::SyncRule;
use crate::ids::{DataId, Epoch, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The set `R`: the nodes that have pledged with a position, each with the data directory that the position is from.
pub type Pledged = BTreeMap<NodeId, Option<DataId>>;

/// A data directory as a rule identifies it. `data` is `None` in a rule that identifies nodes by name only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Replica {
    pub node: NodeId,
    pub data: Option<DataId>,
}

impl Replica {
    /// Returns whether this data directory has pledged, and not another one on the same node.
    #[must_use]
    pub fn is_in(self, pledged: &Pledged) -> bool {
        let found = pledged.get(&self.node);
        found.is_some_and(|data| self.data.is_none() || *data == self.data)
    }
}

/// The data directories that may have acknowledged a commit: `primary`, and any `k` of `members`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum {
    pub epoch: Epoch,
    /// `None` if the rule identifies data directories but lacks the primary's.
    pub primary: Option<Replica>,
    pub k: u32,
    pub members: BTreeSet<Replica>,
    /// Whether the rule identifies data directories by ID, and not only nodes by name.
    has_data_ids: bool,
}

impl Quorum {
    pub(super) fn from_rule(rule: &SyncRule) -> Quorum {
        let has_data_ids = rule.has_data_ids();
        let replica = |node: NodeId| {
            let data = rule.data.get(&node).copied();
            (data.is_some() || !has_data_ids).then_some(Replica { node, data })
        };
        Quorum {
            epoch: rule.epoch,
            primary: replica(rule.primary),
            k: rule.k,
            members: rule.members.iter().copied().filter_map(replica).collect(),
            has_data_ids,
        }
    }

    /// Returns every quorum that may have acknowledged a commit while the `recorded` rules (oldest first) may be in
    /// effect.
    ///
    /// During a configuration reload, some WAL senders use the old rule and some the new one. Each counts every sender
    /// that considers itself synchronous, but requires its own `k`. For a moment, a commit may therefore need only the
    /// lower `k`, from the members of both rules. One such mixed quorum is added for each primary with more than one
    /// recorded rule.
    ///
    /// What proves a quorum's commits depends on its epoch. So if those rules span several epochs, each earlier epoch
    /// gets a mixed quorum too.
    #[must_use]
    pub fn possible(recorded: &[SyncRule]) -> Vec<Quorum> {
        let mut quorums: Vec<Quorum> = recorded.iter().map(Quorum::from_rule).collect();
        let by_primary = || recorded.chunk_by(|a, b| a.primary == b.primary);
        quorums.extend(by_primary().filter_map(Quorum::mixed));
        for rules in by_primary() {
            let epoch_starts = (1..rules.len()).filter(|at| rules[at - 1].epoch != rules[*at].epoch);
            quorums.extend(epoch_starts.filter_map(|start| Quorum::mixed(&rules[..start])));
        }
        quorums
    }

    /// Returns the quorum with the lowest `k` and all members of `rules`, if several of them wait for a standby.
    fn mixed(rules: &[SyncRule]) -> Option<Quorum> {
        let synchronous: Vec<Quorum> = rules
            .iter()
            .filter(|rule| rule.k > 0)
            .map(Quorum::from_rule)
            .collect();
        let [_, .., newest] = synchronous.as_slice() else {
            return None;
        };
        Some(Quorum {
            k: synchronous.iter().map(|quorum| quorum.k).min()?,
            members: synchronous
                .iter()
                .flat_map(|quorum| &quorum.members)
                .copied()
                .collect(),
            ..newest.clone()
        })
    }

    /// Returns whether the pledged data directories must contain every commit that this quorum acknowledged.
    #[must_use]
    pub fn covered_by(&self, pledged: &Pledged) -> bool {
        self.primary.is_some_and(|primary| primary.is_in(pledged))
            || self.acknowledges_nothing()
            || self.shortfall(pledged) == Some(0)
    }

    /// Returns whether the rule has fewer than `k` members, so that every commit waits. This holds only for rules that
    /// identify data directories: in a rule by names, a listed node may have been counted under another name.
    fn acknowledges_nothing(&self) -> bool {
        self.has_data_ids && self.members.len() < self.needed()
    }

    /// Returns how many more members must pledge; `None` if no number of them is enough.
    #[must_use]
    pub fn shortfall(&self, pledged: &Pledged) -> Option<usize> {
        let k = self.needed();
        if k == 0 || k > self.members.len() {
            return None;
        }
        let present = self.members.iter().filter(|member| member.is_in(pledged));
        Some((self.members.len() - k + 1).saturating_sub(present.count()))
    }

    fn needed(&self) -> usize {
        usize::try_from(self.k).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pledged(ids: &[u64]) -> Pledged {
        ids.iter().map(|id| (NodeId(*id), None)).collect()
    }

    /// Returns the rule `ANY k (members)`, with node 1 as the primary.
    fn rule(k: u32, members: &[u64]) -> SyncRule {
        SyncRule {
            epoch: Epoch(5),
            primary: NodeId(1),
            k,
            members: members.iter().copied().map(NodeId).collect(),
            data: BTreeMap::new(),
        }
    }

    /// Returns whether the pledged nodes `by` must have every commit of the rule `ANY k (members)`.
    fn covered(k: u32, members: &[u64], by: &[u64]) -> bool {
        rule(k, members).quorum().covered_by(&pledged(by))
    }

    #[test]
    fn any_one_of_two_needs_both_pledges() {
        assert!(!covered(1, &[2, 3], &[2]));
        assert!(covered(1, &[2, 3], &[2, 3]));
    }

    #[test]
    fn any_two_of_three_needs_two_pledges() {
        assert!(!covered(2, &[2, 3, 4], &[2]));
        assert!(covered(2, &[2, 3, 4], &[2, 4]));
    }

    #[test]
    fn old_primary_covers_its_own_commits() {
        assert!(covered(1, &[2, 3], &[1]));
    }

    #[test]
    fn a_degraded_rule_is_covered_by_its_primary_alone() {
        assert!(!covered(0, &[], &[2, 3]));
        assert!(covered(0, &[], &[1]));
    }

    #[test]
    fn replaced_data_directory_covers_nothing() {
        // Node 1, the primary, has data directory 10, and node 2 has data directory 20.
        let data = |id: u64, data: u32| (NodeId(id), DataId(data));
        let quorum = SyncRule {
            data: BTreeMap::from([data(1, 10), data(2, 20)]),
            ..rule(1, &[2])
        }
        .quorum();
        let pledge = |id: u64, data: Option<u32>| Pledged::from([(NodeId(id), data.map(DataId))]);
        assert!(quorum.covered_by(&pledge(2, Some(20))));
        assert!(quorum.covered_by(&pledge(1, Some(10))));
        for other in [
            pledge(2, Some(21)),
            pledge(2, None),
            pledge(1, Some(20)),
            pledge(1, None),
        ] {
            assert!(!quorum.covered_by(&other), "{other:?}");
        }
    }

    #[test]
    fn unsatisfiable_rule_acknowledged_nothing() {
        // The rule requires two standbys but lists one. `data` maps node IDs to data directory IDs.
        let unsatisfiable = |data: &[(u64, u32)]| SyncRule {
            data: data
                .iter()
                .map(|(id, data)| (NodeId(*id), DataId(*data)))
                .collect(),
            ..rule(2, &[2])
        };
        assert!(
            unsatisfiable(&[(1, 10), (2, 20)])
                .quorum()
                .covered_by(&pledged(&[]))
        );
        assert!(!unsatisfiable(&[]).quorum().covered_by(&pledged(&[])));
    }

    #[test]
    fn rule_change_adds_a_mixed_quorum() {
        let rules = [rule(1, &[3]), rule(2, &[3, 5])];
        let possible = Quorum::possible(&rules);
        assert_eq!(possible.len(), 3);
        assert!(rules.iter().all(|rule| rule.quorum().covered_by(&pledged(&[3]))));
        assert!(
            !possible.iter().all(|quorum| quorum.covered_by(&pledged(&[3]))),
            "a WAL sender that still requires one standby may have counted node 5"
        );
        assert!(possible.iter().all(|quorum| quorum.covered_by(&pledged(&[3, 5]))));
    }

    #[test]
    fn no_mixed_quorum_without_two_synchronous_rules() {
        assert_eq!(Quorum::possible(&[rule(1, &[2, 3])]).len(), 1);
        assert_eq!(Quorum::possible(&[rule(0, &[]), rule(1, &[2])]).len(), 2);
    }
}
