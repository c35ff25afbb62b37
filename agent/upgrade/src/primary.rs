//! Locates the primary of the old or the new cluster of a major upgrade, and opens sessions with it.
//!
//! In a cluster's state, the `holder` is the member that is the primary, and `gate_open` means that it accepts writes.

use super::Upgrades;
use super::error::{AgentError, UpgradeError};
use super::new_cluster::node_file::with_port_offset;
use super::promotion::Promotion;
use super::replication::continuity::ANCHOR_LEVEL;
use agent_config::HostPort;
use agent_core::cluster::{ClusterState, Member, MemberKind, Upgrade};
use agent_core::time::WallTime;
use agent_ports::SqlSession;
use agent_postgres::{PgError, Session, UPGRADE_ROLE, write_conninfo};
use futures::future::join_all;
use pg_client::settings::{Group, OLDEST_MAJOR};
use pg_client::{FromText, Rows};
use proto::control::control_client::ControlClient;
use proto::control::{Cluster, GetClusterRequest};
use redact::Secret;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tonic::transport::{Channel, Endpoint};

/// The timeout for connecting to a server or an agent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a statement may run without being seen to use the CPU or perform I/O.
const STALL_TIMEOUT: Duration = Duration::from_secs(1_800);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
/// Failed statements are not logged, because a subscription's definition contains a password.
const SESSION_SETTINGS: [&str; 3] = [
    "lock_timeout=5000",
    "synchronous_commit=on",
    "log_min_error_statement=panic",
];
/// Sessions with this name are not terminated with those of clients; see `postgres::clients`.
const APPLICATION_NAME: &str = "pgctl-upgrade";

/// The current primary of one of the two clusters, and the other servers that may replace it. `standbys` and `on_node`
/// return copies whose `address` is another server's, so that sessions go there instead.
#[derive(Clone)]
pub(super) struct Primary {
    pub address: HostPort,
    /// The `host:port` of the primary's agent.
    pub agent: String,
    /// The cluster's promotions, oldest first.
    pub promotions: Vec<Promotion>,
    /// When the upgrade started.
    pub upgrade_started: WallTime,
    /// Whether every agent that may continue the upgrade knows anchor slots.
    pub supports_anchors: bool,
    /// Every server of the cluster, by node name.
    servers: BTreeMap<String, HostPort>,
    /// The major version of the new cluster.
    new_major: u32,
    is_new_cluster: bool,
    password: Secret,
}

impl Primary {
    /// Returns the primary of this agent's own cluster.
    pub fn of_old_cluster(state: &ClusterState, upgrade: &Upgrade) -> Result<Primary, UpgradeError> {
        let holder = state.holder.and_then(|holder| state.members.get(&holder));
        let holder = holder.ok_or(UpgradeError::NoOldPrimary)?;
        let address = |member: &Member| {
            let advertised = HostPort::parse(&member.postgres)?;
            // Use the port on which the upgrade reaches the old server, which can differ from the advertised one.
            let port = upgrade.internal_port(advertised.port)?;
            Some(HostPort { port, ..advertised })
        };
        let servers = state
            .data_members()
            .filter_map(|(_, member)| Some((member.name.clone(), address(member)?)));
        Ok(Primary {
            address: address(holder).ok_or_else(|| UpgradeError::InvalidServerAddress {
                address: holder.postgres.clone(),
            })?,
            agent: holder.peer.clone(),
            new_major: upgrade.to,
            is_new_cluster: false,
            promotions: state.history.iter().map(Promotion::from).collect(),
            upgrade_started: upgrade.since,
            supports_anchors: state.level >= ANCHOR_LEVEL,
            servers: servers.collect(),
            password: upgrade.password.clone(),
        })
    }

    /// Returns the primary of the new cluster, according to its most current agent that responds.
    pub async fn of_new_cluster(
        upgrades: &Upgrades,
        state: &ClusterState,
        upgrade: &Upgrade,
    ) -> Result<Primary, UpgradeError> {
        let cluster = fetch_new_cluster(upgrades, state, upgrade).await?;
        let holder = cluster.members.iter().find(|member| member.holder);
        let holder = holder
            .filter(|holder| holder.gate_open == Some(true))
            .ok_or(UpgradeError::NoNewPrimary)?;
        let address = HostPort::parse(&holder.postgres);
        Ok(Primary {
            address: address.ok_or_else(|| UpgradeError::ServerAddressUnknown {
                node: holder.name.clone(),
            })?,
            agent: holder.peer.clone(),
            promotions: cluster.history.iter().map(Promotion::from).collect(),
            upgrade_started: upgrade.since,
            supports_anchors: state.level >= ANCHOR_LEVEL,
            servers: cluster
                .members
                .iter()
                .filter_map(|member| Some((member.name.clone(), HostPort::parse(&member.postgres)?)))
                .collect(),
            new_major: upgrade.to,
            is_new_cluster: true,
            password: upgrade.password.clone(),
        })
    }

