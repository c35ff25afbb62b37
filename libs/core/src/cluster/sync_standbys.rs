//! The number and choice of synchronous standbys.
//!
//! A synchronous rule makes commits wait for `k` of its `members`, the synchronous set. With the setting `sync_site =
//! other`, standbys whose `site` tag differs from the primary's are preferred.

use super::{ClusterState, Settings, SyncMode, SyncRule, SyncSite};
use crate::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The stored form of `sync_standbys = auto`, which derives the number from the number of data nodes.
pub const AUTO: u32 = 0;

/// Returns how many standbys commits wait for, given `data_nodes` promotable nodes. The number is chosen so that no
/// commit is lost if the primary and other nodes fail together, as long as a majority of the data nodes survives. With
/// two nodes, the one standby must have every commit.
#[must_use]
pub fn auto_standby_count(data_nodes: usize) -> u32 {
    // The largest minority. If that many standbys have a commit besides the primary, one copy survives its loss.
    let tolerated_losses = data_nodes.saturating_sub(1) / 2;
    u32::try_from(tolerated_losses).unwrap_or(u32::MAX).clamp(1, 16)
}

impl ClusterState {
    /// Returns how many standbys a commit waits for, provided that enough are available.
    #[must_use]
    pub fn required_standbys(&self) -> u32 {
        match self.settings.sync_standbys {
            AUTO => self.auto_standbys_for_cluster(),
            number => number,
        }
    }

    /// Returns the effective value of `auto`.
    pub(super) fn auto_standbys_for_cluster(&self) -> u32 {
        let candidates = self.data_members().map(|(node, _)| node);
        let candidates =
            candidates.filter(|node| self.is_auto_promotable(*node) && self.may_be_synchronous(*node));
        auto_standby_count(candidates.count())
    }

    /// Reduces `standbys` to those that commits on `primary` should wait for. Each preference applies only if enough
    /// standbys remain. `sync_site` comes first, because it is a durability guarantee. Then come the nodes that can be
    /// promoted: a commit that only other nodes have would block an automatic failover.
    pub fn prefer_standbys(&self, primary: NodeId, standbys: &mut BTreeSet<NodeId>) {
        let mut prefer = |preferred: &dyn Fn(&NodeId) -> bool| {
            if standbys.iter().filter(|node| preferred(node)).count() >= self.required_standbys() as usize {
                standbys.retain(preferred);
            }
        };
        if self.settings.sync_site == SyncSite::Other {
            prefer(&|node| self.in_different_sites(primary, *node));
        }
        prefer(&|node| self.is_auto_promotable(*node));
    }

    /// Returns whether a switchover may go to `node` although commits do not wait for it, because `sync_site` has left
    /// only unpromotable nodes in the synchronous set. A clean shutdown sends all WAL to `node`, and the checks before
    /// the promotion verify that.
    pub fn replaces_synchronous_target(&self, node: NodeId) -> bool {
        let rule = self.sync_rule().filter(|rule| rule.k > 0);
        self.settings.sync_site == SyncSite::Other
            && self.may_be_synchronous(node)
            && rule.is_some_and(|rule| !rule.members.iter().any(|member| self.is_auto_promotable(*member)))
    }

    /// Returns whether `sync_site = other` is set, but a commit can be acknowledged without a copy at another site.
    #[must_use]
    pub fn lacks_remote_copy(&self) -> bool {
        let is_required =
            self.settings.sync_site == SyncSite::Other && self.settings.sync_mode != SyncMode::Async;
        // The standbys at the primary's own site are enough to confirm a commit.
        self.sync_rule().filter(|_| is_required).is_some_and(|rule| {
            let local = rule
                .members
                .iter()
                .filter(|node| !self.in_different_sites(rule.primary, **node));
            local.count() >= rule.k as usize
        })
    }

    /// Returns whether `node` can confirm the first commits of a new primary. PostgreSQL does not start a WAL receiver
    /// while replay waits for `recovery_min_apply_delay`.
    #[must_use]
    pub fn confirms_after_promotion(&self, node: NodeId) -> bool {
        self.may_be_synchronous(node) && self.delay_ms(node) == 0
    }

