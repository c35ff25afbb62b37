//! The interface that the benchmark needs from a high availability system.

use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use lab::{Host, Mono};
use nix::sys::signal::Signal;

/// Settings shared by all systems.
#[derive(Clone)]
pub struct Setup {
    /// The directory of the PostgreSQL binaries.
    pub postgres: PathBuf,
    pub wal_level: &'static str,
    pub shared_buffers: &'static str,
    pub max_wal_size: &'static str,
    /// Either three, or two (with a witness).
    pub data_nodes: usize,
    /// Whether the servers encrypt replication and client connections. pgctl does that if it has a cluster secret.
    pub tls: bool,
}

/// A cluster of data nodes, numbered from 0. Each node has an agent and a server on its own host. Methods that return
/// `Mono` report the monotonic time at which they injected the fault.
pub trait System {
    fn host(&self, node: usize) -> &Host;

    /// Starts the cluster from empty disks. Returns as soon as the processes run; see [`System::in_sync`].
    fn start(&mut self) -> impl Future<Output = Result<()>>;

    /// Returns the primary's number if all other servers stream from it as synchronous candidates.
    ///
    /// # Errors
    ///
    /// Describes what is missing if the cluster is not in that state.
    fn in_sync(&self) -> impl Future<Output = Result<usize>>;

    /// Returns each server's client address.
    fn servers(&self) -> Vec<SocketAddr>;

    /// Returns each agent's health check address.
    fn health(&self) -> Vec<SocketAddr>;

    /// Returns the connection string that an application gets while `primary` is the primary.
    fn dsn(&self, primary: usize) -> impl Future<Output = Result<String>> {
        let dsn = crate::application::dsn_like_pgctl(self.servers(), primary);
        async { Ok(dsn) }
    }

    /// Sets a parameter that needs no restart on all servers.
    fn set_parameter(&self, name: &str, value: &str) -> impl Future<Output = Result<()>> {
        async move {
            for server in self.servers() {
                lab::sql::query(server, &format!("ALTER SYSTEM SET {name} = {value}")).await?;
                lab::sql::query(server, "SELECT pg_reload_conf()").await?;
            }
            Ok(())
        }
    }

    /// Returns the health check path that HAProxy would request.
    fn health_path(&self) -> &'static str {
        "/primary"
    }

    /// Cuts the power to a node, including its agent and server.
    fn power_off(&mut self, node: usize) -> Result<Mono>;

    /// Restores the power to a node.
    fn power_on(&mut self, node: usize) -> impl Future<Output = Result<()>>;

    /// Makes a former primary a standby, if the system does not do that itself.
    fn rejoin(&mut self, _node: usize) -> impl Future<Output = Result<()>> {
        async { Ok(()) }
    }

    /// The period of the system's main loop or lease renewal.
    fn period(&self) -> Duration {
        Duration::from_millis(500)
    }

    fn kill_postmaster(&mut self, node: usize) -> impl Future<Output = Result<Mono>>;

    /// Sends a signal to the agent process only.
    fn signal_agent(&self, node: usize, signal: Signal) -> Result<Mono>;

    /// Requests a switchover away from `node`, as an operator would, and waits for the command to finish.
    fn switchover(&mut self, node: usize) -> impl Future<Output = Result<()>>;

    /// Returns the PIDs of a node's agent processes, excluding the server's.
    fn agent_pids(&self, node: usize) -> Vec<i32>;

    /// Returns the PIDs of the external store that the agents need, if any.
    fn store_pids(&self) -> Vec<i32>;

    /// Returns the files that a node's server logs to.
    fn server_logs(&self, node: usize) -> Vec<PathBuf>;

    /// Prints the steps of the change of primary that began after `since`, if the system records them.
    fn print_trace(&self, _since: Mono) -> impl Future<Output = Result<()>> {
        async { Ok(()) }
    }

    /// Returns the tails of the logs, for diagnosing failures.
    fn logs(&self) -> String;
}

/// Returns the primary's number if one server is writable and the others stream from it as synchronous candidates.
/// Queries the servers directly, so that the same rule applies to every system.
///
/// # Errors
///
/// Describes the observed state if the servers are not in sync.
pub async fn servers_in_sync(servers: &[SocketAddr]) -> Result<usize> {
    let mut observations = Vec::new();
    for (i, server) in servers.iter().enumerate() {
        let query = "SELECT pg_is_in_recovery(), count(*) FILTER (WHERE state = 'streaming' AND sync_state IN \
                     ('quorum', 'sync')) FROM pg_stat_replication";
        let rows = match lab::sql::query(*server, query).await {
            Ok(rows) => rows,
            Err(e) => {
                observations.push(format!("{server}: {e:#}"));
                continue;
            }
        };
        let field = |i: usize| {
            rows.first()
                .and_then(|row| row.get(i)?.clone())
                .unwrap_or_default()
        };
        if field(0) == "f" && field(1) == (servers.len() - 1).to_string() {
            return Ok(i);
        }
        observations.push(format!(
            "{server}: in recovery: {}, synchronous standbys: {}",
            field(0),
            field(1)
        ));
    }
    anyhow::bail!("{}", observations.join("; "))
}
