//! Keeps the TCP connections that a server opens to itself, as for `pg_cron`, `dblink` and `postgres_fdw`, away from
//! the other cluster of a major upgrade. A server is recognized by its control group, because applications and poolers
//! on the node may run as the same user.

use crate::new_cluster::node_file::NodeFile;
use agent_core::cluster::{ClusterState, Upgrade};
use agent_fencing::kernel_lease::Redirect;
use agent_postgres::server_cgroup_id;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

/// A restarted server gets a new control group. It starts as a standby, which runs no jobs.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The IDs of the control groups of this node's two servers.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ServerGroups {
    old: Option<u64>,
    new: Option<u64>,
}

impl ServerGroups {
    /// Waits until a server runs in another group, and returns the groups. Never returns without an upgrade.
    pub async fn changed(self, file: &NodeFile, upgrade: Option<&Upgrade>) -> ServerGroups {
        loop {
            let current = self.refreshed(file, upgrade).await;
            if current != self {
                return current;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Reads the groups again. A server that is not running keeps its last one.
    pub async fn refreshed(self, file: &NodeFile, upgrade: Option<&Upgrade>) -> ServerGroups {
        let (Some(postgres), Some(upgrade)) = (&file.config.postgres, upgrade) else {
            return self;
        };
        let (old, new) = (postgres.data_dir.clone(), file.paths(upgrade.to).data_dir);
        let read = move || ServerGroups {
            old: server_cgroup_id(&old).or(self.old),
            new: new.as_deref().and_then(server_cgroup_id).or(self.new),
        };
        tokio::task::spawn_blocking(read).await.unwrap_or(self)
    }

    /// Returns the rules that lead each server from the usual address, `listen`, to itself. They must precede
    /// `forwarded`, the redirects to the new cluster.
    pub fn redirects(
        self,
        listen: SocketAddr,
        forwarded: &[Redirect],
        state: &ClusterState,
        upgrade: &Upgrade,
    ) -> Vec<Redirect> {
        let new_port = listen.port().saturating_add(upgrade.port_offset);
        let rule = |from, to, group: Option<u64>| {
            group.map(|_| Redirect {
                from,
                to,
                control_group: group,
            })
        };
        let to_new_server = forwarded.iter().filter(|it| it.to == new_port);
        let old = to_new_server.filter_map(|it| rule(it.from, listen.port(), self.old));
        // The new server's subscriptions must reach the old one at the members' addresses. So only loopback addresses
        // are diverted, and only if no member's address or host name can be one.
        let mut servers = state.data_members().filter_map(|(_, member)| member.server());
        let diverts = listen.ip().is_unspecified()
            && servers.all(|(host, _)| host.parse().is_ok_and(|it: IpAddr| !it.is_loopback()));
        let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()]
            .into_iter()
            .filter(|_| diverts);
        let new = loopback.filter_map(|ip| rule(SocketAddr::new(ip, listen.port()), new_port, self.new));
        old.chain(new).collect()
    }
}