    /// Returns the state that would result from `settings`. If they change synchronous replication, its rule is the one
    /// that the primary would choose if every standby streams.
    pub fn with_settings(&self, settings: &Settings) -> ClusterState {
        let mut proposed = self.clone();
        proposed.settings = settings.clone();
        let sync_settings = |it: &Settings| (it.sync_mode, it.sync_standbys, it.sync_site);
        let changes_rule = sync_settings(settings) != sync_settings(&self.settings);
        if let Some(rule) = self.sync_rule().filter(|_| changes_rule) {
            proposed.sync = vec![proposed.expected_rule(rule)];
        }
        proposed
    }

    fn expected_rule(&self, current: &SyncRule) -> SyncRule {
        let (primary, mode) = (current.primary, self.settings.sync_mode);
        let standbys = self.data_members().map(|(node, _)| node).filter(|node| {
            // Cascading standbys are left out, except in strict mode.
            let streams_from_primary =
                mode == SyncMode::Strict || self.streams_from(*node).is_none_or(|it| it == primary);
            let is_excluded = self.maintenance.contains(node) || self.fenced.contains_key(node);
            *node != primary && streams_from_primary && !is_excluded && self.may_be_synchronous(*node)
        });
        let mut members = standbys.collect();
        self.prefer_standbys(primary, &mut members);
        let available = u32::try_from(members.len()).unwrap_or(u32::MAX);
        SyncRule {
            epoch: current.epoch,
            primary,
            k: match mode {
                SyncMode::Async => 0,
                SyncMode::Quorum => self.required_standbys().min(available),
                SyncMode::Strict => self.required_standbys(),
            },
            members,
            data: BTreeMap::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Member, MemberKind};
    use crate::ids::Epoch;

    /// Returns a cluster of `data` data nodes and `witnesses` witnesses. Node 1 is the primary, and commits wait for
    /// `k` of the other data nodes.
    fn cluster(data: u64, witnesses: u64, k: u32) -> ClusterState {
        let member = |id: u64| {
            let kind = if id > data {
                MemberKind::Witness
            } else {
                MemberKind::Data
            };
            let member = Member {
                name: format!("n{id}"),
                kind,
                peer: String::new(),
                http: String::new(),
                postgres: String::new(),
                tags: Default::default(),
                nofailover: false,
            };
            (NodeId(id), member)
        };
        let mut state = ClusterState {
            members: (1..=data + witnesses).map(member).collect(),
            ..ClusterState::default()
        };
        state.settings.sync_standbys = AUTO;
        state.sync = vec![SyncRule {
            epoch: Epoch(1),
            primary: NodeId(1),
            k,
            members: (2..=data).map(NodeId).collect(),
            data: Default::default(),
        }];
        state
    }

    #[test]
    fn a_majority_of_the_data_nodes_keeps_every_commit() {
        for nodes in 3..=15_usize {
            let copies = 1 + auto_standby_count(nodes) as usize;
            let lost = nodes - (nodes / 2 + 1);
            assert!(
                copies > lost,
                "{nodes} nodes: {copies} copies, and {lost} may be lost"
            );
        }
        assert_eq!([1, 2, 3, 4, 5, 7].map(auto_standby_count), [1, 1, 1, 1, 2, 3]);
    }

    #[test]
    fn auto_ignores_unpromotable_nodes() {
        let mut state = cluster(5, 0, 2);
        assert_eq!(state.required_standbys(), 2);
        state.members.get_mut(&NodeId(5)).expect("a member").nofailover = true;
        assert_eq!(state.required_standbys(), 1);
    }

    #[test]
    fn proposed_settings_use_their_expected_sync_set() {
        let expected = |state: &ClusterState, settings: &Settings| {
            let rule = state.with_settings(settings).sync.remove(0);
            (rule.k, Vec::from_iter(rule.members))
        };
        let mut state = cluster(3, 0, 0);
        let mut proposed = state.settings.clone();
        state.settings.sync_mode = SyncMode::Async;
        state.sync[0].members.clear();
        assert_eq!(expected(&state, &proposed), (1, vec![NodeId(2), NodeId(3)]));

        // With `sync_site = other`, commits would wait only for the node in the west.
        let mut state = cluster(3, 0, 1);
        state.level = crate::cluster::FEATURE_LEVEL;
        for (member, site) in state.members.values_mut().zip(["east", "east", "west"]) {
            member.tags.insert("site".to_owned(), site.to_owned());
        }
        proposed.sync_site = SyncSite::Other;
        assert_eq!(expected(&state, &proposed), (1, vec![NodeId(3)]));
    }
}
