//! The primary of one of the two clusters: where it is, and sessions with it.

use super::Upgrades;
use super::continuity::Promotion;
use super::node_file::further;
use crate::config::HostPort;
use agent_core::cluster::{ClusterState, Member, MemberKind, Upgrade};
use agent_core::redact::Secret;
use agent_core::time::WallTime;
use agent_core::units::Span;
use agent_ports::{SqlRows, SqlSession};
use agent_postgres::{Session, UPGRADE_ROLE, write_conninfo};
use futures::future::join_all;
use proto::control::control_client::ControlClient;
use proto::control::{Cluster, GetClusterRequest};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tonic::transport::{Channel, Endpoint};

/// How long anybody may take to take a connection.
const CONNECT: Duration = Duration::from_secs(2);
/// How long a statement may go without being seen to compute, read or write.
const STALL: Duration = Duration::from_secs(1_800);
const SAMPLE_EVERY: Duration = Duration::from_secs(30);
/// No query of an upgrade's is written to the server's log: a subscription has a password in it.
const OPTIONS: &str = "-c statement_timeout=0 -c lock_timeout=5000 -c default_transaction_read_only=off \
    -c synchronous_commit=on -c log_statement=none -c log_min_duration_statement=-1 -c log_min_error_statement=panic";
/// Not ended with the sessions of clients: see `postgres::clients`.
const APPLICATION: &str = "pgctl-upgrade";

/// Where one of the clusters takes writes, and where it may do so next.
#[derive(Clone)]
pub(super) struct Primary {
    pub address: HostPort,
    /// `host:port` of its agent.
    pub agent: String,
    /// The cluster's promotions, oldest first.
    pub promotions: Vec<Promotion>,
    /// When the upgrade started.
    pub upgrade_started: WallTime,
    /// Every server of the cluster, by the name of its node.
    servers: BTreeMap<String, HostPort>,
    /// The new version, and whether this cluster runs it.
    version: (u32, bool),
    password: Secret,
}

impl Primary {
    /// That of this cluster.
    pub fn old(state: &ClusterState, upgrade: &Upgrade) -> Result<Primary, String> {
        let holder = state.holder.and_then(|holder| state.members.get(&holder));
        let holder = holder.ok_or("this cluster has no primary")?;
        let address = |member: &Member| {
            let own = HostPort::parse(&member.postgres)?;
            let port = upgrade.internal_port(own.port)?;
            Some(HostPort { port, ..own })
        };
        let servers = state
            .data_members()
            .filter_map(|(_, member)| Some((member.name.clone(), address(member)?)));
        Ok(Primary {
            address: address(holder)
                .ok_or_else(|| format!("invalid server address \"{}\"", holder.postgres))?,
            agent: holder.peer.clone(),
            version: (upgrade.to, false),
            promotions: state.history.iter().map(Promotion::from).collect(),
            upgrade_started: upgrade.since,
            servers: servers.collect(),
            password: upgrade.password.clone(),
        })
    }

    /// That of the new cluster, by the word of whichever of its agents answers.
    pub async fn new(room: &Upgrades, state: &ClusterState, upgrade: &Upgrade) -> Result<Primary, String> {
        let cluster = new_cluster(room, state, upgrade).await?;
        let holder = cluster.members.iter().find(|member| member.holder);
        let holder = holder
            .filter(|holder| holder.gate_open == Some(true))
            .ok_or("the new cluster has no primary yet")?;
        let address = HostPort::parse(&holder.postgres);
        Ok(Primary {
            address: address.ok_or_else(|| {
                format!(
                    "node \"{}\" has not reported the address of its new server",
                    holder.name
                )
            })?,
            agent: holder.peer.clone(),
            promotions: cluster.history.iter().map(Promotion::from).collect(),
            upgrade_started: upgrade.since,
            servers: cluster
                .members
                .iter()
                .filter_map(|member| Some((member.name.clone(), HostPort::parse(&member.postgres)?)))
                .collect(),
            version: (upgrade.to, true),
            password: upgrade.password.clone(),
        })
    }

