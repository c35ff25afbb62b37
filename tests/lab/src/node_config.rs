//! Generates `node.toml` for a test node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::Serialize;

/// One node's configuration file. The fields are public, so that tests can also write invalid configurations.
#[derive(Clone, Debug, Serialize)]
pub struct NodeConfig {
    pub node: NodeSection,
    pub cluster: ClusterSection,
    /// The port for gRPC from peers and `pgctl`, and for UDP lease renewals.
    pub peer: Listen,
    /// The address of the health endpoints.
    pub http: Listen,
    /// The raw `[security]` section.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub security: toml::Table,
    /// The `[postgres]` section, which a witness lacks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub postgres: Option<PostgresSection>,
    /// The raw `[fencing]` section.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub fencing: toml::Table,
    /// The raw `[archive]` section.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub archive: toml::Table,
    /// The raw `[rollout]` section.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub rollout: toml::Table,
    /// The raw `[hooks]` section.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub hooks: toml::Table,
    /// The raw `[poolers]` section.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub poolers: toml::Table,
    /// Settings that apply only when the cluster is bootstrapped.
    pub bootstrap: BootstrapSection,
}

/// The `[node]` section.
#[derive(Clone, Debug, Serialize)]
pub struct NodeSection {
    /// The node's name, such as `n1`.
    pub name: String,
    /// The agent's state directory.
    pub state_dir: PathBuf,
}

/// The `[cluster]` section.
#[derive(Clone, Debug, Serialize)]
pub struct ClusterSection {
    pub name: String,
    /// Every node, including this one.
    pub members: Vec<Member>,
    /// For a standby cluster, the connection string of the source cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub follows: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub follows_slot: String,
}

/// One entry of `members`.
#[derive(Clone, Debug, Serialize)]
pub struct Member {
    /// The node's name, such as `n1`.
    pub name: String,
    /// The node's peer address.
    pub peer: SocketAddr,
    /// Whether the node only votes and has no server.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

/// An address to listen on.
#[derive(Clone, Debug, Serialize)]
pub struct Listen {
    pub listen: SocketAddr,
}

/// The `[postgres]` section.
#[derive(Clone, Debug, Serialize)]
pub struct PostgresSection {
    pub data_dir: PathBuf,
    /// The directory of the PostgreSQL binaries.
    pub bin_dir: PathBuf,
    /// The address that the server listens on.
    pub listen: SocketAddr,
    /// The address that other nodes use to connect.
    pub advertise: SocketAddr,
    /// The directory of the server's Unix socket.
    pub socket_dir: PathBuf,
    /// The location of `pg_wal`, if it is outside the data directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wal_dir: Option<PathBuf>,
    /// A file with the server's environment variables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub environment_file: Option<PathBuf>,
    /// Whether bootstrap adopts a server that is already running.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub adopt_running: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub initdb_options: Vec<String>,
    /// Entries for `pg_hba.conf`.
    pub hba: Vec<String>,
    /// PostgreSQL parameters.
    pub parameters: BTreeMap<String, String>,
}

/// The `[bootstrap]` section.
#[derive(Clone, Debug, Serialize)]
pub struct BootstrapSection {
    /// `lan-fast`, `default` or `wan`.
    pub timing: String,
    /// `quorum`, `strict` or `async`.
    pub sync_mode: String,
}

impl NodeConfig {
    /// Returns the text of the file.
    ///
    /// # Errors
    ///
    /// Fails if a path is not valid UTF-8.
    pub fn to_toml(&self) -> anyhow::Result<String> {
        Ok(toml::to_string(self)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn witness_config_omits_postgres_section() {
        let address = SocketAddr::from(([127, 0, 0, 1], 7001));
        let member = |name: &str, witness| Member {
            name: name.to_owned(),
            peer: address,
            witness,
        };
        let config = NodeConfig {
            node: NodeSection {
                name: "w1".to_owned(),
                state_dir: "/x/state".into(),
            },
            cluster: ClusterSection {
                name: "demo".to_owned(),
                members: vec![member("n1", false), member("w1", true)],
                follows: String::new(),
                follows_slot: String::new(),
            },
            peer: Listen { listen: address },
            http: Listen { listen: address },
            security: toml::Table::new(),
            postgres: None,
            fencing: toml::Table::new(),
            archive: toml::Table::new(),
            rollout: toml::Table::new(),
            hooks: toml::Table::new(),
            poolers: toml::Table::new(),
            bootstrap: BootstrapSection {
                timing: "default".to_owned(),
                sync_mode: "quorum".to_owned(),
            },
        };
        let text = config.to_toml().expect("serialize the configuration");
        let read: toml::Table = text.parse().expect("is TOML");
        assert!(!read.contains_key("postgres"), "{text}");
        let members = read["cluster"]["members"].as_array().expect("a list");
        assert_eq!(members[1]["witness"].as_bool(), Some(true));
        assert!(members[0].get("witness").is_none(), "{text}");
        assert_eq!(read["peer"]["listen"].as_str(), Some("127.0.0.1:7001"));
    }
}
