//! Applies membership changes and node maintenance to the replicated state.
//!
//! `holder` is the primary. A synchronous rule states how many of which standbys must confirm a commit, and `sync`
//! lists the rules that still apply. Maintenance excludes a node from those rules and from automatic promotion.

use super::id_allocation::next_node_id;
use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, EventKind, Member, StonithMode, SyncRule};
use crate::ids::NodeId;
use crate::time::WallTime;

/// The feature level from which a replaced member's data directory keeps counting, and the lease holder can be replaced.
const KEEPS_EVIDENCE_LEVEL: u64 = 4;

impl Member {
    /// Returns the host and port of the member's server; `None` for a witness.
    #[must_use]
    pub fn server(&self) -> Option<(&str, u16)> {
        let (host, port) = self.postgres.rsplit_once(':')?;
        Some((host.trim_matches(['[', ']']), port.parse().ok()?))
    }
}

impl ClusterState {
    pub(super) fn add_member(&mut self, member: &Member, at: WallTime) -> Outcome {
        if member.name.is_empty() || member.name.len() > 40 {
            return Err(conflict("bad-name", "a node name must have 1 to 40 characters"));
        }
        if self.member_named(&member.name).is_some() {
            return Err(conflict(
                "name-taken",
                format!(
                    "member \"{}\" already exists; remove it first, or choose another name",
                    member.name
                ),
            ));
        }
        let node = NodeId(self.next_node);
        self.next_node = next_node_id(node)?;
        self.members.insert(node, member.clone());
        self.apply_pending_tags();
        self.record_event(
            at,
            EventKind::MemberAdded,
            format!("member \"{}\" was added with node ID {node}", member.name),
        );
        Ok(Applied::Member { node })
    }

    pub(super) fn remove_member(&mut self, node: NodeId, at: WallTime) -> Outcome {
        if self.holder == Some(node) {
            return Err(conflict(
                "holder-stays",
                format!(
                    "node \"{}\" is the primary; switch over to another node first",
                    self.name_of(node)
                ),
            ));
        }
        self.delete_member(node, at)
    }

    pub(super) fn delete_member(&mut self, node: NodeId, at: WallTime) -> Outcome {
        // A synchronous rule that identifies its standbys by data directory ID stays valid without the node, because no
        // other data directory can take its place. A rule that identifies them by name would count the next node that
        // gets the name.
        let lists_node_by_name = |rule: &SyncRule| !rule.has_data_ids() && rule.members.contains(&node);
        if self.sync.iter().any(lists_node_by_name) {
            return Err(conflict(
                "in-synchronous-set",
                format!(
                    "node \"{}\" is in the synchronous set; stop it or put it into maintenance first",
                    self.name_of(node)
                ),
            ));
        }
        if self
            .restores
            .running
            .as_ref()
            .is_some_and(|running| running.node == node)
        {
            return Err(conflict(
                "restores-the-cluster",
                format!(
                    "node \"{}\" is running an in-place restore; run \"pgctl restore --abort\" first",
                    self.name_of(node)
                ),
            ));
        }
        let name = self.name_of(node);
        if self.members.remove(&node).is_none() {
            return Ok(Applied::Unchanged);
        }
        self.maintenance.remove(&node);
        self.remove_from_restart(node, at);
        self.maintenance_until.remove(&node);
        self.agent_starts.remove(&node);
        self.tags.remove(&node);
        self.fenced.remove(&node);
        self.record_event(
            at,
            EventKind::MemberRemoved,
            format!("member \"{name}\" with node ID {node} was removed"),
        );
        Ok(Applied::Done)
    }