    /// The other servers of the cluster, each as if it were the one that takes writes.
    pub fn standbys(&self) -> Vec<Primary> {
        let others = self.servers.values().filter(|server| **server != self.address);
        let at = |server: &HostPort| Primary {
            address: server.clone(),
            ..self.clone()
        };
        others.map(at).collect()
    }

    /// This cluster's server on node `name`, as if it were the primary; the primary if there is none.
    pub fn on_node(&self, name: &str) -> Primary {
        Primary {
            address: self.servers.get(name).unwrap_or(&self.address).clone(),
            ..self.clone()
        }
    }

    /// The same for the node of `other`'s primary.
    pub fn on_node_of(&self, other: &Primary) -> Primary {
        let node = other.servers.iter().find(|(_, server)| **server == other.address);
        node.map_or_else(|| self.clone(), |(name, _)| self.on_node(name))
    }

    /// The old cluster, before a cutover, at the ports that are never forwarded.
    pub fn through_bypass(&self, upgrade: &Upgrade) -> Primary {
        let mut moved = self.clone();
        for server in moved.servers.values_mut().chain([&mut moved.address]) {
            // Nothing listens on port 0.
            server.port = upgrade.bypass_port(server.port).unwrap_or(0);
        }
        moved
    }

    /// A session of the role that belongs to the upgrade.
    pub async fn open(&self, database: &str) -> Result<Session, String> {
        let target = pg_client::Target::tcp(&self.address.host, self.address.port, UPGRADE_ROLE)
            .with("password", self.password.expose())
            .with("dbname", database)
            .with("application_name", APPLICATION)
            .with("options", OPTIONS);
        let to = format!("{} at {}", database, self.address);
        let session = Session::open(&target, to, CONNECT).await;
        let session = session.map_err(|error| error.to_string())?;
        // For a moment after a rollback, an old port can still lead to the new cluster.
        let (new_version, is_new) = self.version;
        let sql =
            format!("SELECT 1 WHERE current_setting('server_version_num')::int / 10000 = {new_version}");
        let found = session.text("read the server version", &sql, CONNECT).await;
        match found.map_err(|error| error.to_string())?.is_some() == is_new {
            true => Ok(session),
            false => Err(format!("address {} leads to the other cluster", self.address)),
        }
    }

    /// The same as a connection string for the server's programs, which read the password from their environment. What they make
    /// belongs to `owner`.
    pub fn for_programs(&self, database: &str, owner: &str) -> (String, &str) {
        let target = pg_client::Target::tcp(&self.address.host, self.address.port, UPGRADE_ROLE)
            .with_settings(&[format!("role={owner}").as_str()]);
        let port = self.address.port.to_string();
        let conninfo = write_conninfo(&[
            ("host", &self.address.host),
            ("port", &port),
            ("user", UPGRADE_ROLE),
            ("dbname", database),
            ("application_name", APPLICATION),
            ("options", target.get("options").unwrap_or_default()),
            ("connect_timeout", "5"),
        ]);
        (conninfo, self.password.expose())
    }

    /// Runs a statement whose duration grows with the data, for as long as its backend works. `session` must come from
    /// [`Primary::open`], which sets a lock timeout.
    pub async fn run_long(&self, session: &Session, sql: &str) -> Result<SqlRows, String> {
        let pid = session
            .text("identify a backend", "SELECT pg_backend_pid()", STALL)
            .await;
        let pid = pid
            .map_err(|error| error.to_string())?
            .ok_or("the server reported no process ID")?;
        let works = format!(
            "SELECT 1 FROM pg_stat_activity WHERE {pid} IN (pid, leader_pid) \
             AND (wait_event_type IS NULL OR wait_event_type = 'IO')"
        );
        let stalled = Box::pin(async {
            let mut advanced = Instant::now();
            while advanced.elapsed() < STALL {
                tokio::time::sleep(SAMPLE_EVERY).await;
                if let Ok(observer) = self.open("postgres").await
                    && let Ok(Some(_)) = observer.text("check a backend", &works, SAMPLE_EVERY).await
                {
                    advanced = Instant::now();
                }
            }
        });
        tokio::select! {
            rows = asked(session, sql) => rows,
            () = stalled => Err(format!("a statement on {} made no progress for {}", self.address, Span(STALL))),
        }
    }

