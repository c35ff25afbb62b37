//! A test cluster of real agents and servers on simulated hosts.
//!
//! Tests use it to reach the nodes, wait for cluster states, run `pgctl` and inject network faults. Create one with
//! `Cluster::builder`.

pub(crate) mod builder;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::condition::wait_until;
use crate::lab::Lab;
use crate::network::NetworkEndpoint;
use crate::node::Node;
use crate::node_config::NodeSection;
use crate::{binaries, failovers};

/// A test cluster. Dropping it powers off its nodes.
#[derive(Debug)]
pub struct Cluster {
    // Field order matters: the nodes must stop before the lab removes their directories.
    nodes: Vec<Node>,
    lab: Lab,
    /// The secret file that is passed to `pgctl`.
    pub secret: Option<PathBuf>,
    /// If false, dropping the cluster panics if an automatic failover has occurred.
    expects_failovers: bool,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The logs are removed with the lab. nextest shows a test's output only if it has failed.
        if std::env::var_os("NEXTEST").is_some() {
            for node in &self.nodes {
                eprintln!("--- agent of {}\n{}", node.name(), node.log_tail(60));
                eprintln!("--- server of {}\n{}", node.name(), node.server_log_tail(30));
            }
        }
        if self.expects_failovers || std::thread::panicking() {
            return;
        }
        for node in &self.nodes {
            if let Some(record) = failovers::first_in(&node.config.node.state_dir) {
                panic!(
                    "unexpected failover: {record}\nCall `ClusterBuilder::timing` if the test expects one.\n{}",
                    node.log_tail(40)
                );
            }
        }
    }
}

