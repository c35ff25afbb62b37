//! The configuration of a server, and the value types of this crate's operations.

use crate::PgError;
use agent_core::cluster::{OtherCluster, ServerSettings};
use agent_core::view::Upstream;
use agent_ports::WalCommands;
use pg_formats::{Lsn, Position};
use redact::Secret;
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

/// The kernel's limit on the path of a Unix socket, in bytes.
const SOCKET_PATH_MAX: usize = 107;

/// The operator's configuration of the server.
#[derive(Clone, Debug)]
pub struct InstanceConfig {
    /// This node's name.
    pub node_name: String,
    /// The cluster's name; becomes `cluster_name`.
    pub cluster_name: String,
    /// The absolute path of the data directory. The agent creates siblings with these suffixes: `.log` (server logs),
    /// `.diverged` (WAL saved by a rewind) and `.pgctl-new` (an unfinished copy).
    pub data_dir: PathBuf,
    /// The directory of the PostgreSQL binaries. If `None`, they are searched for.
    pub bin_dir: Option<PathBuf>,
    /// The directory of the server's Unix socket.
    pub socket_dir: PathBuf,
    /// `listen_addresses`.
    pub listen_addresses: String,
    /// The server's port.
    pub port: u16,
    /// The OS user that runs the server if the agent is root. The default is `postgres`, or else the owner of the data
    /// directory.
    pub os_user: Option<String>,
    /// The operator's server settings, by name.
    pub parameters: BTreeMap<String, String>,
    /// The operator's `pg_hba.conf` entries. The default is `host all all all scram-sha-256`.
    pub hba: Vec<String>,
    /// The superuser that the agent connects as, over the socket.
    pub superuser: String,
    /// The role that executes schema changes. `None` disables them.
    pub rollout_role: Option<String>,
    /// Maps tablespace paths on other nodes to paths on this node. All are absolute, without a trailing slash.
    pub tablespace_map: BTreeMap<PathBuf, PathBuf>,
    /// The directory under which a new data directory gets its `pg_wal`. `None` reuses the previous data directory's
    /// location.
    pub wal_dir: Option<PathBuf>,
    /// A file of environment variables for `archive_command` and `restore_command`.
    pub environment_file: Option<PathBuf>,
    /// Further options for `initdb`.
    pub initdb_options: Vec<String>,
    /// The commands with which the server archives and fetches WAL. `None` leaves them to the operator.
    pub wal_commands: Option<WalCommands>,
    /// The agent's state directory, for the output of programs and the markers of unfinished jobs.
    pub state_dir: PathBuf,
}

impl InstanceConfig {
    /// Rejects values that would break a configuration file or a socket, before anything is written.
    pub(crate) fn check(&self) -> Result<(), PgError> {
        let invalid = |name: &str, why: String| {
            Err(PgError::Setting {
                name: name.to_owned(),
                why,
            })
        };
        for (name, path) in [
            ("data_dir", &self.data_dir),
            ("socket_dir", &self.socket_dir),
            ("state_dir", &self.state_dir),
        ] {
            if !path.is_absolute() {
                return invalid(name, format!("{} is not an absolute path", path.display()));
            }
            if path.to_str().is_none_or(|text| text.contains(['\n', '\r', ','])) {
                return invalid(
                    name,
                    "the path contains a comma, a line break or invalid UTF-8".to_owned(),
                );
            }
        }
        if self.data_dir.file_name().is_none() {
            return invalid(
                "data_dir",
                "the path must name a directory below the root directory".to_owned(),
            );
        }
        let socket = self.socket_dir.join(format!(".s.PGSQL.{}", self.port));
        if socket.as_os_str().len() > SOCKET_PATH_MAX {
            return invalid(
                "socket_dir",
                format!(
                    "socket path \"{}\" is too long (maximum {SOCKET_PATH_MAX} bytes)",
                    socket.display()
                ),
            );
        }
        if self.port == 0 {
            return invalid("port", "the port must be between 1 and 65535".to_owned());
        }
        for (name, value) in &self.parameters {
            let is_valid_char = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '.';
            if name.is_empty() || !name.chars().all(is_valid_char) {
                return invalid(
                    name,
                    "a parameter name may contain only letters, digits, underscores and periods".to_owned(),
                );
            }
            if value.contains(['\n', '\r', '\0']) {
                return invalid(name, "a parameter's value must be one line".to_owned());
            }
        }
        for line in &self.hba {
            if line.contains(['\n', '\r', '\0']) {
                return invalid("hba", format!("{line:?} is more than one line"));
            }
        }
        Ok(())
    }

    /// Returns the data directory's path with `suffix` appended.
    pub(crate) fn sibling_path(&self, suffix: &str) -> PathBuf {
        let mut name = self.data_dir.file_name().unwrap_or_default().to_owned();
        name.push(suffix);
        self.data_dir.with_file_name(name)
    }
}