    /// Returns a handle for each of the cluster's other servers.
    pub fn standbys(&self) -> Vec<Primary> {
        let others = self.servers.values().filter(|server| **server != self.address);
        let at = |server: &HostPort| Primary {
            address: server.clone(),
            ..self.clone()
        };
        others.map(at).collect()
    }

    /// Returns a handle for this cluster's server on node `name`, or for the primary if that node has none.
    pub fn on_node(&self, name: &str) -> Primary {
        Primary {
            address: self.servers.get(name).unwrap_or(&self.address).clone(),
            ..self.clone()
        }
    }

    /// Like [`Primary::on_node`], for the node that runs `other`.
    pub fn on_node_of(&self, other: &Primary) -> Primary {
        let node = other.servers.iter().find(|(_, server)| **server == other.address);
        node.map_or_else(|| self.clone(), |(name, _)| self.on_node(name))
    }

    /// Returns a handle for the old cluster that uses its bypass ports. Unlike its regular ports, they are never
    /// forwarded to the new cluster. For use before a cutover.
    pub fn through_bypass(&self, upgrade: &Upgrade) -> Primary {
        let mut moved = self.clone();
        for server in moved.servers.values_mut().chain([&mut moved.address]) {
            // If there is no valid bypass port, use port 0, so that connections fail.
            server.port = upgrade.bypass_port(server.port).unwrap_or(0);
        }
        moved
    }

    /// Opens a session as the upgrade's role, and checks that it reached the right cluster.
    pub async fn open(&self, database: &str) -> Result<Session, UpgradeError> {
        self.open_target(self.target(database), database).await
    }

    /// Like [`Primary::open`], for a session that also accepts replication commands.
    pub async fn open_replication(&self, database: &str) -> Result<Session, UpgradeError> {
        let target = self.target(database).with("replication", "database");
        self.open_target(target, database).await
    }

    fn target(&self, database: &str) -> pg_client::Target {
        pg_client::Target::tcp(&self.address.host, self.address.port, UPGRADE_ROLE)
            .with("password", self.password.expose())
            .with("dbname", database)
            .with("application_name", APPLICATION_NAME)
            // The role has the overrides of newer versions.
            .keeping(OLDEST_MAJOR, &[Group::Output])
            .with_settings(&SESSION_SETTINGS)
    }

    async fn open_target(&self, target: pg_client::Target, database: &str) -> Result<Session, UpgradeError> {
        let description = format!("{} at {}", database, self.address);
        let open = || Session::open(&target, description.clone(), CONNECT_TIMEOUT);
        // A server that begins to reject clients ends all logins in progress, because it cannot tell whose they are.
        let session = match open().await {
            Err(PgError::Connect { .. }) => open().await,
            first_attempt => first_attempt,
        }?;
        // For a moment after a rollback, an old port can still lead to the new cluster.
        let sql = "SELECT current_setting('server_version_num')::int / 10000";
        let major: u32 = session
            .value("read the server version", sql, CONNECT_TIMEOUT)
            .await?;
        match (major == self.new_major) == self.is_new_cluster {
            true => Ok(session),
            false => Err(UpgradeError::WrongCluster {
                address: self.address.clone(),
            }),
        }
    }