impl Cluster {
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Returns all nodes: data nodes first, then witnesses.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the names of all nodes, for loops that need to mutate them.
    pub fn names(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.name().to_owned()).collect()
    }

    /// Returns the nodes that run PostgreSQL.
    pub fn data_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| !node.is_witness())
    }

    /// Returns the node with this name.
    ///
    /// # Panics
    ///
    /// Panics if there is no such node.
    pub fn node(&self, name: &str) -> &Node {
        self.nodes
            .iter()
            .find(|node| node.name() == name)
            .unwrap_or_else(|| panic!("there is no node {name}"))
    }

    /// Returns the node with this name, mutably.
    ///
    /// # Panics
    ///
    /// Panics if there is no such node.
    pub fn node_mut(&mut self, name: &str) -> &mut Node {
        let found = self.nodes.iter_mut().find(|node| node.name() == name);
        found.unwrap_or_else(|| panic!("there is no node {name}"))
    }

    /// Creates another data node on a new host, without starting it. It is in no member list, so it asks to join when
    /// started. Call [`Cluster::add_node`] to have this `Cluster` track it.
    ///
    /// # Panics
    ///
    /// Panics if the cluster has no data node to copy the configuration from.
    pub fn new_spare_node(&self, name: &str) -> Result<Node> {
        let template = self.data_nodes().next().expect("a cluster has a data node");
        let mut config = template.config.clone();
        let host = self.lab.host(&format!("{}-{name}", config.cluster.name))?;
        let ip = IpAddr::V4(host.ip());
        let dir = host.dir().to_owned();
        config.node = NodeSection {
            name: name.to_owned(),
            state_dir: dir.join("state"),
        };
        config.peer.listen = SocketAddr::new(ip, self.lab.port_for(7432)?);
        config.http.listen = SocketAddr::new(ip, self.lab.port_for(8008)?);
        if let Some(postgres) = &mut config.postgres {
            postgres.data_dir = dir.join("data");
            postgres.socket_dir = dir.join("run");
            self.lab.servers_run_as().make_dir(&postgres.socket_dir)?;
            postgres.listen = SocketAddr::new(ip, self.lab.port_for(5432)?);
            postgres.advertise = postgres.listen;
        }
        Ok(Node::new(host, config))
    }

    /// Tracks `node`, so that waits, queries and network faults include it. Does not change the cluster's membership.
    pub fn add_node(&mut self, node: Node) {
        self.nodes.push(node);
    }

    /// Stops tracking a node and returns it. Dropping the node powers it off.
    ///
    /// # Panics
    ///
    /// Panics if there is no such node.
    pub fn remove_node(&mut self, name: &str) -> Node {
        let found = self.nodes.iter().position(|node| node.name() == name);
        self.nodes
            .remove(found.unwrap_or_else(|| panic!("there is no node {name}")))
    }

    /// Starts every agent that is not running.
    pub async fn start(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            if node.agent_pid().is_none() {
                node.start().await?;
            }
        }
        Ok(())
    }

    /// Returns the client addresses of all servers.
    pub fn pg_addresses(&self) -> Vec<SocketAddr> {
        self.data_nodes()
            .filter_map(|node| node.pg_address().ok())
            .collect()
    }

    /// Returns the name of the node whose `/primary` endpoint responds with 200.
    ///
    /// # Errors
    ///
    /// Fails if no node does. Also fails if several do, which is a safety violation.
    pub async fn primary(&self) -> Result<String> {
        let mut found = Vec::new();
        for node in self.data_nodes().filter(|node| node.host().is_on()) {
            if node.endpoint_is_ok("/primary").await {
                found.push(node.name().to_owned());
            }
        }
        match found.len() {
            0 => bail!("no node reports that it is primary"),
            1 => Ok(found.remove(0)),
            _ => {
                let message = format!("several nodes report that they are primary: {}", found.join(", "));
                crate::forbid_retry(&message);
                bail!(message)
            }
        }
    }

    /// Waits until some node is primary, and returns its name.
    ///
    /// # Errors
    ///
    /// Fails after `deadline`, with the tails of the agents' logs.
    pub async fn wait_for_primary(&self, deadline: Duration) -> Result<String> {
        self.with_log_tails(wait_until("there is a primary", deadline, || self.primary()).await)
    }

    /// Waits until `standbys` servers stream from a primary as synchronous candidates, and `pgctl status` shows that
    /// the synchronous set is stable. In `async` mode, streaming is enough. Returns the primary's name.
    ///
    /// # Errors
    ///
    /// Fails after `deadline`, with the tails of the agents' logs.
    pub async fn wait_in_sync(&self, standbys: usize, deadline: Duration) -> Result<String> {
        let what = format!("{standbys} standbys are in sync");
        self.with_log_tails(wait_until(&what, deadline, || self.primary_with_standbys(standbys)).await)
    }

    /// Like [`Cluster::wait_in_sync`], for all data nodes that are powered on.
    pub async fn wait_all_in_sync(&self, deadline: Duration) -> Result<String> {
        let powered_on = self.data_nodes().filter(|node| node.host().is_on()).count();
        self.wait_in_sync(powered_on.saturating_sub(1), deadline).await
    }

    /// Checks once that exactly `standbys` standbys are in sync, and returns the primary's name.
    async fn primary_with_standbys(&self, standbys: usize) -> Result<String> {
        let primary = self.primary().await?;
        let node = self.node(&primary);
        let query = "SELECT application_name, state, sync_state FROM pg_stat_replication";
        let rows = node.sql(query).await?;
        let synchronous = node.config.bootstrap.sync_mode != "async";
        let is_in_sync = |row: &&Vec<Option<String>>| {
            let field = |i: usize| row.get(i).and_then(Option::as_deref).unwrap_or("");
            field(1) == "streaming" && (!synchronous || matches!(field(2), "quorum" | "sync"))
        };
        let found = rows.iter().filter(is_in_sync).count();
        if found != standbys {
            bail!("{primary} counts {found} of {standbys} standbys; pg_stat_replication: {rows:?}");
        }
        // The cluster tolerates the loss of another node only after the synchronous set has finished changing.
        let status: serde_json::Value =
            serde_json::from_str(&self.pgctl_ok(&["status", "-o", "json"]).await?)?;
        if status["sync"]["changing"] != serde_json::Value::Bool(false) {
            bail!("the synchronous set is still changing: {}", status["sync"]);
        }
        Ok(primary)
    }

    /// Adds the last lines of every agent's log to an error.
    fn with_log_tails<T>(&self, result: Result<T>) -> Result<T> {
        result.with_context(|| {
            let tails = self
                .nodes
                .iter()
                .map(|node| format!("--- {}\n{}", node.name(), node.log_tail(15)));
            format!(
                "the agents' logs end with:\n{}",
                tails.collect::<Vec<_>>().join("\n")
            )
        })
    }

    /// Returns all agents' addresses in the format of `pgctl --endpoint`.
    pub fn endpoints(&self) -> String {
        self.nodes
            .iter()
            .map(|node| node.peer_address().to_string())
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Returns the path of a node's `node.toml`, for `--config`.
    pub fn config_path(&self, name: &str) -> String {
        let path = self.node(name).host().dir().join("node.toml");
        path.display().to_string()
    }

    /// Returns a `pgctl` command with this cluster's endpoints and secret.
    pub fn pgctl_command(&self) -> Result<Command> {
        let mut command = Command::new(binaries::pgctl_binary("pgctl")?);
        command
            .env("PGCTL_ENDPOINT", self.endpoints())
            .envs(self.secret.iter().map(|file| ("PGCTL_SECRET_FILE", file)))
            .stdin(Stdio::null());
        Ok(command)
    }

    /// Runs `pgctl` against this cluster and returns its output.
    ///
    /// # Errors
    ///
    /// Fails only if `pgctl` cannot be run. A nonzero exit status is not an error.
    pub async fn pgctl(&self, args: &[&str]) -> Result<Output> {
        let mut command = self.pgctl_command()?;
        command.args(args);
        // Kill the command if the caller stops waiting for it.
        let mut command = tokio::process::Command::from(command);
        let output = command.kill_on_drop(true).output().await;
        output.with_context(|| format!("cannot run pgctl {}", args.join(" ")))
    }

    /// Runs `pgctl` and returns its standard output.
    ///
    /// # Errors
    ///
    /// Fails with the command's output if the exit status is nonzero.
    pub async fn pgctl_ok(&self, args: &[&str]) -> Result<String> {
        let output = self.pgctl(args).await?;
        let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if !output.status.success() {
            bail!(
                "pgctl {}: {}\n{}\n{}",
                args.join(" "),
                output.status,
                to_text(&output.stderr),
                to_text(&output.stdout)
            );
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Disconnects a node from all other hosts and from the clients.
    ///
    /// # Errors
    ///
    /// Like all network faults, fails unless the lab was created with `Lab::with_hosts`.
    pub fn isolate(&self, node: &str) -> Result<()> {
        self.lab
            .network()?
            .cut(self.node(node).host().endpoint()?, NetworkEndpoint::Any)
    }

    /// Disconnects a node from the other nodes. Clients can still reach it.
    pub fn isolate_from_peers(&self, node: &str) -> Result<()> {
        let mut others = self.nodes.iter().filter(|other| other.name() != node);
        others.try_for_each(|other| self.cut(node, other.name()))
    }

    /// Drops all packets between two nodes, in both directions.
    pub fn cut(&self, a: &str, b: &str) -> Result<()> {
        self.lab
            .network()?
            .cut(self.node(a).host().endpoint()?, self.node(b).host().endpoint()?)
    }

    /// Drops packets from `from` to `to`, but not in the other direction.
    pub fn cut_one_way(&self, from: &str, to: &str) -> Result<()> {
        self.lab.network()?.cut_one_way(
            self.node(from).host().endpoint()?,
            self.node(to).host().endpoint()?,
        )
    }

    /// Drops all packets that `node` sends. It can still receive.
    pub fn mute(&self, node: &str) -> Result<()> {
        self.lab
            .network()?
            .cut_one_way(self.node(node).host().endpoint()?, NetworkEndpoint::Any)
    }

    /// Drops all packets sent to `node`. It can still send.
    pub fn deafen(&self, node: &str) -> Result<()> {
        self.lab
            .network()?
            .cut_one_way(NetworkEndpoint::Any, self.node(node).host().endpoint()?)
    }

    /// Removes all network faults.
    pub fn heal(&self) -> Result<()> {
        self.lab.network()?.heal()
    }
}
