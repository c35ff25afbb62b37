//! The replicated state that the new cluster of a major upgrade inherits from the old one.
//!
//! The old cluster sends an [`Inheritance`] whenever it changes. The new cluster applies only the differences from the
//! previous one, so a change made directly on the new cluster stays until the old cluster changes the same item. A
//! rollback merges in the other direction.

use super::outcome::{Outcome, conflict};
use super::{
    Applied, ClusterState, CredentialRegistry, ManualFence, Pause, PlannedSwitchover, UPGRADE_OPTIONS_LEVEL,
    UpgradeHealth,
};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The parameters that are not inherited. Two clusters must not write to one WAL archive, so the operator sets these
/// separately for the new version.
pub const ARCHIVE_PARAMETERS: [&str; 6] = [
    super::KEPT_ARCHIVE_COMMAND,
    "archive_mode",
    "archive_command",
    "archive_library",
    "archive_cleanup_command",
    "restore_command",
];

/// The parts of a cluster's state that operators set. Nodes are identified by name, because each cluster assigns its
/// own IDs.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inheritance {
    settings: BTreeMap<String, String>,
    tags: BTreeMap<String, BTreeMap<String, String>>,
    /// The nodes in maintenance, each with the time at which it ends.
    maintenance: BTreeMap<String, Option<WallTime>>,
    fenced: BTreeMap<String, ManualFence>,
    pause: Option<Pause>,
    switchover: Option<ScheduledSwitchover>,
    /// The issued and revoked user credentials.
    #[serde(rename = "accesses")]
    credentials: CredentialRegistry,
}

/// Omits the contents, because settings can contain passwords.
impl std::fmt::Debug for Inheritance {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Inheritance(..)")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ScheduledSwitchover {
    request: RequestId,
    to: Option<String>,
    due: WallTime,
}

/// The new cluster's copy of the old cluster's state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Predecessor {
    /// Increases with every change in the old cluster, so that a lagging agent cannot undo one.
    pub sequence: u64,
    pub inheritance: Inheritance,
    /// Whether an earlier version of pgctl started the upgrade, so that the operator may have configured the new
    /// cluster. Only later changes and revocations are then inherited.
    pub was_configured_manually: bool,
    /// Whether the old cluster's ports are forwarded to the new cluster while that one accepts clients.
    pub forwards_ports: bool,
    /// The state of replication between the clusters. The new cluster needs it for its metrics, which clients of the
    /// old HTTP port read. `None` once the upgrade is finished.
    pub health: Option<UpgradeHealth>,
}

/// Returns the entries that were added or changed (`Some`), or removed (`None`).
fn changes<'a, V: PartialEq>(
    before: &'a BTreeMap<String, V>,
    after: &'a BTreeMap<String, V>,
) -> impl Iterator<Item = (&'a String, Option<&'a V>)> {
    let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changed = keys.into_iter().filter(|key| before.get(*key) != after.get(*key));
    changed.map(|key| (key, after.get(key)))
}

fn is_archive_parameter(key: &str) -> bool {
    key.strip_prefix("postgres.parameters.")
        .is_some_and(|name| ARCHIVE_PARAMETERS.contains(&name))
}

