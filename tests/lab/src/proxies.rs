//! The proxies in front of a cluster during a major upgrade: PgBouncer, then an HAProxy that has the servers of both
//! versions as backends.

use std::net::SocketAddr;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::haproxy::{Backend, Haproxy};
use crate::host::Host;
use crate::lab::Lab;
use crate::pgbouncer::Pgbouncer;

/// A PgBouncer that the agents control, and the HAProxy behind it.
pub struct ProxyChain {
    /// The pooler that clients connect to.
    pub pooler: Pgbouncer,
    _proxy: Haproxy,
}

impl ProxyChain {
    const PORT: u16 = 6432;

    /// Configures the agents with the pooler that will run on `host`. Call this before starting them.
    pub fn configure_agents(cluster: &mut Cluster, host: &Host) -> Result<()> {
        for name in cluster.names() {
            let pooler = format!(
                "pgbouncer = [\"host={} port={} user=pgctl\"]",
                host.ip(),
                Self::PORT
            );
            cluster.node_mut(&name).config.poolers = pooler.parse()?;
        }
        Ok(())
    }

    /// Starts both proxies in front of a running cluster.
    pub async fn start(lab: &Lab, cluster: &Cluster, host: Host) -> Result<ProxyChain> {
        let mut backends = Vec::new();
        for node in cluster.data_nodes() {
            // The new version's server and agent listen on the next ports.
            for (suffix, port_offset) in [("", 0), ("-new", 1)] {
                let offset_address = |old: SocketAddr| SocketAddr::new(old.ip(), old.port() + port_offset);
                backends.push(Backend {
                    name: format!("{}{suffix}", node.name()),
                    postgres: offset_address(node.pg_address()?),
                    http: offset_address(node.http_address()),
                });
            }
        }
        let proxy = Haproxy::start(lab, &backends).await?;
        let generated = cluster.pgctl_ok(&["generate", "pgbouncer"]).await?;
        let pooler = Pgbouncer::start(lab, host, Self::PORT, proxy.read_write, &generated).await?;
        Ok(ProxyChain {
            pooler,
            _proxy: proxy,
        })
    }
}
