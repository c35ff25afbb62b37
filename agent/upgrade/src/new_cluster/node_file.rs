//! Builds the configuration of the second agent that a major upgrade runs on this node for the new cluster: the old
//! configuration with other directories, ports and binaries.
//!
//! `to` is the new major version. `upgrade.transfer` is set if the upgrade runs `pg_upgrade` offline instead of using
//! logical replication. Empty `upgrade.options` mean that an earlier release of pgctl started the upgrade.

use crate::error::PortOffsetError;
use crate::new_cluster::error::NewAgentError;
use agent_config::{HostPort, NodeConfig, Postgres};
use agent_core::cluster::{
    ARCHIVE_PARAMETERS, ClusterState, SETTING_KEYS, ServerSettings, StonithMode, Upgrade,
};
use agent_postgres::{OldServer, recorded_wal_location};
use anyhow::Context;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// The file with [`PredecessorInfo`], in the new agent's state directory.
const PREDECESSOR_FILE: &str = "predecessor.json";

/// The first major version whose standbys synchronize logical slots. From it on, rollback survives a failover of the
/// new cluster.
pub(crate) const FAILOVER_SLOTS_VERSION: u32 = 17;

/// This node's configuration and the path of its file.
#[derive(Clone)]
pub struct NodeFile {
    pub path: PathBuf,
    pub config: NodeConfig,
    /// Set if the old cluster's agent has started this one.
    pub predecessor: Option<PredecessorInfo>,
}

/// Data that the old agent passes to the new one separately from `node.toml`, because that file can outlive the
/// upgrade.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct PredecessorInfo {
    /// The old server, from which the new one takes its configuration. It is `None` in three cases:
    ///
    /// * This node is a witness.
    /// * The upgrade uses `--pg-upgrade`, which copies the configuration once.
    /// * An earlier release started the upgrade, so the operator has configured the new servers.
    pub old_server: Option<OldServer>,
    /// The old cluster's PostgreSQL settings. Some take effect only at a server start, which happens before the old
    /// cluster first sends its state.
    settings: ServerSettings,
}

impl PredecessorInfo {
    /// Reads the file from the state directory, and adjusts `config` for running next to the old agent.
    pub fn apply(config: &mut NodeConfig) -> anyhow::Result<PredecessorInfo> {
        let path = config.node.state_dir.join(PREDECESSOR_FILE);
        let read = || anyhow::Ok(serde_json::from_slice::<PredecessorInfo>(&limits::read(&path)?)?);
        let predecessor = read().with_context(|| format!("could not read \"{}\"", path.display()))?;
        config.bootstrap.postgres.clone_from(&predecessor.settings);
        Ok(predecessor)
    }
}

/// The new cluster's directories on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UpgradePaths {
    /// The new agent's state directory.
    pub state_dir: PathBuf,
    /// `None` on a witness.
    pub data_dir: Option<PathBuf>,
}

impl UpgradePaths {
    /// Returns the ID of the upgrade that owns these directories, and may delete their contents.
    pub fn owner(&self) -> Option<String> {
        std::fs::read_to_string(self.state_dir.join(crate::new_cluster::new_agent::OWNER_FILE)).ok()
    }

    /// Returns existing files that no upgrade has created, but that the new cluster would adopt and an abort would
    /// delete.
    pub fn foreign_files(&self) -> Vec<String> {
        let Some(data_dir) = self.data_dir.as_ref().filter(|_| self.owner().is_none()) else {
            return Vec::new();
        };
        let list = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
        // Look for siblings named like `DATA_DIR.suffix`, and for any content in the data directory itself.
        let prefix = format!("{}.", data_dir.file_name().unwrap_or_default().to_string_lossy());
        let siblings = list(data_dir.parent().unwrap_or(data_dir))
            .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
            .map(|entry| entry.path());
        let is_used = list(data_dir).any(|entry| entry.file_name() != "lost+found");
        let found = is_used.then(|| data_dir.clone()).into_iter().chain(siblings);
        found.map(|path| path.display().to_string()).collect()
    }
}

impl NodeFile {
    pub(crate) fn paths(&self, to: u32) -> UpgradePaths {
        let postgres = self.config.postgres.as_ref();
        UpgradePaths {
            state_dir: self.config.node.state_dir.join(to.to_string()),
            data_dir: postgres.map(|postgres| with_version_suffix(&postgres.data_dir, to)),
        }
    }