impl ClusterState {
    /// Returns the state that another cluster on the same nodes inherits. `serves_clients` is whether that cluster
    /// serves the clients.
    #[must_use]
    pub fn inheritance(&self, serves_clients: bool) -> Inheritance {
        // No `..` here: a new field must be assigned to one of these groups.
        let ClusterState {
            // Inherited.
            settings,
            tags,
            maintenance,
            maintenance_until,
            fenced,
            pause,
            planned_switchover,
            credentials,
            // Not inherited: passed in the new agents' configuration.
            name: _,
            members,
            // Not inherited: specific to one Raft group and its servers.
            cluster_id: _,
            system_id: _,
            next_node: _,
            voters: _,
            secrets: _,
            former_passwords: _,
            former_cluster_ids: _,
            repositories: _,
            pending_tags: _,
            creator: _,
            epoch: _,
            holder: _,
            timeline: _,
            granted_at: _,
            granted_before: _,
            promotion: _,
            sync: _,
            sync_changes: _,
            level: _,
            revision: _,
            auto_standbys: _,
            awaits_data: _,
            clients: _,
            agent_starts: _,
            pooler_pauses: _,
            requests: _,
            predecessor: _,
            // Not inherited: operations on one cluster's servers, which a cutover waits for or makes obsolete.
            switchover: _,
            manual_failover: _,
            restart: _,
            restores: _,
            rollouts: _,
            jobs: _,
            following: _,
            upgrade: _,
            procedures: _,
            // Not inherited: history, which describes the old servers. The record of schema rollouts is stored in the
            // databases and moves with them.
            history: _,
            events: _,
            next_event: _,
            last_switchover: _,
            departure: _,
            last_restart: _,
            past_settings: _,
            aborted_upgrades: _,
            logical_slots: _,
            awaits_slot_record: _,
            requested_change: _,
        } = self;
        let name_of = |node: &NodeId| members.get(node).map(|member| member.name.clone());
        let mut settings = settings.to_map_for_level(self.level);
        // A cluster without clients must not power off the machines of the one that has them.
        // The setting `stonith` enables that, so it is inherited only by a cluster that serves clients.
        settings.retain(|key, _| !is_archive_parameter(key) && (serves_clients || key != "stonith"));
        let maintenance_end = |node| maintenance_until.get(node).copied();
        let with_node_name = |planned: &PlannedSwitchover| ScheduledSwitchover {
            request: planned.request.clone(),
            to: planned.to.as_ref().and_then(name_of),
            due: planned.due,
        };
        Inheritance {
            settings,
            tags: tags
                .iter()
                .filter_map(|(node, tags)| Some((name_of(node)?, tags.clone())))
                .collect(),
            maintenance: maintenance
                .iter()
                .filter_map(|node| Some((name_of(node)?, maintenance_end(node))))
                .collect(),
            fenced: fenced
                .iter()
                .filter_map(|(node, fence)| Some((name_of(node)?, fence.clone())))
                .collect(),
            // A pause would keep the new cluster from bootstrapping.
            pause: pause.clone().filter(|_| serves_clients),
            switchover: planned_switchover
                .as_ref()
                .filter(|_| serves_clients)
                .map(with_node_name),
            credentials: credentials.clone(),
        }
    }

    /// Returns the state to send to the new cluster of the current upgrade; `None` without an upgrade, or if some
    /// agents are too old.
    #[must_use]
    pub fn as_predecessor(&self) -> Option<Predecessor> {
        let upgrade = self
            .upgrade
            .as_ref()
            .filter(|_| self.level >= UPGRADE_OPTIONS_LEVEL)?;
        // After `pg_upgrade`, the new servers must have started before a pause can apply to them.
        // `transfer` is set only for `pg_upgrade`. `pause_ms`, the clients' downtime, is set once the cutover is done.
        let new_servers_started = upgrade.transfer.is_none() || upgrade.pause_ms.is_some();
        Some(Predecessor {
            // An upgrade without recorded options was started by an earlier version of pgctl.
            was_configured_manually: upgrade.options.is_empty(),
            // Both counters only grow, so their sum increases with every event and every update of the upgrade.
            sequence: self.next_event + upgrade.updates,
            inheritance: self
                .inheritance(upgrade.new_cluster_admission().refused.is_none() && new_servers_started),
            forwards_ports: upgrade.forwards_ports,
            health: upgrade.current_health().cloned(),
        })
    }

    /// Applies the old cluster's latest state, `from`, to the new cluster, unless it is outdated or unchanged.
    pub(super) fn inherit(&mut self, from: &Predecessor, at: WallTime) -> Outcome {
        // `level` is the feature level, the protocol version that all agents of the cluster support.
        if self.level < UPGRADE_OPTIONS_LEVEL {
            let message = "some agents of the new cluster have not reported their version yet";
            return Err(conflict("not-understood-by-all", message));
        }
        let previous = self.predecessor.clone().unwrap_or_default();
        if from.sequence < previous.sequence || *from == previous {
            return Ok(Applied::Unchanged);
        }
        // The first state sent to a manually configured cluster is only the baseline for later differences. Of it, just
        // the credentials are merged.
        if self.predecessor.is_none() && from.was_configured_manually {
            self.credentials.merge(&from.inheritance.credentials);
        } else {
            self.merge(&previous.inheritance, &from.inheritance, at)?;
        }
        self.predecessor = Some(from.clone());
        Ok(Applied::Done)
    }

