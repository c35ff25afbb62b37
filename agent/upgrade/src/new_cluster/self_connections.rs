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
        let mut rules = Vec::new();
        // The old server is exempt from the forwarding to the new one.
        if let Some(group) = self.old {
            for redirect in forwarded.iter().filter(|it| it.to == new_port) {
                rules.push(Redirect {
                    from: redirect.from,
                    to: listen.port(),
                    control_group: Some(group),
                });
            }
        }
        // The new server reaches itself through the old port.
        if let Some(group) = self.new
            && can_divert_loopback(listen, state)
        {
            for ip in [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)] {
                rules.push(Redirect {
                    from: SocketAddr::new(ip, listen.port()),
                    to: new_port,
                    control_group: Some(group),
                });
            }
        }
        rules
    }
}

/// Whether the new server's connections to loopback addresses can be diverted. Its subscriptions must reach the old
/// server at the members' addresses. So no other address is diverted, and no member's address or host name may be a
/// loopback address.
fn can_divert_loopback(listen: SocketAddr, state: &ClusterState) -> bool {
    let is_never_loopback = |host: &str| host.parse::<IpAddr>().is_ok_and(|ip| !ip.is_loopback());
    let mut servers = state.data_members().filter_map(|(_, member)| member.server());
    listen.ip().is_unspecified() && servers.all(|(host, _)| is_never_loopback(host))
}
