//! The validated contents of `node.toml`, as the rest of the agent uses them. The structs follow the file's sections.

use super::Addresses;
use agent_core::cluster::{Settings, SourceSite};
use agent_core::shared_config::SharedConfig;
use agent_fencing::{FenceDevice, FencePolicy};
use agent_ports::host_port::HostPort;
use repository::RepositoryConfig;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use trust::PkiFiles;

/// A node's validated configuration.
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
    /// The certificate and key files for the HTTP port.
    pub http_tls: Option<[PathBuf; 2]>,
    /// Whether HTTP responses use Patroni's format where it differs from pgctl's.
    pub patroni_compatible: bool,
    /// `[security]`
    pub security: Security,
    /// `[postgres]`. `None` on a witness, a member that only votes.
    pub postgres: Option<Postgres>,
    /// `[bootstrap]`: the cluster-wide settings with which a new cluster starts.
    pub bootstrap: Settings,
    /// `[fencing]`
    pub fencing: Fencing,
    /// `[[archive.repositories]]`: WAL and backups are written to every repository.
    pub repositories: Vec<RepositoryConfig>,
    /// Whether even encrypted repositories get the cluster record without its secrets.
    pub omits_secrets: bool,
    /// `None` follows the number of cores.
    pub backup_workers: Option<std::num::NonZeroUsize>,
    /// `[rollout]`: the role that executes schema changes. `None` disables them.
    pub rollout_role: Option<String>,
    /// `[[hooks.run]]`: commands that run on events such as a promotion, in this order.
    pub hooks: Vec<super::Hook>,
    /// `[address]`: the virtual IPs that move with the primary.
    pub addresses: Option<Addresses>,
    /// `[poolers]`: the admin consoles of PgBouncer.
    pub poolers: Vec<pg_client::Target>,
    /// `[log]`
    pub log: Log,
    /// The shared keys as the operator wrote them.
    pub(super) shared: SharedConfig,
}

/// The `[node]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Unique in the cluster: 1 to 40 of `a-z 0-9 _ -`.
    pub name: String,
    /// The absolute path of the directory for the agent's durable state, such as its Raft log and vote.
    pub state_dir: PathBuf,
    /// For health checks (`?tag_zone=a`) and `pgctl list`.
    pub tags: BTreeMap<String, String>,
    /// Excludes this node from automatic failover.
    pub nofailover: bool,
    /// The shared keys that are not compared with other nodes.
    pub overrides: Vec<String>,
}

/// The `[cluster]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    pub name: String,
    /// The initial members, in file order. After bootstrap, they serve as contact addresses.
    pub members: Vec<ClusterMember>,
    /// Whether the cluster initially rejects client connections.
    pub refuses_clients: bool,
    /// Whether bootstrap skips `initdb` and waits for a data directory to be supplied to one node.
    pub awaits_data: bool,
    /// This node never bootstraps a cluster.
    pub join_only: bool,
    /// For each cluster that this one has replaced in a major upgrade, how much lower its port numbers were, the most
    /// recent cluster first. Connections to those ports are also accepted.
    pub forward_port_offsets: Vec<u16>,
    /// The source cluster, if this cluster is bootstrapped as a standby cluster.
    pub follows: Option<SourceSite>,
}

/// One entry of `cluster.members`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterMember {
    pub name: String,
    /// `host:port` of its agent's gRPC port.
    pub peer: HostPort,
    /// Whether the member only votes and runs no PostgreSQL.
    pub witness: bool,
}

/// The addresses of one of the agent's ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// The address to bind.
    pub listen: SocketAddr,
    /// The address at which other hosts connect.
    pub advertise: HostPort,
}

/// Authentication on the agent's gRPC port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Security {
    /// The file with the cluster secret. Without it or `pki`, any client that reaches the port has full access.
    pub secret_file: Option<PathBuf>,
    /// The operator's own CA and certificate, as an alternative to the secret.
    pub pki: Option<PkiFiles>,
    /// Whether unauthenticated clients are also accepted.
    pub plaintext: bool,
}

/// The `[postgres]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Postgres {
    /// An absolute path.
    pub data_dir: PathBuf,
    /// The directory of the PostgreSQL binaries. `None` selects the newest installed version.
    pub bin_dir: Option<PathBuf>,
    /// The address on which the server listens for clients and standbys.
    pub listen: SocketAddr,
    /// The address at which clients and standbys connect.
    pub advertise: HostPort,
    /// The absolute path of the Unix socket directory.
    pub socket_dir: PathBuf,
    /// Whether a server that is running at bootstrap is adopted without a restart.
    pub adopt_running: bool,
    /// Additional host names and addresses for the server certificate.
    pub names: Vec<String>,
    /// The OS user that runs the server. `None` means the agent's user or, if the agent is root, `postgres`, or
    /// else the owner of the data directory.
    pub os_user: Option<String>,
    /// The superuser that the agent connects as.
    pub superuser: String,
    /// `pg_hba.conf` entries, placed after those that replication needs.
    pub hba: Vec<String>,
    /// The operator's PostgreSQL parameters, as in `postgresql.conf` but unquoted.
    pub parameters: BTreeMap<String, String>,
    /// The absolute path under which a new data directory gets its `pg_wal`.
    pub wal_dir: Option<PathBuf>,
    /// A file of environment variables for `archive_command` and `restore_command`.
    pub environment_file: Option<PathBuf>,
    /// Further options for `initdb`.
    pub initdb_options: Vec<String>,
    /// The size limit of the server's log directory.
    pub log_max_bytes: u64,
    /// Maps tablespace paths on other nodes to paths on this node. All are absolute, without a trailing slash.
    pub tablespace_map: BTreeMap<PathBuf, PathBuf>,
}

/// The `[fencing]` section: the mechanisms that stop this node's server from accepting writes when its lease (its
/// time-limited permission to be primary) expires, and the devices that power off other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fencing {
    /// Whether a packet filter blocks clients when the lease expires.
    pub kernel_lease: FencePolicy,
    /// Whether the machine's watchdog resets it when the agent stops.
    pub watchdog: FencePolicy,
    /// An absolute path.
    pub watchdog_device: PathBuf,
    /// The timeout requested from the device, 1 to 60 seconds.
    pub watchdog_timeout_s: u64,
    /// How long an expired lease freezes the server before it is killed.
    pub suspend: std::time::Duration,
    /// STONITH devices, in the order in which they are tried. Several devices for one node are alternatives.
    pub devices: Vec<FenceDevice>,
}

/// The `[log]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Log {
    /// A level, or tracing's directives such as `info,agent::lease=debug`.
    pub level: String,
    pub format: LogFormat,
}

/// The format of log lines.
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