    /// Returns the login for PostgreSQL's client programs. Objects that they create belong to `owner`.
    pub fn login(&self, database: &str, owner: &str) -> agent_postgres::Login<'_> {
        let target = pg_client::Target::tcp(&self.address.host, self.address.port, UPGRADE_ROLE)
            .with_settings(&[format!("role={owner}").as_str(), pg_client::login_block::BYPASS]);
        let port = self.address.port.to_string();
        let conninfo = write_conninfo(&[
            ("host", &self.address.host),
            ("port", &port),
            ("user", UPGRADE_ROLE),
            ("dbname", database),
            ("application_name", APPLICATION_NAME),
            ("options", target.get("options").unwrap_or_default()),
            ("connect_timeout", "5"),
        ]);
        agent_postgres::Login {
            database: database.to_owned(),
            conninfo,
            password: self.password.expose(),
        }
    }

    /// Runs a statement whose duration grows with the data. It times out only if its backend stops making progress.
    /// `session` must come from [`Primary::open`], which sets a lock timeout.
    pub async fn run_long(&self, session: &Session, sql: &str) -> Result<Rows, UpgradeError> {
        let pid: i32 = session
            .value("identify a backend", "SELECT pg_backend_pid()", STALL_TIMEOUT)
            .await?;
        // The backend makes progress if it or one of its parallel workers is running or waiting for I/O.
        let is_working_sql = format!(
            "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE {pid} IN (pid, leader_pid) \
             AND (wait_event_type IS NULL OR wait_event_type = 'IO'))"
        );
        let stalled = Box::pin(async {
            let mut last_progress = Instant::now();
            while last_progress.elapsed() < STALL_TIMEOUT {
                tokio::time::sleep(SAMPLE_INTERVAL).await;
                if let Ok(observer) = self.open("postgres").await
                    && let Ok(true) = observer
                        .value::<bool>("check a backend", &is_working_sql, SAMPLE_INTERVAL)
                        .await
                {
                    last_progress = Instant::now();
                }
            }
        });
        tokio::select! {
            rows = query_without_timeout(session, sql) => rows,
            () = stalled => Err(UpgradeError::StatementStalled { server: self.address.clone(), after: STALL_TIMEOUT }),
        }
    }

    /// Returns a connection string that lists all servers, so that a subscription finds the next primary after a
    /// failover.
    pub fn subscription_conninfo(&self, database: &str) -> String {
        self.conninfo_with(database, ("password", self.password.expose()))
    }

    /// Returns the line for a libpq password file. The password is hexadecimal, and needs no escaping.
    pub fn password_file_entry(&self) -> String {
        format!("*:*:*:{UPGRADE_ROLE}:{}", self.password.expose())
    }

    /// Like [`Primary::subscription_conninfo`], with the parameter `credential` in place of the password.
    pub fn conninfo_with(&self, database: &str, credential: (&str, &str)) -> String {
        let list =
            |part: fn(&HostPort) -> String| self.servers.values().map(part).collect::<Vec<_>>().join(",");
        write_conninfo(&[
            ("host", &list(|server| server.host.clone())),
            ("port", &list(|server| server.port.to_string())),
            ("target_session_attrs", "read-write"),
            ("user", UPGRADE_ROLE),
            credential,
            ("dbname", database),
            ("connect_timeout", "2"),
            ("keepalives_idle", "2"),
            ("keepalives_interval", "1"),
            ("keepalives_count", "3"),
            ("tcp_user_timeout", "5000"),
        ])
    }
}

pub(super) async fn query_without_timeout(session: &Session, sql: &str) -> Result<Rows, UpgradeError> {
    Ok(SqlSession::rows(session, sql).await?)
}

/// Runs a query, and maps the column `key` of each row to its column `value`.
pub(super) async fn query_map<K: FromText + Ord, V: FromText>(
    session: &Session,
    sql: &str,
    key: &str,
    value: &str,
) -> Result<BTreeMap<K, V>, UpgradeError> {
    let mut map = BTreeMap::new();
    for row in query_without_timeout(session, sql).await? {
        map.insert(row.get::<K>(key)?, row.get::<V>(value)?);
    }
    Ok(map)
}

/// Asks all agents of the new cluster for its status, and returns the most recent answer.
pub(super) async fn fetch_new_cluster(
    upgrades: &Upgrades,
    state: &ClusterState,
    upgrade: &Upgrade,
) -> Result<Cluster, AgentError> {
    let is_witness = |kind: MemberKind| kind == MemberKind::Witness;
    let mut members: Vec<_> = state.members.values().collect();
    // Of equally recent answers the last one wins, and it should be that of a data node.
    members.sort_by_key(|member| !is_witness(member.kind));
    let requests = members.into_iter().map(|member| async move {
        // Each new agent runs on the same machine as an old one, with its ports shifted by `port_offset`.
        let agent = with_port_offset(&member.peer, upgrade.port_offset)?;
        let channel = connect(upgrades, &agent).await?;
        let mut client = ControlClient::new(channel);
        match tokio::time::timeout(CONNECT_TIMEOUT, client.get_cluster(GetClusterRequest {})).await {
            Ok(Ok(cluster)) => Ok(cluster.into_inner()),
            Ok(Err(status)) => Err(AgentError::Failed {
                agent,
                detail: status.message().to_owned(),
            }),
            Err(_) => Err(AgentError::Timeout { agent }),
        }
    });
    let answers: Vec<Result<Cluster, AgentError>> = join_all(requests).await;
    let best = answers
        .iter()
        .flatten()
        .max_by_key(|cluster| (cluster.epoch, cluster.applied_index));
    if let Some(cluster) = best {
        return Ok(cluster.clone());
    }
    let errors = answers.into_iter().filter_map(Result::err).collect();
    Err(AgentError::NoneResponded(errors))
}

/// Opens a gRPC channel to the agent at `agent`, a `host:port`.
pub(super) async fn connect(upgrades: &Upgrades, agent: &str) -> Result<Channel, AgentError> {
    let endpoint = Endpoint::from_shared(format!("http://{agent}")).map_err(AgentError::InvalidAddress)?;
    let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT);
    let connecting = upgrades.connector.connect(&endpoint);
    let agent = agent.to_owned();
    match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(connected) => connected.map_err(|error| AgentError::Failed {
            agent,
            detail: error.to_string(),
        }),
        Err(_) => Err(AgentError::ConnectTimeout { agent }),
    }
}
