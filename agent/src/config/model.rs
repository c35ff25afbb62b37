//! The configuration, checked: what the rest of the agent is given.

use crate::neighbours::Addresses;
use agent_core::cluster::{OtherSite, Settings};
use agent_fencing::{FenceDevice, FencePolicy};
use agent_ports::host_port::HostPort;
use repository::RepositoryConfig;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use trust::Pki;

/// One node's configuration. Whoever holds one holds a valid one.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeConfig {
    /// `[node]`
    pub node: Node,
    /// `[cluster]`
    pub cluster: Cluster,
    /// `[peer]`
    pub peer: Listener,
    /// `[http]`
    pub http: Listener,
    /// The certificate of that port, and its key.
    pub http_tls: Option<[PathBuf; 2]>,
    /// The HTTP responses have Patroni's format where the two differ.
    pub patroni_compatible: bool,
    /// `[security]`
    pub security: Security,
    /// `[postgres]`; `None` on a witness.
    pub postgres: Option<Postgres>,
    /// `[bootstrap]`: the settings of a cluster that does not exist yet; version 0.
    pub bootstrap: Settings,
    /// `[fencing]`
    pub fencing: Fencing,
    /// `[[archive.repositories]]`: WAL and backups go into each of them.
    pub repositories: Vec<RepositoryConfig>,
    /// `[rollout]`: the role that carries schema changes out; `None`: nobody may.
    pub rollout_role: Option<String>,
    /// `[[hooks.run]]`: programs that are told of promotions and the like, in this order.
    pub hooks: Vec<super::Hook>,
    /// `[address]`: those that follow the primary.
    pub addresses: Option<Addresses>,
    /// `[poolers]`: the admin consoles of PgBouncer.
    pub poolers: Vec<pg_client::Target>,
    /// `[log]`
    pub log: Log,
}

/// What this node is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Unique in the cluster: 1 to 40 of `a-z 0-9 _ -`.
    pub name: String,
    /// Where the agent keeps its Raft log, vote and pledge. Absolute.
    pub state_dir: PathBuf,
    /// For health checks (`?tag_zone=a`) and `pgctl list`.
    pub tags: BTreeMap<String, String>,
    /// Never to be promoted by itself.
    pub nofailover: bool,
}

/// What cluster it belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    /// The operator's name for it.
    pub name: String,
    /// Those who form the cluster at the very first start, in the order of the file; afterwards, where to find it.
    pub members: Vec<ClusterMember>,
    /// It is founded without letting any client in.
    pub refuses_clients: bool,
    /// It is founded without a database, which is brought to one of its nodes.
    pub awaits_data: bool,
    /// This node never bootstraps a cluster.
    pub join_only: bool,
    /// The distances to the ports of the clusters that this one has replaced, the most recent one first.
    pub forward_port_offsets: Vec<u16>,
    /// It is founded as a copy of another cluster, which it follows.
    pub follows: Option<OtherSite>,
}

/// One entry of `cluster.members`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterMember {
    pub name: String,
    /// `host:port` of its agent's gRPC port.
    pub peer: HostPort,
    /// It has no PostgreSQL and only votes.
    pub witness: bool,
}

/// A port of the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// Where it listens.
    pub listen: SocketAddr,
    /// How others reach it.
    pub advertise: HostPort,
}

/// Who is let in at the agents' port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Security {
    /// The file of the cluster's secret. `None`: whoever reaches the port may do everything.
    pub secret_file: Option<PathBuf>,
    /// An authority of people's own instead.
    pub pki: Option<Pki>,
    /// Whether those without it are let in as well.
    pub plaintext: bool,
}

/// The PostgreSQL beside the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Postgres {
    /// Absolute.
    pub data_dir: PathBuf,
    /// Where `postgres`, `initdb`, `pg_rewind` and `pg_basebackup` are; `None`: the newest version that is found.
    pub bin_dir: Option<PathBuf>,
    /// Where the server listens for clients and standbys.
    pub listen: SocketAddr,
    /// How clients and standbys reach it.
    pub advertise: HostPort,
    /// Where its Unix socket is. Absolute.
    pub socket_dir: PathBuf,
    /// A server that runs when the cluster is founded goes on running.
    pub adopt_running: bool,
    /// By which clients reach it besides.
    pub names: Vec<String>,
    /// The operating system's user that the server runs as; `None`: the agent's own, or the owner of the data directory
    /// where the agent is root.
    pub os_user: Option<String>,
    /// The superuser that the agent connects as.
    pub superuser: String,
    /// Lines of `pg_hba.conf`, put after those that replication needs.
    pub hba: Vec<String>,
    /// Server settings of the operator's, as `postgresql.conf` would have them, without quotes.
    pub parameters: BTreeMap<String, String>,
    /// The folder that `pg_wal` goes to when a data directory is made. Absolute.
    pub wal_dir: Option<PathBuf>,
    /// A file of environment variables for `archive_command` and `restore_command`.
    pub environment_file: Option<PathBuf>,
    /// Further options for `initdb`.
    pub initdb_options: Vec<String>,
    /// The size limit of the server's log directory.
    pub log_max_bytes: u64,
    /// Where this node has a tablespace that other nodes have elsewhere. Absolute, without a slash at the end.
    pub tablespace_map: BTreeMap<PathBuf, PathBuf>,
}

/// What keeps this node's server from outliving its lease if the agent does not, and what this node can turn others off with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fencing {
    /// Whether clients are let through by the kernel only while the lease lasts.
    pub kernel_lease: FencePolicy,
    /// Whether the machine's watchdog resets it when the agent stops.
    pub watchdog: FencePolicy,
    /// Absolute.
    pub watchdog_device: PathBuf,
    /// The timeout that is asked of the device, 1 to 60 seconds.
    pub watchdog_timeout_s: u64,
    /// How long an expired lease freezes the server before it is killed.
    pub suspend: std::time::Duration,
    /// In the order in which they are tried; several for one node are alternatives.
    pub devices: Vec<FenceDevice>,
}

/// What the agent writes about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Log {
    /// A level, or tracing's directives such as `info,agent::lease=debug`.
    pub level: String,
    pub format: LogFormat,
}

/// The form of the log's lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}

impl NodeConfig {
    /// Whether this node has no PostgreSQL and only votes.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.postgres.is_none()
    }
}
