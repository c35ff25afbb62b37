//! The steps that remove a member from the cluster:
//!
//! 1. The member loses its Raft vote.
//! 2. The primary's lease stops depending on the old voter set, which includes that member.
//! 3. The member is deleted.
//!
//! The lease is the time-limited permission to be primary, which a majority of the voters must keep renewing. The order
//! matters because agents contact only members. A deleted voter could not answer, so an old voter set that still needs
//! it could never renew or release the lease again. These functions guide the Raft leader; `apply` does not depend on
//! them.

use super::outcome::conflict;
use super::{ClusterState, Rejected, SyncMode};
use crate::ids::NodeId;
use std::collections::BTreeSet;

/// What the Raft leader does next to remove a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalStep {
    /// Make the member a Raft learner.
    RevokeVote,
    /// Wait until the lease holder has dropped the old voter sets.
    AwaitLease,
    /// Commit the command that deletes the member.
    Delete,
}

/// What an agent knows about its own membership.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    /// The agent has just started and is asking the other agents.
    Unchecked,
    /// No agent that responded knows of a removal.
    #[default]
    Member,
    /// This node was removed. That is final, because node IDs are never reused.
    Removed,
}

impl ClusterState {
    /// Whether `node` was a member and no longer is. An outdated state can miss a removal, but never invents one.
    #[must_use]
    pub fn was_removed(&self, node: NodeId) -> bool {
        node.0 < self.next_node && !self.members.contains_key(&node)
    }

    /// The next step in the removal of `node`, given the members whose agents are `responding`.
    ///
    /// # Errors
    /// If the cluster could not continue without `node`.
    pub fn next_removal_step(
        &self,
        node: NodeId,
        responding: &BTreeSet<NodeId>,
    ) -> Result<RemovalStep, Rejected> {
        let name = self.name_of(node);
        // The cluster is still being bootstrapped if it has no lease holder (primary) and is not a standby cluster.
        if self.creator == Some(node) && self.holder.is_none() && self.following.is_none() {
            return Err(conflict(
                "bootstrap-in-progress",
                format!(
                    "cannot remove node \"{name}\": it is bootstrapping the cluster; wait, or empty each \
                     agent's \"state_dir\" to start over"
                ),
            ));
        }
        let mut other_responding = responding.clone();
        other_responding.remove(&node);
        // The node has no Raft vote, but an old voter set on which the lease depends may still include it.
        if !self.voters.votes(node) {
            // Deleting a silent node costs no vote that the cluster has now, and must work without a primary.
            let is_dispensable = !responding.contains(&node) && self.voters.is_majority(&other_responding);
            return Ok(match self.voters.all().contains(&node) && !is_dispensable {
                true => RemovalStep::AwaitLease,
                false => RemovalStep::Delete,
            });
        }
        // The node still votes. Its vote may be revoked only if a majority of the other voters in the newest set
        // respond.
        let mut remaining = self.voters.sets.last().cloned().unwrap_or_default();
        remaining.remove(&node);
        if remaining.is_empty() {
            return Err(conflict(
                "last-member",
                "cannot remove the last voter of the cluster; stop its agent instead",
            ));
        }
        if remaining.intersection(&other_responding).count() * 2 <= remaining.len() {
            let silent = remaining.difference(&other_responding);
            let silent: Vec<String> = silent.map(|node| self.name_of(*node)).collect();
            return Err(conflict(
                "majority-needed",
                format!(
                    "cannot remove node \"{name}\": the remaining voters would have no majority; first start \
                     or remove the nodes that do not respond: {}",
                    silent.join(", ")
                ),
            ));
        }
        Ok(RemovalStep::RevokeVote)
    }

    /// Whether `strict` mode would block all commits for lack of standbys once `node` is removed.
    #[must_use]
    pub fn strict_mode_needs(&self, node: NodeId) -> bool {
        let has_enough_standbys = |state: &ClusterState| {
            let eligible = state
                .data_members()
                .filter(|(id, _)| state.may_be_synchronous(*id));
            let standbys = eligible.filter(|(id, _)| state.holder != Some(*id));
            standbys.count() >= state.required_standbys() as usize
        };
        let mut after = self.clone();
        after.members.remove(&node);
        self.settings.sync_mode == SyncMode::Strict
            && has_enough_standbys(self)
            && !has_enough_standbys(&after)
    }
}
