//! Builds a test cluster: creates a simulated host and a `node.toml` configuration for each node. The defaults match
//! the installation that the README describes.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::Cluster;
use crate::binaries;
use crate::lab::Lab;
use crate::node::Node;
use crate::node_config::{
    BootstrapSection, ClusterSection, Listen, Member, NodeConfig, NodeSection, PostgresSection,
};

/// The timing profile of tests that are not about timing. Its lease outlasts the stalls of a busy machine.
const LONG_LEASE: &str = "wan";

impl Cluster {
    /// Returns a builder for a three-node cluster in `lab`. `name` may have up to 20 characters from `a-z`, `0-9` and
    /// `-`.
    pub fn builder(lab: &Lab, name: &str) -> ClusterBuilder {
        let parameters = [
            ("shared_buffers", "32MB"),
            ("max_connections", "50"),
            ("max_wal_size", "256MB"),
        ];
        ClusterBuilder {
            lab: lab.clone(),
            name: name.to_owned(),
            data_nodes: 3,
            witnesses: 0,
            bin_dir: None,
            archive: toml::Table::new(),
            rollout: toml::Table::new(),
            without_secret: None,
            timing: None,
            sync_mode: "quorum".to_owned(),
            parameters: parameters
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
        }
    }
}

/// Configures a test cluster. See [`Cluster::builder`].
#[derive(Clone, Debug)]
pub struct ClusterBuilder {
    lab: Lab,
    name: String,
    data_nodes: usize,
    witnesses: usize,
    bin_dir: Option<PathBuf>,
    timing: Option<String>,
    sync_mode: String,
    parameters: BTreeMap<String, String>,
    /// The `archive` section of `node.toml`, which lists the backup repositories.
    archive: toml::Table,
    /// The `rollout` section of `node.toml`, which configures online schema changes.
    rollout: toml::Table,
    /// The reason for running without a cluster secret, or `None` to use one.
    without_secret: Option<&'static str>,
}

impl ClusterBuilder {
    /// Sets the number of data nodes, named `n1`, `n2` and so on. The default is 3.
    pub fn data_nodes(mut self, count: usize) -> Self {
        self.data_nodes = count;
        self
    }

    /// Sets the number of witnesses (voting members without PostgreSQL), named `w1` and so on. The default is 0.
    pub fn witnesses(mut self, count: usize) -> Self {
        self.witnesses = count;
        self
    }

    /// Sets the PostgreSQL binary directory. The default is the newest installed version.
    pub fn postgres(mut self, bin_dir: impl Into<PathBuf>) -> Self {
        self.bin_dir = Some(bin_dir.into());
        self
    }

    /// Selects the lease timing profile `lan-fast`, `default` or `wan`, and declares that failovers are expected.
    /// Without this call the cluster has a long lease, and an automatic failover fails the test when the cluster is
    /// dropped.
    pub fn timing(mut self, profile: &str) -> Self {
        self.timing = Some(profile.to_owned());
        self
    }

    /// Selects the replication mode: `quorum` (the default), `strict` or `async`.
    pub fn sync_mode(mut self, mode: &str) -> Self {
        self.sync_mode = mode.to_owned();
        self
    }

