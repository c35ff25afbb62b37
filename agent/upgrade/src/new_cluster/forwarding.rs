//! Keeps the old PostgreSQL and HTTP ports working after the cutover of a major upgrade, by redirecting them to the new
//! cluster on each node.
//!
//! The new cluster's ports are higher by `port_offset`. With an old server on port 5432 and an offset of 1:
//!
//! * The new server listens on 5433.
//! * Port 5432 is redirected to 5433 while the new cluster serves clients.
//! * The *bypass port*, 5434, is redirected to the old server, because the old servers still need to reach each other.
//!
//! The old cluster may itself be the result of upgrades. The ports of those earlier clusters are redirected too, always
//! to the cluster that serves clients.
//!
//! The old cluster's agent derives the redirects from the replicated state that decides which cluster serves clients.
//! If the new cluster's agent outlives it, that agent keeps them. See "Port forwarding" in `docs/safety.md`.

pub(crate) mod decision;
mod table;

use super::node_file::NodeFile;
use super::self_connections::ServerGroups;
use agent_core::cluster::{ClusterState, Upgrade, UpgradePhase};
use agent_fencing::kernel_lease::Redirect;
use agent_ports::Consensus;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use table::{RedirectError, RedirectTable};
use tokio::sync::watch;

/// How often a table that a firewall reload has removed is restored.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The offset of this cluster's own ports.
const THIS_CLUSTER: u16 = 0;

/// The addresses on which this node listens.
struct Ports<'a> {
    postgres: Option<SocketAddr>,
    http: SocketAddr,
    /// How much lower the port numbers of each earlier cluster were.
    earlier_offsets: &'a [u16],
}

impl Ports<'_> {
    /// Builds redirects for the PostgreSQL port and the HTTP port. Each leads from this cluster's port minus one of
    /// `source_offsets`, to this cluster's port plus `target_offset`. Ports outside the valid range are skipped.
    fn redirects(&self, source_offsets: &[u16], target_offset: u16) -> Vec<Redirect> {
        let mut redirects = Vec::new();
        for address in self.postgres.into_iter().chain([self.http]) {
            for source_offset in source_offsets {
                if let Some(from) = address.port().checked_sub(*source_offset)
                    && let Some(to) = address.port().checked_add(target_offset)
                {
                    redirects.push(Redirect {
                        from: SocketAddr::new(address.ip(), from),
                        to,
                        control_group: None,
                    });
                }
            }
        }
        redirects
    }

    /// Returns the redirects to this cluster from the ports of the clusters that it replaced.
    fn inherited_redirects(&self, state: &ClusterState) -> Vec<Redirect> {
        // The `predecessor` is the cluster that this one replaced.
        let is_wanted = state.predecessor.as_ref().is_some_and(|it| it.forwards_ports);
        let serves_clients = state.clients.refused.is_none();
        if !is_wanted || !serves_clients {
            return Vec::new();
        }
        self.redirects(self.earlier_offsets, THIS_CLUSTER)
    }

    /// Returns the redirects to the new cluster of an upgrade, from this cluster and from the earlier ones.
    fn to_new_cluster(&self, upgrade: &Upgrade) -> Vec<Redirect> {
        let new_cluster_serves_clients = upgrade.new_cluster_admission().refused.is_none();
        if !upgrade.forwards_ports || !new_cluster_serves_clients {
            return Vec::new();
        }
        let mut source_offsets = vec![THIS_CLUSTER];
        source_offsets.extend_from_slice(self.earlier_offsets);
        self.redirects(&source_offsets, upgrade.port_offset)
    }

    /// Returns the redirect from the bypass port to this node's old server.
    fn bypass(&self, upgrade: &Upgrade) -> Option<Redirect> {
        let address = self.postgres?;
        Some(Redirect {
            from: SocketAddr::new(address.ip(), upgrade.bypass_port(address.port())?),
            to: address.port(),
            control_group: None,
        })
    }

    /// Returns all redirects that `upgrade` needs on this node, in the order in which they must match. `groups`
    /// are the control groups of the node's servers, whose connections to themselves need their own redirects.
    fn for_upgrade(&self, upgrade: &Upgrade, state: &ClusterState, groups: ServerGroups) -> Vec<Redirect> {
        // Install the bypass only if its port can be bound, so that it takes no connections from another program.
        // Otherwise the cutover finds that the bypass is missing.
        let bypass = self
            .bypass(upgrade)
            .filter(|it| TcpListener::bind(it.from).is_ok());
        let forwarded = self.to_new_cluster(upgrade);
        let mut redirects = match self.postgres {
            Some(listen) => groups.redirects(listen, &forwarded, state, upgrade),
            None => Vec::new(),
        };
        redirects.extend(bypass);
        redirects.extend(forwarded);
        redirects
    }
}

/// The nf_tables tables that this agent maintains.
struct Tables {
    /// Has the redirects from earlier clusters to this one.
    own: RedirectTable,
    /// Has the redirects of the running upgrade. It is named after the new agent's state directory, because that agent
    /// takes it over.
    successor: Option<RedirectTable>,
}