    /// Returns the Unix socket directory and port of the new server on this host.
    pub(crate) fn socket(&self, upgrade: &Upgrade) -> Option<(&Path, u16)> {
        let postgres = self.config.postgres.as_ref()?;
        let port = postgres.listen.port().checked_add(upgrade.port_offset)?;
        Some((&postgres.socket_dir, port))
    }

    /// Writes the [`PredecessorInfo`] of the new agent.
    pub(crate) fn write_predecessor_info(
        &self,
        state: &ClusterState,
        upgrade: &Upgrade,
    ) -> std::io::Result<()> {
        // This is `None` in the three cases that `PredecessorInfo::old_server` lists.
        let postgres = self
            .config
            .postgres
            .as_ref()
            .filter(|_| upgrade.transfer.is_none() && !upgrade.options.is_empty());
        // Two clusters must not write to one WAL archive, so the archive parameters are not inherited.
        let mut settings = state.settings.postgres.clone();
        settings
            .parameters
            .retain(|name, _| !ARCHIVE_PARAMETERS.contains(&name.as_str()));
        let predecessor = PredecessorInfo {
            old_server: postgres.map(|postgres| OldServer {
                data_dir: postgres.data_dir.clone(),
                port: Some(postgres.listen.port()),
                initdb: upgrade.options.initdb.clone(),
                preview_role: upgrade.options.preview_role.clone(),
            }),
            settings,
        };
        let path = self.paths(upgrade.to).state_dir.join(PREDECESSOR_FILE);
        agent_ports::durable::replace(&path, &serde_json::to_vec(&predecessor)?)
    }

    /// Returns the contents of the new agent's `node.toml`. `bin_dir` is the directory of the new version's binaries.
    pub(crate) fn new_agent_config(
        &self,
        state: &ClusterState,
        upgrade: &Upgrade,
        bin_dir: Option<&Path>,
    ) -> Result<String, NewAgentError> {
        let config = &self.config;
        let paths = self.paths(upgrade.to);
        let mut changes = vec![("node.state_dir", path_value(&paths.state_dir))];
        changes.extend(cluster_changes(config, state, upgrade)?);
        changes.extend(listener_changes(config, upgrade.port_offset)?);
        changes.push(("bootstrap", Value::Table(bootstrap_settings(state))));
        // Only a data node has PostgreSQL settings.
        if let (Some(postgres), Some(data_dir), Some(bin_dir)) = (&config.postgres, &paths.data_dir, bin_dir)
        {
            changes.push(("postgres.data_dir", path_value(data_dir)));
            changes.push(("postgres.bin_dir", path_value(bin_dir)));
            changes.extend(server_changes(postgres, &config.node.state_dir, upgrade)?);
        }
        Ok(agent_config::with_changes(
            &self.path,
            agent_config::process_environment(),
            changes,
        )?)
    }
}

