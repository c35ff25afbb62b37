//! Applies the commands that bootstrap a cluster, in this order:
//!
//! 1. `Bootstrap` records the members and the settings.
//! 2. `ChooseCreator` names the `creator`, the node that runs `initdb` or supplies an existing data directory.
//! 3. `AdoptSystem` records that directory's system identifier.
//!
//! The cluster has no primary (`holder`) until afterward.

use crate::cluster::id_allocation::next_node_id;
use crate::cluster::outcome::{Applied, Outcome, conflict};
use crate::cluster::{ClusterState, Command, EventKind, MemberKind, SitePhase, StandbyClusterState};
use crate::ids::NodeId;
use crate::time::WallTime;
use pg_formats::SystemId;

impl ClusterState {
    /// Applies `Command::Bootstrap`, which creates the cluster's state. Any other command changes nothing.
    pub(super) fn bootstrap(&mut self, command: &Command) -> Outcome {
        let Command::Bootstrap {
            cluster_id,
            name,
            members,
            settings,
            secrets,
            auto_standbys,
            refuses_clients,
            awaits_data,
            follows,
        } = command
        else {
            return Ok(Applied::Unchanged);
        };
        // Only the first `Bootstrap` takes effect.
        if !self.cluster_id.is_empty() {
            return Ok(Applied::Unchanged);
        }
        // New members get IDs above the highest initial one.
        let first_unused_id = members
            .keys()
            .next_back()
            .map_or(Ok(1), |node| next_node_id(*node))?;
        self.cluster_id.clone_from(cluster_id);
        self.name.clone_from(name);
        self.members.clone_from(members);
        self.next_node = self.next_node.max(first_unused_id);
        self.settings.clone_from(settings);
        self.secrets = secrets.clone();
        self.auto_standbys = *auto_standbys;
        self.awaits_data = *awaits_data;
        self.clients.refused =
            refuses_clients.then(|| "client connections have not been enabled yet".to_owned());
        // With a source cluster in `follows`, this starts as a standby cluster. `Bootstrap` has no time, so
        // `since` is 0.
        self.following = follows.clone().map(|site| StandbyClusterState {
            site,
            phase: SitePhase::Following,
            since: WallTime(0),
        });
        Ok(Applied::Done)
    }

    pub(super) fn choose_bootstrap_node(&mut self, node: NodeId, at: WallTime) -> Outcome {
        if self.system_id.is_some() || self.holder.is_some() {
            return Err(conflict("database-exists", "the cluster is already bootstrapped"));
        }
        if self
            .members
            .get(&node)
            .is_none_or(|member| member.kind == MemberKind::Witness)
        {
            return Err(conflict(
                "not-a-data-node",
                "only a data node can bootstrap the cluster",
            ));
        }
        if self.creator.is_some() {
            // The node chosen earlier may already have run `initdb`, so choosing another could create two database
            // clusters.
            return Ok(Applied::Unchanged);
        }
        self.creator = Some(node);
        self.record_event(
            at,
            EventKind::BootstrapNodeChosen,
            format!(
                "node \"{}\" was chosen to bootstrap the cluster",
                self.name_of(node)
            ),
        );
        Ok(Applied::Done)
    }

    /// Records the system identifier that the `creator`, the node chosen to bootstrap the cluster, has reported.
    pub(super) fn adopt_system(&mut self, node: NodeId, system_id: SystemId, at: WallTime) -> Outcome {
        if self.system_id.is_some_and(|recorded_id| recorded_id != system_id) || self.creator != Some(node) {
            return Err(conflict(
                "not-the-creator",
                "another node has bootstrapped the cluster",
            ));
        }
        if self.system_id.is_none() {
            self.system_id = Some(system_id);
            self.record_event(
                at,
                EventKind::DatabaseCreated,
                format!(
                    "the data directory of node \"{}\" has system identifier {system_id}",
                    self.name_of(node)
                ),
            );
        }
        Ok(Applied::Done)
    }
}