impl Tables {
    /// Updates every table even if one fails, and returns the first error.
    async fn update(
        &mut self,
        file: &NodeFile,
        ports: &Ports<'_>,
        groups: ServerGroups,
        state: &ClusterState,
    ) -> Result<(), RedirectError> {
        let own_result = self.own.set(ports.inherited_redirects(state)).await;
        let upgrade = active_upgrade(state);
        let new_state_dir = upgrade.map(|upgrade| file.paths(upgrade.to).state_dir);
        let cleared = self.clear_obsolete_successor(new_state_dir.as_deref()).await;
        let result = own_result.and(cleared);
        let (Some(upgrade), Some(new_state_dir)) = (upgrade, new_state_dir) else {
            return result;
        };
        let wanted = ports.for_upgrade(upgrade, state, groups);
        let table = self
            .successor
            .get_or_insert_with(|| RedirectTable::new(new_state_dir));
        let successor_result = table.set(wanted).await;
        // A failure matters only if this upgrade is going to forward the ports.
        match upgrade.forwards_ports {
            true => result.and(successor_result),
            false => result,
        }
    }

    /// Clears the table of an upgrade that has ended or was aborted. `new_state_dir` belongs to the running upgrade.
    async fn clear_obsolete_successor(&mut self, new_state_dir: Option<&Path>) -> Result<(), RedirectError> {
        let obsolete = self
            .successor
            .take_if(|it| Some(it.state_dir.as_path()) != new_state_dir);
        match obsolete {
            Some(mut table) => table.set(Vec::new()).await,
            None => Ok(()),
        }
    }
}

/// Returns the upgrade, unless it is being aborted.
fn active_upgrade(state: &ClusterState) -> Option<&Upgrade> {
    let upgrade = state.upgrade.as_ref();
    upgrade.filter(|it| it.phase != UpgradePhase::Aborting)
}

/// Maintains this node's redirects until `stop`. They stay in the kernel afterward, like the server.
pub async fn forward_ports(
    file: NodeFile,
    consensus: Arc<dyn Consensus>,
    report_error: impl Fn(Option<String>),
    mut stop: watch::Receiver<bool>,
) {
    let config = &file.config;
    let ports = Ports {
        postgres: config.postgres.as_ref().map(|postgres| postgres.listen),
        http: config.http.listen,
        earlier_offsets: &config.cluster.forward_port_offsets,
    };
    let mut tables = Tables {
        own: RedirectTable::new(config.node.state_dir.clone()),
        successor: None,
    };
    let mut states = consensus.watch();
    let mut groups = ServerGroups::default()
        .refreshed(&file, consensus.state().upgrade.as_ref())
        .await;
    loop {
        let state = states.borrow_and_update().clone();
        let upgrade = active_upgrade(&state);
        let result = tables.update(&file, &ports, groups, &state).await;
        report_error(
            result
                .err()
                .map(|error| format!("could not forward the old cluster's ports: {error}")),
        );
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            changed = groups.changed(&file, upgrade), if upgrade.is_some() => groups = changed,
            () = tokio::time::sleep(CHECK_INTERVAL), if upgrade.is_some() || !ports.earlier_offsets.is_empty() => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::Predecessor;

    #[test]
    fn earlier_ports_redirect_to_the_serving_cluster() {
        let ports = Ports {
            postgres: Some(SocketAddr::from(([10, 0, 0, 1], 5433))),
            http: SocketAddr::from(([10, 0, 0, 1], 8009)),
            earlier_offsets: &[1],
        };
        let pairs = |all: Vec<Redirect>| all.iter().map(|it| (it.from.port(), it.to)).collect::<Vec<_>>();
        let mut state = ClusterState {
            predecessor: Some(Predecessor {
                forwards_ports: true,
                ..Predecessor::default()
            }),
            ..ClusterState::default()
        };
        assert_eq!(
            pairs(ports.inherited_redirects(&state)),
            [(5432, 5433), (8008, 8009)]
        );

        let upgrade = serde_json::json!({
            "id": "u", "to": 18, "port_offset": 1, "password": "", "phase": "switched", "since": 0, "phase_since": 0,
            "paused": false, "new_turn": 1, "forwards_ports": true,
        });
        let mut upgrade: Upgrade = serde_json::from_value(upgrade).expect("an upgrade");
        state.clients.refused = Some("replaced".to_owned());
        assert_eq!(ports.inherited_redirects(&state), []);
        let to_new_cluster = [(5433, 5434), (5432, 5434), (8009, 8010), (8008, 8010)];
        assert_eq!(pairs(ports.to_new_cluster(&upgrade)), to_new_cluster);
        upgrade.phase = UpgradePhase::RollingBack;
        assert_eq!(ports.to_new_cluster(&upgrade), []);
        assert_eq!(
            pairs(ports.bypass(&upgrade).into_iter().collect()),
            [(5435, 5433)]
        );
    }
}