/// A key of `node.toml`, and its value for the new agent.
type Change = (&'static str, Value);

fn path_value(path: &Path) -> Value {
    Value::from(path.display().to_string())
}

/// Returns the changes to the `[cluster]` section.
fn cluster_changes(
    config: &NodeConfig,
    state: &ClusterState,
    upgrade: &Upgrade,
) -> Result<Vec<Change>, PortOffsetError> {
    let name = new_cluster_name(state, upgrade.to, upgrade.options.replaces);
    let members = shifted_members(state, upgrade.port_offset)?;
    // Record how far the ports of the old cluster, and of those that it replaced, are below the new ones.
    let offset = i64::from(upgrade.port_offset);
    let mut former_port_offsets = vec![offset];
    for earlier in &config.cluster.forward_port_offsets {
        former_port_offsets.push(i64::from(*earlier) + offset);
    }
    // With logical replication, the new cluster runs next to the old one, and starts out rejecting clients. If
    // `pg_upgrade` supplies its data directory, it waits for that instead of running `initdb`.
    let replicates = upgrade.transfer.is_none();
    let runs_pg_upgrade = upgrade.transfer.is_some() || upgrade.copies_files;
    Ok(vec![
        ("cluster.name", name.into()),
        ("cluster.forward_port_offsets", former_port_offsets.into()),
        ("cluster.members", Value::Array(members)),
        ("cluster.refuses_clients", replicates.into()),
        ("cluster.awaits_data", runs_pg_upgrade.into()),
        // The new cluster is not a standby cluster that follows another one, and this node may bootstrap it.
        ("cluster.follows", "".into()),
        ("cluster.join_only", false.into()),
    ])
}

/// The new cluster has the same members on shifted ports. A member without a PostgreSQL address is a witness.
fn shifted_members(state: &ClusterState, offset: u16) -> Result<Vec<Value>, PortOffsetError> {
    let mut members = Vec::new();
    for member in state.members.values() {
        let mut entry = Table::new();
        entry.insert("name".to_owned(), member.name.clone().into());
        entry.insert("peer".to_owned(), shifted(&member.peer, offset)?);
        entry.insert("witness".to_owned(), member.postgres.is_empty().into());
        members.push(Value::Table(entry));
    }
    Ok(members)
}

/// Returns the changes that shift the agent's own ports.
fn listener_changes(config: &NodeConfig, offset: u16) -> Result<Vec<Change>, PortOffsetError> {
    Ok(vec![
        ("peer.listen", shifted(&config.peer.listen, offset)?),
        ("peer.advertise", shifted(&config.peer.advertise, offset)?),
        ("http.listen", shifted(&config.http.listen, offset)?),
        ("http.advertise", shifted(&config.http.advertise, offset)?),
    ])
}

/// Returns the changes to the `[postgres]` section, apart from the data and binary directories.
fn server_changes(
    postgres: &Postgres,
    old_state_dir: &Path,
    upgrade: &Upgrade,
) -> Result<Vec<Change>, PortOffsetError> {
    let offset = upgrade.port_offset;
    let mut changes = vec![
        ("postgres.initdb_options", Value::Array(Vec::new())),
        ("postgres.listen", shifted(&postgres.listen, offset)?),
        ("postgres.advertise", shifted(&postgres.advertise, offset)?),
    ];
    // Use the same WAL volume as the old server. Each gets its own subdirectory.
    let recorded_wal_dir = || recorded_wal_location(old_state_dir);
    if let Some(wal_dir) = postgres.wal_dir.clone().or_else(recorded_wal_dir) {
        changes.push(("postgres.wal_dir", path_value(&wal_dir)));
    }
    if upgrade.transfer.is_none() {
        let parameters = replication_parameters(postgres, upgrade);
        changes.push(("postgres.parameters", parameters.into()));
    }
    Ok(changes)
}

/// Returns the new server's parameters, raised as needed for logical replication in both directions.
fn replication_parameters(postgres: &Postgres, upgrade: &Upgrade) -> BTreeMap<String, String> {
    let mut parameters = postgres.parameters.clone();
    // The file belongs to the old server.
    parameters.remove("external_pid_file");
    // Two clusters must not write to one WAL archive, so remove the archive parameters. An upgrade that an earlier
    // release started (empty `options`) keeps them.
    if !upgrade.options.is_empty() {
        parameters.retain(|name, _| !ARCHIVE_PARAMETERS.contains(&name.to_ascii_lowercase().as_str()));
    }
    parameters.insert("wal_level".to_owned(), "logical".to_owned());
    if upgrade.to >= FAILOVER_SLOTS_VERSION {
        parameters.insert("sync_replication_slots".to_owned(), "on".to_owned());
    }
    // Start from the defaults for zero databases. The minimums recorded in the upgrade's options override them.
    let mut minimums = crate::plan::capacity::default_parameters(0, upgrade.to);
    minimums.extend(upgrade.options.parameters.clone());
    // Raise each parameter to its minimum, and keep a configured value that is higher.
    for (name, minimum) in minimums {
        let configured = parameters
            .get(&name)
            .and_then(|value| pg_formats::parse_integer::<u64>(value));
        let value = configured.map_or(minimum, |configured| configured.max(minimum));
        parameters.insert(name, value.to_string());
    }
    parameters
}

/// Returns the new cluster's name. With `--replace` (`replaces`), it is the old cluster's name. Otherwise the new major
/// version is appended.
pub(crate) fn new_cluster_name(state: &ClusterState, to: u32, replaces: bool) -> String {
    match replaces {
        true => state.name.clone(),
        false => format!("{}-{to}", state.name),
    }
}

/// A member's address with a port that is higher by `offset`.
pub(crate) fn with_port_offset(address: &str, offset: u16) -> Result<String, PortOffsetError> {
    let moved = HostPort::parse(address).and_then(|address| {
        let port = address.port.checked_add(offset)?;
        Some(HostPort { port, ..address }.to_string())
    });
    moved.ok_or_else(|| PortOffsetError {
        address: address.to_owned(),
        offset,
    })
}

/// Like [`with_port_offset`], as a TOML value.
fn shifted(address: &dyn Display, offset: u16) -> Result<Value, PortOffsetError> {
    with_port_offset(&address.to_string(), offset).map(Value::from)
}

fn with_version_suffix(path: &Path, to: u32) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!("-{to}"));
    path.with_file_name(name)
}