    /// Sets a PostgreSQL parameter on every server.
    pub fn parameter(mut self, name: &str, value: &str) -> Self {
        self.parameters.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Leaves a parameter out of `node.toml`, where it would override the cluster's setting.
    #[must_use]
    pub fn without_parameter(mut self, name: &str) -> Self {
        self.parameters.remove(name);
        self
    }

    /// Configures a repository for WAL and backups in an existing directory.
    pub fn repository(mut self, path: &Path) -> Self {
        let mut entry = toml::Table::new();
        entry.insert("name".to_owned(), "main".into());
        entry.insert("path".to_owned(), path.display().to_string().into());
        entry.insert("compression_level".to_owned(), 1.into());
        self.archive
            .insert("repositories".to_owned(), toml::Value::Array(vec![entry.into()]));
        self
    }

    /// Adds a repository that is encrypted with the key in the file `key`.
    pub fn encrypted_repository(mut self, name: &str, path: &Path, key: &Path) -> Self {
        let mut entry = toml::Table::new();
        entry.insert("name".to_owned(), name.into());
        entry.insert("path".to_owned(), path.display().to_string().into());
        entry.insert("key_file".to_owned(), key.display().to_string().into());
        let repositories = self.archive.entry("repositories");
        if let toml::Value::Array(entries) = repositories.or_insert_with(|| toml::Value::Array(Vec::new())) {
            entries.push(entry.into());
        }
        self
    }

    /// Adds a repository in the bucket `pgctl` at an S3 endpoint.
    pub fn bucket(mut self, name: &str, endpoint: &str) -> Self {
        let mut s3 = toml::Table::new();
        for (key, value) in [
            ("bucket", "pgctl"),
            ("region", "us-east-1"),
            ("endpoint", endpoint),
            ("access_key_id", "id"),
            ("secret_access_key", "secret"),
        ] {
            s3.insert(key.to_owned(), value.into());
        }
        let mut entry = toml::Table::new();
        entry.insert("name".to_owned(), name.into());
        entry.insert("compression".to_owned(), "lz4".into());
        entry.insert("s3".to_owned(), s3.into());
        let repositories = self.archive.entry("repositories");
        if let toml::Value::Array(entries) = repositories.or_insert_with(|| toml::Value::Array(Vec::new())) {
            entries.push(entry.into());
        }
        self
    }

    /// Sets the role that executes schema changes.
    pub fn rollout_role(mut self, role: &str) -> Self {
        self.rollout.insert("role".to_owned(), role.into());
        self
    }

    /// Uses a cluster secret and TLS, which is the default.
    pub fn with_secret(mut self) -> Self {
        self.without_secret = None;
        self
    }

    /// Runs without a cluster secret and TLS. `reason` explains why the test differs from an installed cluster.
    pub fn without_secret(mut self, reason: &'static str) -> Self {
        self.without_secret = Some(reason);
        self
    }

    /// Creates the cluster with all nodes powered off.
    pub fn build(self) -> Result<Cluster> {
        let bin_dir = match &self.bin_dir {
            Some(bin_dir) => bin_dir.clone(),
            None => binaries::newest_postgres()?,
        };
        let names = (1..=self.data_nodes).map(|i| (format!("n{i}"), false));
        let names: Vec<_> = names
            .chain((1..=self.witnesses).map(|i| (format!("w{i}"), true)))
            .collect();
        // Create all hosts first, because each node's configuration lists every member's address.
        let mut members = Vec::new();
        let mut hosts = Vec::new();
        for (name, witness) in names {
            // Prefix the cluster name, because two clusters in one lab may use the same node names.
            let host = self.lab.host(&format!("{}-{name}", self.name))?;
            let peer = SocketAddr::new(IpAddr::V4(host.ip()), self.lab.port_for(7432)?);
            members.push(Member { name, peer, witness });
            hosts.push(host);
        }
        let secret = match self.without_secret {
            None => Some(new_secret(&self.lab, &self.name)?),
            Some(reason) => {
                eprintln!("cluster \"{}\" has no secret: {reason}", self.name);
                None
            }
        };
        let mut nodes = Vec::new();
        for (host, member) in hosts.into_iter().zip(&members) {
            let ip = IpAddr::V4(host.ip());
            let dir = host.dir().to_owned();
            let user = self.lab.servers_run_as();
            let postgres = if member.witness {
                None
            } else {
                let socket_dir = dir.join("run");
                user.make_dir(&socket_dir)?;
                let address = SocketAddr::new(ip, self.lab.port_for(5432)?);
                Some(PostgresSection {
                    data_dir: dir.join("data"),
                    bin_dir: bin_dir.clone(),
                    listen: address,
                    advertise: address,
                    socket_dir,
                    wal_dir: None,
                    environment_file: None,
                    adopt_running: false,
                    initdb_options: Vec::new(),
                    hba: vec!["host all all all trust".to_owned()],
                    parameters: self.parameters.clone(),
                })
            };
            let config = NodeConfig {
                node: NodeSection {
                    name: member.name.clone(),
                    state_dir: dir.join("state"),
                },
                // Append the run ID, because names derived from the cluster name, such as control groups, are global on
                // the machine.
                cluster: ClusterSection {
                    name: format!("{}-{}", self.name, self.lab.run_id()),
                    members: members.clone(),
                    follows: String::new(),
                    follows_slot: String::new(),
                },
                peer: Listen { listen: member.peer },
                http: Listen {
                    listen: SocketAddr::new(ip, self.lab.port_for(8008)?),
                },
                security: secret.as_deref().map(security).unwrap_or_default(),
                postgres,
                fencing: fencing(&self.lab),
                archive: self.archive.clone(),
                rollout: self.rollout.clone(),
                hooks: toml::Table::new(),
                poolers: toml::Table::new(),
                bootstrap: BootstrapSection {
                    timing: self.timing.as_deref().unwrap_or(LONG_LEASE).to_owned(),
                    sync_mode: self.sync_mode.clone(),
                },
            };
            nodes.push(Node::new(host, config));
        }
        Ok(Cluster {
            lab: self.lab,
            nodes,
            secret,
            expects_failovers: self.timing.is_some(),
        })
    }
}

/// Generates a secret with `pgctl secret new`, and returns the path of its file.
pub fn new_secret(lab: &Lab, name: &str) -> Result<PathBuf> {
    let output = Command::new(binaries::pgctl_binary("pgctl")?)
        .args(["secret", "new"])
        .output();
    let output = output.context("cannot run pgctl secret new")?;
    let file = lab.dir().join(format!("{name}.key"));
    std::fs::write(&file, output.stdout).with_context(|| format!("cannot write {}", file.display()))?;
    std::fs::set_permissions(&file, Permissions::from_mode(0o600))?;
    Ok(file)
}

/// Returns the `[security]` section for a node whose secret is in `file`.
pub fn security(file: &Path) -> toml::Table {
    let mut section = toml::Table::new();
    section.insert("secret_file".to_owned(), file.display().to_string().into());
    section
}

/// Returns the `[fencing]` section. Nodes that share this machine's network must not change its packet filter.
fn fencing(lab: &Lab) -> toml::Table {
    let mut section = toml::Table::new();
    if !lab.has_network() {
        section.insert("kernel_lease".to_owned(), "off".into());
    }
    section
}