/// The two roles that the nodes of a cluster use with each other; neither is a superuser.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// Streams WAL and takes base backups.
    pub replication_user: String,
    pub replication_password: Secret,
    /// Reads files of a source for `pg_rewind`.
    pub rewind_user: String,
    pub rewind_password: Secret,
    /// libpq TLS options for connections to a source cluster.
    pub source_tls_options: BTreeMap<String, String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("replication_user", &self.replication_user)
            .field("rewind_user", &self.rewind_user)
            .finish_non_exhaustive()
    }
}

/// The variable part of the agent's include file. The rest of that file follows from [`InstanceConfig`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerConf {
    /// The server to stream from. `None` leaves `primary_conninfo` empty.
    pub upstream: Option<Upstream>,
    /// Further hosts and ports that the WAL receiver tries after `upstream`.
    pub other_upstreams: Vec<(String, u16)>,
    /// Whether an `upstream` in another cluster may be a standby. Otherwise it must accept writes.
    pub source_may_be_standby: bool,
    /// The password for the upstream, if it may differ from the one in the instance's [`Credentials`].
    pub upstream_password: Option<Secret>,
    /// `primary_slot_name`.
    pub slot: Option<String>,
    /// `synchronous_standby_names`.
    pub synchronous_standby_names: String,
    /// `synchronized_standby_slots`, from version 17 on.
    pub synchronous_slots: Vec<String>,
    /// `max_slot_wal_keep_size`, bytes; rounded up to whole MiB.
    pub slot_budget_bytes: u64,
    /// `restart_after_crash`.
    pub restart_after_crash: bool,
    /// Whether all connections except those of the agents are rejected.
    pub refuse_clients: bool,
    /// The cluster to which the [login block](pg_client::login_block) refers superusers. It applies only without an
    /// `upstream`, because a server that has one is read-only.
    pub login_block: Option<OtherCluster>,
    /// Whether this is a standby cluster, which promotes no node without an operator's request.
    pub standby_cluster: bool,
    /// `recovery_min_apply_delay`.
    pub apply_delay_ms: u64,
    /// The cluster-wide settings. `node.toml` overrides them.
    pub settings: ServerSettings,
    /// The recovery target of a restored server. Applies only at a server start.
    pub recovery: Option<Recovery>,
    /// Allows lowering the parameters that must not be lower on a standby, such as `max_connections`. Set for a primary
    /// that is restarted in place. Applies only at a server start.
    pub lowers_limits: bool,
    /// The end of WAL of a primary that was just shut down cleanly, and starts as a primary again. Otherwise the server
    /// starts as a standby. Applies only at a server start.
    pub resumes_from: Option<pg_formats::Position>,
    /// Whether the server listens on no TCP port. Applies only at a server start.
    pub socket_only: bool,
}

impl ServerConf {
    /// Returns the configuration of a server with no upstream and no synchronous standbys.
    pub(crate) fn standalone() -> ServerConf {
        ServerConf {
            upstream: None,
            other_upstreams: Vec::new(),
            source_may_be_standby: false,
            upstream_password: None,
            slot: None,
            synchronous_standby_names: String::new(),
            synchronous_slots: Vec::new(),
            slot_budget_bytes: 1 << 30,
            restart_after_crash: false,
            refuse_clients: false,
            login_block: None,
            standby_cluster: false,
            apply_delay_ms: 0,
            settings: ServerSettings::default(),
            recovery: None,
            lowers_limits: false,
            resumes_from: None,
            socket_only: false,
        }
    }
}

/// The target at which a restored server pauses replay until it is promoted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The `recovery_target*` settings. They are passed on the command line, so that they do not apply to the next
    /// start.
    pub settings: Vec<(String, String)>,
}

/// How to shut a server down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// Terminates sessions, writes a shutdown checkpoint and streams it to the standbys.
    Fast,
    /// Exits immediately. The next start needs crash recovery.
    Immediate,
}

/// The result of stopping a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stopped {
    /// After a clean shutdown of a primary, the end of its shutdown checkpoint record. A standby that has received this
    /// much has all WAL. `None` in any other case.
    pub clean_end: Option<Position>,
}

/// The state of a physical replication slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotView {
    pub name: String,
    /// Whether a WAL sender is using the slot.
    pub active: bool,
    /// The oldest retained WAL. `None` for a slot that was never used.
    pub restart_lsn: Option<Lsn>,
    /// Whether the slot exceeded `max_slot_wal_keep_size` and was invalidated.
    pub lost: bool,
    /// Whether the slot keeps vacuum from removing rows.
    pub holds_xmin: bool,
}

/// The result of a rewind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RewindReport {
    /// False if the histories had not diverged, so that nothing was changed.
    pub rewound: bool,
    /// The last position that both histories share, on this server's old timeline.
    pub fork: Position,
    /// Where the WAL after the fork was saved. `None` if there was none.
    pub diverged_wal: Option<PathBuf>,
}

/// An operator's setting that the agent overrides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverriddenSetting {
    pub name: String,
    pub user_value: String,
    /// The value that the agent enforces.
    pub our_value: String,
    /// The reason for the override, as shown to the operator.
    pub why: &'static str,
}
