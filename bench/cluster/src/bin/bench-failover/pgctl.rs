//! The [`System`] implementation for pgctl.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use lab::{Cluster, DEADLINE, Host, Lab, Mono, Node, Trace};
use nix::sys::signal::Signal;

use crate::system::{Setup, System, servers_in_sync};

/// A cluster of three agents, which need no external store.
pub struct PgctlSystem {
    cluster: Cluster,
    /// The application's `--tcp-timeout`: the longest that does not delay it after a power loss.
    tcp_timeout: &'static str,
}

impl PgctlSystem {
    /// Creates a stopped cluster with the given timing profile. Without TLS, it has no secret, so the agents do not
    /// authenticate each other either. With `archives`, it archives its WAL to a local directory.
    pub fn new(lab: &Lab, setup: &Setup, timing: &str, archives: bool) -> Result<PgctlSystem> {
        let builder = Cluster::builder(lab, "bench")
            .data_nodes(setup.data_nodes)
            .witnesses(3 - setup.data_nodes)
            .postgres(&setup.postgres)
            .timing(timing)
            .parameter("wal_level", setup.wal_level)
            .parameter("shared_buffers", setup.shared_buffers)
            .parameter("max_wal_size", setup.max_wal_size);
        let builder = match setup.tls {
            true => builder.with_secret(),
            false => builder.without_secret("the benchmark measures the cost of authentication"),
        };
        let mut cluster = builder.build()?;
        let repository = lab.dir().join("repository");
        lab.servers_run_as().make_dir(&repository)?;
        let archive = format!(
            "repositories = [{{ name = 'main', path = '{}' }}]",
            repository.display()
        );
        for name in &cluster.names()[..setup.data_nodes] {
            let config = &mut cluster.node_mut(name).config;
            // A host without the packet filter must not produce figures that omit its cost.
            config
                .fencing
                .insert("kernel_lease".to_owned(), "required".into());
            if archives {
                config.archive = archive.parse()?;
            }
        }
        let tcp_timeout = match timing {
            "lan-fastest" | "lan-fast" => "400ms",
            "default" => "1250ms",
            "wan" => "7200ms",
            _ => anyhow::bail!("unrecognized timing profile {timing:?}"),
        };
        Ok(PgctlSystem { cluster, tcp_timeout })
    }

    fn node(&self, node: usize) -> &Node {
        &self.cluster.nodes()[node]
    }

    fn node_mut(&mut self, node: usize) -> &mut Node {
        let name = self.node(node).name().to_owned();
        self.cluster.node_mut(&name)
    }
}

impl System for PgctlSystem {
    fn host(&self, node: usize) -> &Host {
        self.node(node).host()
    }

    async fn start(&mut self) -> Result<()> {
        self.cluster.start().await?;
        self.cluster.wait_for_primary(DEADLINE).await?;
        // Disable the minimum pause between failovers, so that repeated faults do not measure it.
        self.cluster
            .pgctl_ok(&["config", "set", "failover_pause_ms=0"])
            .await
            .map(drop)
    }

    async fn in_sync(&self) -> Result<usize> {
        let primary = servers_in_sync(&self.servers()).await?;
        // The health endpoint must agree with the servers' actual state.
        if !self.node(primary).endpoint_is_ok("/primary").await {
            anyhow::bail!(
                "the standbys are in sync, but the health endpoint of {} does not report it as primary",
                self.node(primary).name()
            );
        }
        Ok(primary)
    }

    fn servers(&self) -> Vec<SocketAddr> {
        self.cluster.pg_addresses()
    }

    fn health(&self) -> Vec<SocketAddr> {
        self.cluster.nodes().iter().map(Node::http_address).collect()
    }

    async fn dsn(&self, _primary: usize) -> Result<String> {
        let args = ["dsn", "--tcp-timeout", self.tcp_timeout];
        Ok(self.cluster.pgctl_ok(&args).await?.trim().to_owned())
    }

    async fn set_parameter(&self, name: &str, value: &str) -> Result<()> {
        let setting = format!("postgres.{name}={value}");
        self.cluster
            .pgctl_ok(&["config", "set", &setting])
            .await
            .map(drop)
    }

    fn power_off(&mut self, node: usize) -> Result<Mono> {
        self.node_mut(node).power_off()
    }

    async fn power_on(&mut self, node: usize) -> Result<()> {
        self.node_mut(node).start().await
    }

    async fn kill_postmaster(&mut self, node: usize) -> Result<Mono> {
        self.node(node).signal_postmaster(Signal::SIGKILL)
    }

    fn signal_agent(&self, node: usize, signal: Signal) -> Result<Mono> {
        self.node(node).signal_agent(signal)
    }

    async fn switchover(&mut self, _away_from: usize) -> Result<()> {
        self.cluster
            .pgctl_ok(&["switchover", "--yes"])
            .await
            .map(drop)
            .context("switchover")
    }

    fn agent_pids(&self, node: usize) -> Vec<i32> {
        let processes = self.node(node).host().processes();
        // This includes the guard (which kills the server when the lease expires), if it runs as a separate process.
        processes
            .into_iter()
            .filter(|process| process.name.starts_with("pgctl"))
            .map(|process| process.pid)
            .collect()
    }

    fn store_pids(&self) -> Vec<i32> {
        Vec::new()
    }

    fn server_logs(&self, node: usize) -> Vec<PathBuf> {
        let files = fs::read_dir(self.host(node).dir().join("data.log"));
        let files = files.into_iter().flatten().flatten();
        files.map(|file| file.path()).collect()
    }

    async fn print_trace(&self, since: Mono) -> Result<()> {
        eprint!("{}", Trace::wait_for(&self.cluster, since, "promote").await?);
        Ok(())
    }

    fn logs(&self) -> String {
        let nodes = self.cluster.nodes().iter();
        nodes
            .map(|node| format!("--- {}\n{}\n", node.name(), node.log_tail(20)))
            .collect()
    }
}