    /// Applies the difference between two states of another cluster, completely or not at all.
    pub(super) fn merge(&mut self, before: &Inheritance, after: &Inheritance, at: WallTime) -> Outcome {
        if before == after {
            return Ok(Applied::Unchanged);
        }
        let mut merged = self.clone();
        merged.merge_settings(before, after, at)?;
        merged.merge_nodes(before, after, at)?;
        merged.credentials.merge(&after.credentials);
        if before.pause != after.pause {
            merged.pause.clone_from(&after.pause);
        }
        if before.switchover != after.switchover {
            let planned = after.switchover.as_ref().map(|planned| PlannedSwitchover {
                request: planned.request.clone(),
                to: planned.to.as_deref().and_then(|name| merged.id_of(name)),
                due: planned.due,
            });
            merged.plan_switchover(
                planned.as_ref(),
                "canceled in the other cluster of the upgrade",
                at,
            )?;
        }
        *self = merged;
        // The merge may have changed inputs of the safety checks for a promotion, so their earlier results are
        // outdated.
        self.bump_revision();
        Ok(Applied::Done)
    }

    fn id_of(&self, name: &str) -> Option<NodeId> {
        self.member_named(name).map(|(node, _)| node)
    }

    fn merge_settings(&mut self, before: &Inheritance, after: &Inheritance, at: WallTime) -> Outcome {
        let mut settings = self.settings.clone();
        for (key, value) in changes(&before.settings, &after.settings) {
            let assigned = match value {
                Some(value) => settings.assign_stored(key, value),
                None => settings.unassign(key),
            };
            assigned.map_err(|error| conflict("bad-settings", error.to_string()))?;
        }
        if settings == self.settings {
            return Ok(Applied::Unchanged);
        }
        self.change_settings(&settings, "upgrade", at)
    }

    /// Merges the tags, maintenance and fences of nodes. Nodes that only the other cluster has are skipped.
    fn merge_nodes(&mut self, before: &Inheritance, after: &Inheritance, at: WallTime) -> Outcome {
        let no_tags = BTreeMap::new();
        for (name, tags) in changes(&before.tags, &after.tags) {
            let Some(node) = self.id_of(name) else { continue };
            let local = self.tags.entry(node).or_default();
            for (tag, value) in changes(
                before.tags.get(name).unwrap_or(&no_tags),
                tags.unwrap_or(&no_tags),
            ) {
                match value {
                    Some(value) => drop(local.insert(tag.clone(), value.clone())),
                    None => drop(local.remove(tag)),
                }
            }
        }
        self.tags.retain(|_, tags| !tags.is_empty());
        for (name, until) in changes(&before.maintenance, &after.maintenance) {
            let Some(node) = self.id_of(name) else { continue };
            // The outer `Option` says whether the node is in maintenance, and the inner one holds the optional end
            // time.
            self.set_maintenance(node, until.is_some(), until.copied().flatten(), at)?;
        }
        for (name, fence) in changes(&before.fenced, &after.fenced) {
            let Some(node) = self.id_of(name) else { continue };
            match fence {
                Some(fence) => self.fence_node(node, &fence.reason, at)?,
                None => self.unfence_node(node, at)?,
            };
        }
        Ok(Applied::Done)
    }
}

impl CredentialRegistry {
    /// Keeps the later event for each name, so that no revocation is lost in either direction.
    ///
    /// A registry has three maps by name: `granted` has the latest issued credential, `revoked` the time up to which
    /// credentials are revoked, and `joined` the issue time of the latest invitation that a node has used to join.
    pub fn merge(&mut self, other: &CredentialRegistry) {
        // Merge the times of the revocations, and of the invitations with which nodes joined.
        for (local, theirs) in [
            (&mut self.revoked, &other.revoked),
            (&mut self.joined, &other.joined),
        ] {
            for (name, at) in theirs {
                let latest = local.entry(name.clone()).or_insert(*at);
                *latest = (*latest).max(*at);
            }
        }
        // Keep the more recently issued credential.
        for (name, granted) in &other.granted {
            if self.granted.get(name).is_none_or(|local| local.at < granted.at) {
                self.granted.insert(name.clone(), granted.clone());
            }
        }
        // Drop the credentials that were revoked later, and the invitations that the other cluster has seen used.
        let is_revoked_or_used = |name: &String, granted: WallTime| {
            self.revoked.get(name).is_some_and(|at| *at >= granted)
                || (other.joined.contains_key(name) && !other.granted.contains_key(name))
        };
        let kept = self
            .granted
            .iter()
            .filter(|(name, credential)| !is_revoked_or_used(name, credential.at));
        self.granted = kept
            .map(|(name, credential)| (name.clone(), credential.clone()))
            .collect();
    }
}