    /// For a subscription, which finds the next primary by itself.
    pub fn for_subscriptions(&self, database: &str) -> String {
        let list =
            |part: fn(&HostPort) -> String| self.servers.values().map(part).collect::<Vec<_>>().join(",");
        write_conninfo(&[
            ("host", &list(|server| server.host.clone())),
            ("port", &list(|server| server.port.to_string())),
            ("target_session_attrs", "read-write"),
            ("user", UPGRADE_ROLE),
            ("password", self.password.expose()),
            ("dbname", database),
            ("connect_timeout", "2"),
            ("keepalives_idle", "2"),
            ("keepalives_interval", "1"),
            ("keepalives_count", "3"),
            ("tcp_user_timeout", "5000"),
        ])
    }
}

/// The answer to something that takes as long as it takes.
pub(super) async fn asked(session: &Session, sql: &str) -> Result<SqlRows, String> {
    SqlSession::rows(session, sql)
        .await
        .map_err(|error| error.message)
}

/// The first column of the first row.
pub(super) async fn value(session: &Session, sql: &str) -> Result<String, String> {
    let first = asked(session, sql).await?.into_iter().flatten().next().flatten();
    first.ok_or_else(|| "a query unexpectedly returned no value".to_owned())
}

/// The rows of a query with two columns that are not NULL.
pub(super) async fn pairs(session: &Session, sql: &str) -> Result<BTreeMap<String, String>, String> {
    let pair = |row: Vec<Option<String>>| match <[_; 2]>::try_from(row) {
        Ok([Some(key), Some(value)]) => Ok((key, value)),
        _ => Err("a query unexpectedly returned no value".to_owned()),
    };
    asked(session, sql).await?.into_iter().map(pair).collect()
}

/// What an agent of the new cluster says of it.
pub(super) async fn new_cluster(
    room: &Upgrades,
    state: &ClusterState,
    upgrade: &Upgrade,
) -> Result<Cluster, String> {
    let data_first = |kind: MemberKind| kind == MemberKind::Witness;
    let mut members: Vec<_> = state.members.values().collect();
    members.sort_by_key(|member| data_first(member.kind));
    let asked = members.into_iter().map(|member| async move {
        let agent = further(&member.peer, upgrade.port_offset)?;
        let channel = connect(room, &agent).await?;
        let mut client = ControlClient::new(channel);
        match tokio::time::timeout(CONNECT, client.get_cluster(GetClusterRequest {})).await {
            Ok(Ok(cluster)) => Ok(cluster.into_inner()),
            Ok(Err(status)) => Err(format!("{agent}: {}", status.message())),
            Err(_) => Err(format!("agent {agent} did not respond")),
        }
    });
    let answers: Vec<Result<Cluster, String>> = join_all(asked).await;
    let best = answers
        .iter()
        .flatten()
        .max_by_key(|cluster| (cluster.epoch, cluster.applied_index));
    if let Some(cluster) = best {
        return Ok(cluster.clone());
    }
    let why: Vec<String> = answers.into_iter().filter_map(Result::err).collect();
    Err(format!(
        "no agent of the new cluster responded: {}",
        why.join("; ")
    ))
}

pub(super) async fn connect(room: &Upgrades, agent: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{agent}")).map_err(|error| error.to_string())?;
    let endpoint = endpoint.connect_timeout(CONNECT);
    let connecting = room.connector.connect(&endpoint);
    match tokio::time::timeout(CONNECT, connecting).await {
        Ok(connected) => connected.map_err(|error| format!("{agent}: {error}")),
        Err(_) => Err(format!("could not connect to agent {agent}")),
    }
}