    /// Gives a new node ID to the member `old`, whose agent has lost its state.
    pub(super) fn replace_member(&mut self, old: NodeId, member: &Member, at: WallTime) -> Outcome {
        match self.members.get(&old) {
            Some(registered) if registered.name == member.name && registered.kind == member.kind => {}
            Some(registered) => {
                return Err(conflict(
                    "identity-differs",
                    format!(
                        "cannot change the name or kind of node {old}: registered as \"{}\", reported \
                         as \"{}\"",
                        registered.name, member.name
                    ),
                ));
            }
            None => {
                return Err(conflict(
                    "not-a-member",
                    format!("node {old} is not a member; add it with \"pgctl member add\""),
                ));
            }
        }
        let fence = self.fenced.get(&old).cloned();
        let tags = self.tags.get(&old).cloned();
        // Work on a copy, so that the removal and the addition are atomic.
        let mut after = self.clone();
        if self.holder == Some(old) && self.can_replace_holder() {
            self.require_power_off(old)?;
            // `holder` keeps the old ID, so that the new agent cannot resume an epoch whose end it has forgotten.
            after.delete_member(old, at)?;
        } else {
            after.remove_member(old, at)?;
        }
        let added = after.add_member(member, at)?;
        if let Applied::Member { node } = &added {
            // It is the same machine, so losing its state must not lift its fence or change its tags.
            after.fenced.extend(fence.map(|fence| (*node, fence)));
            after.tags.extend(tags.map(|tags| (*node, tags)));
            if self.level >= KEEPS_EVIDENCE_LEVEL {
                after.transfer_evidence(old, *node);
            }
        }
        *self = after;
        Ok(added)
    }

    /// Returns whether the lease holder may get a new node ID. The rules must identify its data directory, and no
    /// restore or upgrade may depend on its old ID.
    fn can_replace_holder(&self) -> bool {
        self.level >= KEEPS_EVIDENCE_LEVEL
            && self.sync.iter().all(SyncRule::has_data_ids)
            && self.restores.running.is_none()
            && self.stopped_by_upgrade().is_none()
            && !self
                .holder
                .is_some_and(|holder| self.files_consumed_by_upgrade(holder))
    }

    /// With `stonith = required`, waits for the lease holder's power-off, which only a member can be the target of.
    fn require_power_off(&self, holder: NodeId) -> Result<(), super::Rejected> {
        if self.settings.stonith != StonithMode::Required || self.holder_power_off_proof().is_some() {
            return Ok(());
        }
        let name = self.name_of(holder);
        Err(conflict(
            "holder-stays",
            format!(
                "node \"{name}\" was the primary, and its power-off is not confirmed (stonith = required); \
                 wait for the fence device, or stop its agent and PostgreSQL and run \"pgctl fence confirm {name}\""
            ),
        ))
    }

    /// Credits the grants and confirmed commits of `old` to `new`. The rules still require the same data directory.
    fn transfer_evidence(&mut self, old: NodeId, new: NodeId) {
        for record in self.history.iter_mut().filter(|record| record.holder == old) {
            record.holder = new;
        }
        for rule in &mut self.sync {
            let Some(data) = rule.data.remove(&old) else {
                continue;
            };
            rule.data.insert(new, data);
            if rule.primary == old {
                rule.primary = new;
            }
            if rule.members.remove(&old) {
                rule.members.insert(new);
            }
        }
    }

    /// Updates a member's record, such as its addresses, from what its agent reports. The name and kind cannot change.
    pub(super) fn announce(&mut self, node: NodeId, reported: &Member) -> Outcome {
        let Some(registered) = self.members.get_mut(&node) else {
            return Err(conflict(
                "not-a-member",
                format!("node {node} is not a member; add it with \"pgctl member add\""),
            ));
        };
        if registered.name != reported.name || registered.kind != reported.kind {
            return Err(conflict(
                "identity-differs",
                format!(
                    "cannot change the name or kind of node {node}: registered as \"{}\", reported as \"{}\"",
                    registered.name, reported.name
                ),
            ));
        }
        if registered == reported {
            return Ok(Applied::Unchanged);
        }
        *registered = reported.clone();
        Ok(Applied::Done)
    }

    pub(super) fn set_maintenance(
        &mut self,
        node: NodeId,
        on: bool,
        until: Option<WallTime>,
        at: WallTime,
    ) -> Outcome {
        if !self.members.contains_key(&node) {
            return Err(conflict("not-a-member", format!("node {node} is not a member")));
        }
        let changed = if on {
            self.maintenance.insert(node)
        } else {
            self.maintenance.remove(&node)
        };
        let end_changed = match until.filter(|_| on) {
            Some(until) => self.maintenance_until.insert(node, until) != Some(until),
            None => self.maintenance_until.remove(&node).is_some(),
        };
        if !changed && !end_changed {
            return Ok(Applied::Unchanged);
        }
        let state = if on { "in" } else { "out of" };
        self.record_event(
            at,
            EventKind::Maintenance,
            format!("node \"{}\" is {state} maintenance", self.name_of(node)),
        );
        Ok(Applied::Done)
    }
}
