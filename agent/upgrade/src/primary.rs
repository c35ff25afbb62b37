//! Locates the primary of the old or the new cluster of a major upgrade, and builds the connection strings with which
//! the other cluster subscribes to it. In a cluster's state, the primary is called the `holder` (of the lease).
//!
//! Both clusters run on the same nodes. With an old server on port 5432 and a `port_offset` of 1, a node has:
//!
//! | Port | Name | Leads to |
//! |---|---|---|
//! | 5432 | regular port | The old server. It can be forwarded to the new one while that serves clients. |
//! | 5433 | new port | The new server. |
//! | 5434 | bypass port | Always the old server. |

use crate::Upgrades;
use crate::agents::fetch_new_cluster;
use crate::cluster_server::{ClusterServer, Side};
use crate::error::UpgradeError;
use crate::promotion::Promotion;
use crate::replication::continuity::ANCHOR_LEVEL;
use agent_config::HostPort;
use agent_core::cluster::{ClusterState, Member, Upgrade};
use agent_core::time::WallTime;
use agent_postgres::{Session, UPGRADE_ROLE, write_conninfo};
use std::collections::BTreeMap;

/// The current primary of one of the two clusters, and what the upgrade must know about that cluster.
#[derive(Clone)]
pub(super) struct Primary {
    pub server: ClusterServer,
    /// The `host:port` of the primary's agent.
    pub agent: String,
    /// The cluster's promotions, oldest first.
    pub promotions: Vec<Promotion>,
    /// When the upgrade started.
    pub upgrade_started: WallTime,
    /// Whether every agent that may continue the upgrade can maintain an *anchor slot*: a second replication slot that
    /// retains the changes which a subscriber could still lose in a failover. See `replication::continuity`.
    pub supports_anchors: bool,
    /// The address of every server of the cluster, including the primary, by node name.
    addresses: BTreeMap<String, HostPort>,
}

impl Primary {
    /// Returns the primary of this agent's own cluster.
    pub fn of_old_cluster(state: &ClusterState, upgrade: &Upgrade) -> Result<Primary, UpgradeError> {
        let primary = state.holder.and_then(|holder| state.members.get(&holder));
        let primary = primary.ok_or(UpgradeError::NoOldPrimary)?;
        let Some(address) = old_server_address(primary, upgrade) else {
            return Err(UpgradeError::InvalidServerAddress {
                address: primary.postgres.clone(),
            });
        };
        let mut addresses = BTreeMap::new();
        for (_, member) in state.data_members() {
            if let Some(address) = old_server_address(member, upgrade) {
                addresses.insert(member.name.clone(), address);
            }
        }
        Ok(Primary {
            server: ClusterServer::new(address, Side::Old, upgrade),
            agent: primary.peer.clone(),
            promotions: state.history.iter().map(Promotion::from).collect(),
            upgrade_started: upgrade.since,
            supports_anchors: state.level >= ANCHOR_LEVEL,
            addresses,
        })
    }

    /// Returns the primary of the new cluster, according to its most current agent that responds. Fails until that
    /// primary accepts writes.
    pub async fn of_new_cluster(
        upgrades: &Upgrades,
        state: &ClusterState,
        upgrade: &Upgrade,
    ) -> Result<Primary, UpgradeError> {
        let cluster = fetch_new_cluster(upgrades, state, upgrade).await?;
        let primary = cluster.members.iter().find(|member| member.holder);
        let primary = primary.ok_or(UpgradeError::NoNewPrimary)?;
        let accepts_writes = primary.gate_open == Some(true);
        if !accepts_writes {
            return Err(UpgradeError::NoNewPrimary);
        }
        let Some(address) = HostPort::parse(&primary.postgres) else {
            return Err(UpgradeError::ServerAddressUnknown {
                node: primary.name.clone(),
            });
        };
        let mut addresses = BTreeMap::new();
        for member in &cluster.members {
            if let Some(address) = HostPort::parse(&member.postgres) {
                addresses.insert(member.name.clone(), address);
            }
        }
        Ok(Primary {
            server: ClusterServer::new(address, Side::New, upgrade),
            agent: primary.peer.clone(),
            promotions: cluster.history.iter().map(Promotion::from).collect(),
            upgrade_started: upgrade.since,
            supports_anchors: state.level >= ANCHOR_LEVEL,
            addresses,
        })
    }

    /// Returns the cluster's other servers.
    pub fn standbys(&self) -> Vec<ClusterServer> {
        let others = self
            .addresses
            .values()
            .filter(|address| **address != self.server.address);
        others.map(|address| self.server.sibling_at(address)).collect()
    }

    /// Returns this cluster's server on node `name`, or the primary if that node has none.
    pub fn on_node(&self, name: &str) -> ClusterServer {
        match self.addresses.get(name) {
            Some(address) => self.server.sibling_at(address),
            None => self.server.clone(),
        }
    }

    /// Like [`Primary::on_node`], for the node that runs `other`, the other cluster's primary.
    pub fn on_node_of(&self, other: &Primary) -> ClusterServer {
        let mut nodes = other.addresses.iter();
        match nodes.find(|(_, address)| **address == other.server.address) {
            Some((name, _)) => self.on_node(name),
            None => self.server.clone(),
        }
    }

    /// Returns the old cluster's primary with every server addressed by its bypass port. For use before a cutover.
    pub fn through_bypass(&self, upgrade: &Upgrade) -> Primary {
        // If there is no valid bypass port, use port 0, so that connections fail.
        let bypass_port = |port: u16| upgrade.bypass_port(port).unwrap_or(0);
        let mut bypassed = self.clone();
        bypassed.server.address.port = bypass_port(self.server.address.port);
        for address in bypassed.addresses.values_mut() {
            address.port = bypass_port(address.port);
        }
        bypassed
    }

    /// Opens a session as the upgrade's role, and checks that it reached the right cluster.
    pub async fn open(&self, database: &str) -> Result<Session, UpgradeError> {
        self.server.open(database).await
    }

    /// Returns a connection string that lists all servers, so that a subscription finds the next primary after a
    /// failover.
    pub fn subscription_conninfo(&self, database: &str) -> String {
        self.conninfo_with(database, ("password", self.server.password.expose()))
    }

    /// Returns the line for a libpq password file. The password is hexadecimal, and needs no escaping.
    pub fn password_file_entry(&self) -> String {
        format!("*:*:*:{UPGRADE_ROLE}:{}", self.server.password.expose())
    }

    /// Like [`Primary::subscription_conninfo`], with the parameter `credential` in place of the password.
    pub fn conninfo_with(&self, database: &str, credential: (&str, &str)) -> String {
        let hosts: Vec<&str> = self.addresses.values().map(|it| it.host.as_str()).collect();
        let ports: Vec<String> = self.addresses.values().map(|it| it.port.to_string()).collect();
        write_conninfo(&[
            ("host", &hosts.join(",")),
            ("port", &ports.join(",")),
            ("target_session_attrs", "read-write"),
            ("user", UPGRADE_ROLE),
            credential,
            ("dbname", database),
            ("connect_timeout", "2"),
            ("keepalives_idle", "2"),
            ("keepalives_interval", "1"),
            ("keepalives_count", "3"),
            ("tcp_user_timeout", "5000"),
        ])
    }
}

/// Returns the address at which the upgrade reaches an old server: its bypass port if the regular one is forwarded.
fn old_server_address(member: &Member, upgrade: &Upgrade) -> Option<HostPort> {
    let advertised = HostPort::parse(&member.postgres)?;
    let port = upgrade.internal_port(advertised.port)?;
    Some(HostPort { port, ..advertised })
}