/// Returns the cluster's current settings for `[bootstrap]`. STONITH is disabled, because the new cluster must not
/// power off hosts that also run the old one.
fn bootstrap_settings(state: &ClusterState) -> Table {
    let mut settings = state.settings.clone();
    settings.stonith = StonithMode::None;
    let mut table = Table::new();
    // Skip `timing`, which names a preset, because the individual `timing.*` values are copied. A value that looks like
    // an integer is written as one.
    for setting in SETTING_KEYS.iter().filter(|setting| setting.name != "timing") {
        let value = setting.value(&settings);
        let value = value.parse().map_or_else(|_| Value::from(value), Value::Integer);
        // A dotted name such as `timing.lease_ms` goes into a subtable.
        match setting.name.split_once('.') {
            None => drop(table.insert(setting.name.to_owned(), value)),
            Some((section, name)) => {
                let section = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
                if let Value::Table(section) = section {
                    section.insert(name.to_owned(), value);
                }
            }
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::{Member, MemberKind, UpgradePhase};
    use agent_core::ids::{NodeId, RequestId};
    use agent_core::time::WallTime;

    const FILE: &str = r#"
[node]
name = "n1"
state_dir = "/var/lib/pgctl"
[cluster]
name = "main"
members = [{ name = "n1", peer = "10.0.0.1:7432" }]
[peer]
listen = "10.0.0.1:7432"
[postgres]
data_dir = "/var/lib/postgresql/main"
listen = "10.0.0.1:5432"
parameters = { work_mem = "4MB", max_worker_processes = "100" }
[bootstrap]
timing = "wan"
"#;

    #[test]
    fn new_agent_config_is_valid_and_does_not_conflict() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, FILE).expect("writable");
        let node_file = NodeFile {
            path: file.path().to_owned(),
            config: agent_config::parse("node.toml", FILE, []).expect("valid").config,
            predecessor: None,
        };
        let member = Member {
            name: "n1".to_owned(),
            kind: MemberKind::Data,
            peer: "10.0.0.1:7432".to_owned(),
            http: String::new(),
            postgres: "10.0.0.1:5432".to_owned(),
            tags: Default::default(),
            nofailover: false,
        };
        let mut state = ClusterState {
            name: "main".to_owned(),
            members: [(NodeId(1), member)].into(),
            ..ClusterState::default()
        };
        state.settings.sync_remove_after_ms = 1_234;
        let upgrade = Upgrade {
            id: RequestId("u".to_owned()),
            to: 18,
            bin_dir: None,
            port_offset: 1,
            password: "".into(),
            transfer: None,
            copies_files: false,
            stopped_at: None,
            cutover_at: None,
            ended: Default::default(),
            phase: UpgradePhase::Building,
            since: WallTime(0),
            phase_since: WallTime(0),
            pending_request: None,
            paused: false,
            new_cluster_sequence: 0,
            note: None,
            pause_ms: None,
            options: Default::default(),
            accepted: Default::default(),
            differing_rows: Default::default(),
            health: None,
            forwards_ports: false,
            updates: 0,
        };
        let text = node_file
            .new_agent_config(&state, &upgrade, Some(Path::new("/usr/lib/postgresql/18/bin")))
            .expect("the new configuration can be built");
        let new = agent_config::parse("new.toml", &text, []).expect("valid").config;
        assert_eq!(new.node.state_dir, Path::new("/var/lib/pgctl/18"));
        assert_eq!(
            (new.cluster.name.as_str(), new.cluster.refuses_clients),
            ("main-18", true)
        );
        assert_eq!(new.cluster.forward_port_offsets, [1]);
        assert_eq!(new.peer.listen.port(), 7433);
        assert_eq!(new.http.listen.port(), 8009);
        assert_eq!(new.bootstrap.sync_remove_after_ms, 1_234);
        assert_eq!(new.bootstrap.timing, state.settings.timing);
        let postgres = new
            .postgres
            .expect("the new configuration has a [postgres] section");
        assert_eq!(postgres.data_dir, Path::new("/var/lib/postgresql/main-18"));
        assert_eq!(postgres.listen.port(), 5433);
        let parameter = |name: &str| postgres.parameters.get(name).map(String::as_str);
        assert_eq!(parameter("work_mem"), Some("4MB"));
        assert_eq!(parameter("wal_level"), Some("logical"));
        assert_eq!(parameter("max_worker_processes"), Some("100"));
    }
}
